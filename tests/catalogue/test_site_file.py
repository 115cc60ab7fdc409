"""Every command with `--config` checks the whole file and applies its overrides."""

import json
from pathlib import Path

import pytest
from support.in_process import outrider

TRACE = [
    {
        "kind": "fleet",
        "nodes": [{"node": "n1", "gpus": 2}, {"node": "n2", "gpus": 2}],
        "until": 60.0,
        "jobs": [{"job": "j1", "slots": [["n1", 0], ["n2", 0]]}],
        "auto": {"heartbeat_s": 1.0, "step_s": {"j1": 2.0}},
    },
    {
        "t": 20.0,
        "kind": "xid",
        "node": "n1",
        "gpu": 0,
        "value": 63,
        "text": "NVRM: Xid (PCI:0000:3b:00): 63, Row Remapper",
    },
]
COMMANDS = {
    "replay": ["replay", "TRACE"],
    "explain-incident": ["explain-incident", "TRACE"],
    "inspect": ["inspect", "TRACE"],
    "explain": ["explain", "xid", "63"],
    "plan": ["plan", "--gpus", "16"],
    "simulate": ["simulate", "--nodes", "8", "--days", "0.01", "--mix", "none"],
    "topology": ["topology"],
}


@pytest.fixture
def trace(tmp_path: Path) -> str:
    path = tmp_path / "trace.jsonl"
    path.write_text("\n".join(map(json.dumps, TRACE)) + "\n")
    return str(path)


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[site]\nnmae = "x"\n', ":2: site.nmae: unknown key; did you mean 'name'?"),
        (
            "[policy]\nhard_limit_second = 3\n",
            ":2: policy.hard_limit_second: unknown key; did you mean 'hard_limit_seconds'?",
        ),
        (
            '[catalogue.xid.99999]\nresponse = "page"\n',
            ":1: catalogue.xid.99999: unknown xid number '99999'",
        ),
    ],
    ids=["site", "policy", "catalogue"],
)
def test_an_error_in_any_section_is_reported_in_one_line(
    command: str, text: str, message: str, tmp_path: Path, trace: str
) -> None:
    site = tmp_path / "site.toml"
    site.write_text(text)
    done = outrider(
        *(trace if word == "TRACE" else word for word in COMMANDS[command]), "--config", str(site)
    )
    assert done.returncode == 2 and done.stdout == ""
    assert (
        done.stderr.startswith(f"outrider: {site}")
        and message in done.stderr
        and done.stderr.count("\n") == 1
    )


def test_replay_and_explain_incident_apply_overrides_of_the_catalogue(
    tmp_path: Path, trace: str
) -> None:
    site = tmp_path / "site.toml"
    site.write_text(
        '[site]\nmode = "act"\n[catalogue.xid.63]\nresponse = "drain"\n'
        'repair = "replace_part"\ndecisive = true\n'
    )
    before = [json.loads(line) for line in outrider("replay", trace, "--json").stdout.splitlines()]
    after = [
        json.loads(line)
        for line in outrider("replay", trace, "--json", "--config", str(site)).stdout.splitlines()
    ]
    assert (
        {line["repair"] for line in before}
        != {"replace_part"}
        == {line["repair"] for line in after}
    )
    [explained] = map(
        json.loads,
        outrider("explain-incident", trace, "--json", "--config", str(site)).stdout.splitlines(),
    )
    assert explained["response"] == "drain" and before[-1]["response"] != "drain"
