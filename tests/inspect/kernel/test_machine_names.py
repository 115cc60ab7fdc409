"""Machines keep their own names, and names stay text."""

import json
from itertools import permutations
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from test_incomplete_answers import ansible, clush, nodes, pdsh, syslog
from test_scrapes_of_several_machines import answer, ascend

from detectors.inspect.command import inspect

NAMESAKES = list(permutations(("gpu1", "gpu1.a.org", "gpu1.b.org")))


def run(folder: Path, text: str, *options: str) -> Result:
    (folder / "input").write_text(text, encoding="utf-8")
    return CliRunner().invoke(inspect, [*options, str(folder / "input")], standalone_mode=False)


def in_context(folder: Path, text: str) -> tuple[list[str], str]:
    (folder / "context.json").write_text('{"node": "gpu1"}')
    done = run(folder, text, "--json", "--context", str(folder / "context.json"))
    return [json.loads(line)["subject"]["node"] for line in done.stdout.splitlines()], done.stderr


@pytest.mark.parametrize("form", ["pdsh", "clush", "ansible"])
def test_hosts_of_pages_precede_the_node_of_the_context(tmp_path: Path, form: str) -> None:
    joined = {"pdsh": pdsh, "clush": clush, "ansible": ansible}[form]
    text = joined(gpu1=ascend(), gpu2=ascend(1), gpu3=ascend(2))
    assert in_context(tmp_path, text) == (["gpu2", "gpu3"], "")


def test_labels_that_the_context_overrides_are_named(tmp_path: Path) -> None:
    gpus = 'DCGM_FI_DEV_GPU_TEMP{{gpu="0",UUID="GPU-{0}",Hostname="{0}"}} 50\n'
    _, notes = in_context(tmp_path, gpus.format("gpu1") + gpus.format("gpu2"))
    assert "'gpu1', 'gpu2' are taken for those of 'gpu1'" in notes


@pytest.mark.parametrize("hosts", NAMESAKES)
def test_kernel_logs_of_two_domains_keep_their_names(tmp_path: Path, hosts: list[str]) -> None:
    said = answer(tmp_path, log="".join(map(syslog, hosts)))
    assert [node for node in nodes(said) if node != "gpu1"] == ["gpu1.a.org", "gpu1.b.org"]
    assert "'gpu1' fits machines of several domains" in said.notes


@pytest.mark.parametrize("hosts", NAMESAKES)
def test_pages_of_two_domains_stay_apart(tmp_path: Path, hosts: list[str]) -> None:
    said = answer(tmp_path, page="".join(ascend(1, f',instance="{host}:80"') for host in hosts))
    assert len(set(nodes(said))) == len(nodes(said)) >= 2
    assert "'gpu1' fits machines of several domains" in said.notes


@pytest.mark.parametrize("log", ["job", "kernel"])
def test_entry_of_the_site_tells_the_kind_of_a_file(tmp_path: Path, log: str) -> None:
    (tmp_path / "site.toml").write_text(
        f'[catalogue.message.lease]\nlog = "{log}"\nliterals = ["租约过期"]\n'
        'fault = "storage.hang"\nmeaning = "The lease has run out."\n',
        encoding="utf-8",
    )
    done = run(tmp_path, "租约过期\n", "--config", str(tmp_path / "site.toml"))
    assert done.stdout.startswith("The lease has run out")


def test_command_to_copy_has_a_line_break_as_an_escape(tmp_path: Path) -> None:
    labels = '{instance="gpu1:9100",mountpoint="/a\\nb\'$(id)",fstype="ext4",device="/dev/sda1"}'
    page = "".join(
        f"# t={t}\nnode_filesystem_avail_bytes{labels} {free}\n"
        f"node_filesystem_size_bytes{labels} 1e12\n"
        for t, free in ((0, 5e11), (30, 0))
    )
    # After `\'`, a shell without `$'..'` would run what follows.
    assert "df -h $'/a\\nb\\x27$(id)'\n" in run(tmp_path, page).stdout
