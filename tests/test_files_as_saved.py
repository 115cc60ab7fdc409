"""A file as people save or type it gives the result of the clean one, or a line with the cause."""

import json

import pytest

from outrider.cli.shell import main
from outrider.errors import InputError
from outrider.host_names import HostNames
from outrider.topology.sources import read_source
from outrider.user_text import read_text

XID = "NVRM: Xid (PCI:0000:3b:00): 79, pid=1, GPU has fallen off the bus."
SAVED = {
    "mark": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "gb18030": lambda text: text.encode("gb18030"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
}


@pytest.fixture
def run(tmp_path, capsys, monkeypatch):
    """Write files and run a command; return its status, output and errors."""
    monkeypatch.chdir(tmp_path)

    def outrider(command, **files):
        for name, content in files.items():
            (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        with pytest.raises(SystemExit) as ended:
            main(command.split())
        return (ended.value.code, *capsys.readouterr())

    return outrider


def nodes_with_faults(run, **files):
    _, out, _ = run(f"inspect --json {' '.join(files)}", **files)
    return sorted(json.loads(line)["subject"].get("node") for line in out.splitlines())


def journal(month="Jan"):
    lines = [f"{month} 05 10:00:0{at} gpu0{at} kernel: {XID}\n" for at in (1, 2)]
    return f"{month} 05 10:00:00 gpu01 systemd[1]: 已启动 Session 1.\n" + "".join(lines)


@pytest.mark.parametrize("save", SAVED)
def test_every_encoding_gives_the_same_result(run, save):
    site = '# 实验室\n[site]\nname = "lab"\n'
    assert run("config check --config a", a=SAVED[save](site)) == run(
        "config check --config a", a=site
    )
    switches = "# 机房\nSwitchName=s0 Nodes=n[1-4]\nSwitchName=s1 Nodes=n5\n"
    assert run("topology --from slurm b", b=SAVED[save](switches)) == run(
        "topology --from slurm b", b=switches
    )
    assert nodes_with_faults(run, log=SAVED[save](journal())) == ["gpu01", "gpu02"]


def test_a_western_code_page_is_not_taken_for_chinese(tmp_path):
    (path := tmp_path / "a").write_bytes("path = /données/x\n".encode("cp1252"))
    with pytest.raises(InputError, match="not UTF-8"):
        read_text(path)


@pytest.mark.parametrize("month", [" 1月", "12月", " 3월", "déc.", "janv.", "Mär", "окт", "tammi"])
def test_a_journal_of_any_locale_keeps_its_hosts(run, month):
    assert nodes_with_faults(run, log=journal(month)) == ["gpu01", "gpu02"]


@pytest.mark.parametrize("separator", [",", ";", "\t", "|"])
@pytest.mark.parametrize("before", ["", "kernel: ", "[  12.5] "])
def test_a_table_keeps_its_hosts(run, separator, before):
    rows = [("Timestamp", "Host", "Message")]
    rows += [(f"2026-01-05 10:00:0{at}", f"gpu0{at}", f'"{before}{XID}"') for at in (1, 2)]
    table = "".join(separator.join(row) + "\n" for row in rows)
    assert nodes_with_faults(run, table=table) == ["gpu01", "gpu02"]


def test_a_node_has_one_name_in_all_inputs(run):
    page = 'DCGM_FI_DEV_XID_ERRORS{gpu="1",Hostname="GPU01.lab.example"} 48\n'
    assert set(nodes_with_faults(run, log=journal(), page=page)) == {"gpu01", "gpu02"}


@pytest.mark.parametrize(
    ("name", "found"),
    [
        ("N1", "n1"),
        ("n1.lab.org", "n1"),
        ("n2", None),
        ("n2.A.org", "n2.a.org"),
        ("10.0.0.2", None),
    ],
)
def test_hosts_are_one_only_if_no_other_could_be_meant(name, found):
    assert HostNames(["n1", "n2.a.org", "n2.b.org", "10.0.0.1"]).find(name) == found


@pytest.mark.parametrize(
    ("text", "gpus"),
    [
        ("NodeName=DEFAULT Gres=gpu:8\nNodeName=n1\nNodeName=n2 Gres=gpu:4", [8, 4]),
        ('Include more.conf\nNodeName=n[1-2] Gres="gpu:h100:8"', [8, 8]),
        ("SwitchName=s Nodes=n1, n2,  n3, LinkSpeed=4", [0, 0, 0]),
        (
            "- topology: a\n  flat: true\n- topology: b\n  cluster_default: true\n  tree:\n"
            "    switches:\n      - switch: top\n        children: s1\n"
            "      - nodes: 'n[1-2]'\n        switch: s1\n",
            [0, 0],
        ),
    ],
)
def test_reads_slurms_files_as_slurm_does(tmp_path, text, gpus):
    (path := tmp_path / "conf").write_text(text)
    assert [node.gpus for node in read_source("slurm", path).nodes.values()] == gpus


NODE = '[[fleet.nodes]]\nnode = "{}"\naddress = "10.0.0.1"\n'
HEAD = '{"kind": "fleet", "nodes": [{"node": "n1"}], "witnesses": ["w1", "w2", "w3"]}\n'
BEAT = '{{"t": {}, "kind": "heartbeat", "node": "n1"}}\n'


@pytest.mark.parametrize(
    ("command", "content", "status", "text"),
    [
        ("config check --config", NODE.format("n[1-4]"), 2, "is a list of hosts"),
        ("config check --config", "a = " + "[" * 2000 + "]" * 2000, 2, "too deeply nested"),
        (
            "config check --config",
            "[site]\nformat = 3\n"
            + NODE.format("n1")
            + '[policy.groups.lab]\nnodes = ["N*"]\nmode = "observe"\n',
            0,
            "'N*' matches no node",
        ),
        ("topology --from slurm", "NodeName=n1，n2", 2, "in place of a comma"),
        ("topology --from slurm", "NodeName=" + "n[1]" * 2000, 2, "brackets"),
        ("replay", HEAD + BEAT.format(1.8e9) + BEAT.format(1.8e12), 2, "times are in seconds"),
    ],
    ids=["range", "nested", "pattern", "comma", "brackets", "milliseconds"],
)
def test_a_mistake_gets_one_line(run, command, content, status, text):
    code, _, errors = run(f"{command} file", file=content)
    assert code == status and text in errors and len(errors.splitlines()) == 1


def test_an_endless_file_is_refused(run):
    code, _, errors = run("config check --config /dev/zero")
    assert code == 2 and "larger than" in errors


def test_a_trace_may_spell_a_node_otherwise(run):
    xid = '{"t": 1, "kind": "xid", "node": "N1.lab.org", "gpu": 0, "value": 79}\n'
    assert "gpu.fallen_off_bus node=n1" in run("replay t", t=(HEAD + xid).encode("utf-8-sig"))[1]


def test_a_slurm_file_whose_nodes_are_all_included_names_the_other_file(tmp_path):
    (tmp_path / "slurm.conf").write_text("NodeName=DEFAULT Gres=gpu:8\nInclude nodes.conf\n")
    with pytest.raises(InputError, match=r"names no node; .*`Include nodes\.conf` is left out"):
        read_source("slurm", tmp_path / "slurm.conf")
