"""Settings that cannot work are refused or reported, and names stay on one line."""

import json
import re
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from alerts.rules.alertmanager_config import write_rule_files
from alerts.rules.yaml import dump
from detectors.replay.command import explain_incident, replay
from outrider.base.errors import InputError
from outrider.cli.topology.command import topology
from outrider.config.policy import PolicySection, ScopeRule

RECEIVER = '[[alerts.receivers]]\nname = "a"\nwebhook_url = "http://127.0.0.1:1/"\n'


def saved(path: Path, text: str) -> str:
    path.write_text(text, encoding="utf-8")
    return str(path)


def trace(folder: Path, node: str) -> str:
    header = {"kind": "fleet", "nodes": [{"node": node}], "witnesses": ["w1"], "until": 9}
    xid = {"t": 1, "kind": "xid", "node": node, "gpu": 0, "value": 79, "source": "kmsg"}
    return saved(folder / "trace.jsonl", f"{json.dumps(header)}\n{json.dumps(xid)}\n")


@pytest.mark.parametrize("pattern", ["n[1-2]", "*1", "n?", "n*-lab*"])
def test_pattern_that_is_no_prefix_is_reported(pattern: str) -> None:
    policy = PolicySection(groups={"lab": ScopeRule(nodes=(pattern, "n*", "n1"), mode="observe")})
    (warning,) = policy.unused_patterns(["n1", "n2-lab"])
    assert f"{pattern!r} matches no node; write names, or prefixes that end in *" in warning


def test_replay_warns_of_patterns_that_match_no_node(tmp_path: Path) -> None:
    site = saved(tmp_path / "s.toml", '[policy.groups.a]\nnodes = ["N*", "n*"]\nmode = "observe"')
    done = CliRunner().invoke(replay, ["--config", site, trace(tmp_path, "n1")])
    assert re.findall(r"(\S+) matches no node", done.stderr) == ["'N*'"]


def test_names_in_a_trace_are_shown_on_one_line(tmp_path: Path) -> None:
    for command in (replay, explain_incident):
        shown = CliRunner().invoke(command, [trace(tmp_path, "n\nx")]).stdout
        assert "node=n\\nx" in shown
        assert "\nx" not in shown


def test_names_in_the_tree_are_shown_on_one_line(tmp_path: Path) -> None:
    site = saved(tmp_path / "s.toml", '[[fleet.nodes]]\nnode = "n1"\nrack = "a\\nb"')
    assert "a\\nb: 1 node" in CliRunner().invoke(topology, ["--config", site]).stdout


def test_too_many_tiers_of_switches_are_refused(tmp_path: Path) -> None:
    chain = "".join(f"SwitchName=s{tier + 1} Switches=s{tier}\n" for tier in range(1500))
    file = saved(tmp_path / "topology.conf", f"SwitchName=s0 Nodes=n1\n{chain}")
    done = CliRunner().invoke(topology, ["--from", "slurm", file], standalone_mode=False)
    assert isinstance(done.exception, InputError)
    assert "limit of 100 tiers" in str(done.exception)


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ('[site]\nname = "a {{ b"', "site.name"),
        ('[alerts]\nrunbook_url = "http://a/{{fault}}"', "alerts.runbook_url"),
        ('[alerts]\ndeadman = "a.example/b"', "alerts.deadman"),
        (RECEIVER * 2, "alerts.receivers[1].name"),
        (RECEIVER.replace("http://", ""), "alerts.receivers[0].webhook_url"),
    ],
)
def test_rules_that_cannot_work_are_not_written(tmp_path: Path, text: str, key: str) -> None:
    with pytest.raises(InputError, match=re.escape(key)):
        write_rule_files(str(tmp_path / "out"), Path(saved(tmp_path / "s.toml", text)))
    assert not (tmp_path / "out").exists()


def test_yaml_has_quoted_keys_and_no_control_characters() -> None:
    value = {"a: b": "\x7f\x85\u2028"}
    text = dump(value, "")
    assert text.rstrip("\n").isprintable() and yaml.safe_load(text) == value
