"""`outrider config`: the first file of a site, its check, and the effective settings."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from alerts.secret_files import read_token
from outrider.base.errors import InputError
from outrider.cli.settings import first_file
from outrider.cli.settings.command import config, settings
from outrider.config.site import read_config
from outrider.config.witness import WitnessSection

SCONTROL = {
    "ping": "Slurmctld(primary) at head is UP",
    "--oneliner show nodes": (
        "NodeName=gpu1 Arch=x86_64 CPUTot=96 Gres=gpu:h100:8(S:0-1) NodeAddr=10.0.9.1 "
        "NodeHostName=gpu1 OS=Linux 5.15.0 #1 SMP State=IDLE Reason=Not responding [root@2026]\n"
        "NodeName=gpu2 Arch=x86_64 CPUTot=96 Gres=gpu:h100:8(S:0-1) NodeAddr=10.0.9.2 State=IDLE\n"
        "NodeName=login Arch=x86_64 CPUTot=8 Gres=(null) NodeAddr=10.0.9.9 State=IDLE\n"
    ),
    "show config": "ClusterName             = alps\nSlurmctldPort = 6817\n",
    "show topology": "SwitchName=leaf1 Level=0 LinkSpeed=1 Nodes=gpu[1-2],login\n",
}


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return an empty current folder; its machine has no scheduler."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(first_file, "scontrol", lambda *words: "")
    monkeypatch.setattr(first_file.shutil, "which", lambda name: name == "scontrol")
    monkeypatch.setattr(first_file, "_address", lambda name, is_only: f"10.0.9.{name[-1]}")
    return tmp_path


def run(*words: str) -> str:
    done = CliRunner().invoke(config, words, standalone_mode=False)
    if done.exception is not None:
        raise done.exception
    return done.output


def test_a_login_in_the_url_is_written_to_no_file_that_nodes_get(here: Path) -> None:
    url = ("--alertmanager", "https://bob:made%40up@alerts/a@b")
    run("init", "--nodes", "gpu1", "--gpus", "8", *url)
    found = {setting.key: setting.value for setting in settings(Path("outrider.toml"))}
    assert found["alerts.alertmanagers[0].urls"] == ("https://alerts/a@b",)
    assert read_token(str(found["alerts.alertmanagers[0].login_file"])) == "bob:made@up"
    with pytest.raises(InputError, match="login_file"):
        run("init", "--for", "kubernetes", *url)
    assert not Path(first_file.VALUES_FILE).exists()


def test_writes_what_slurm_knows(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(first_file, "scontrol", lambda *words: SCONTROL.get(" ".join(words), ""))
    run("init", "--witnesses", "m[1-3]", "--alertmanager", "http://alerts:9093")
    found = {setting.key: setting.value for setting in settings(Path("outrider.toml"))}
    assert found["site.name"] == "alps"
    assert found["site.mode"] == "observe"
    assert [found[f"fleet.nodes[{n}].address"] for n in (0, 1)] == ["10.0.9.1", "10.0.9.2"]
    assert found["fleet.nodes[1].gpus"] == 8
    assert found["fleet.nodes[1].switch"] == "leaf1"
    assert "fleet.nodes[2].node" not in found  # has no GPU
    assert found["ledger.endpoints"] == tuple(f"https://m{n}:2379" for n in (1, 2, 3))
    assert found["alerts.slurm[0].name"] == "slurm"
    assert found["alerts.alertmanagers[0].urls"] == ("http://alerts:9093",)
    assert found["alerts.console_url"].endswith(":9481/console/#/incident/{incident}")
    assert "valid; alps, 2 nodes, 3 witnesses, observe" in run("check", "--config", "outrider.toml")


def test_keeps_a_node_with_mig(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = "NodeName=gpu1 Gres=gpu:8\nNodeName=gpu2 Gres=gpu:1g.10gb:56\n"
    monkeypatch.setattr(first_file, "scontrol", lambda *words: nodes * ("nodes" in words))
    run("init", "--for", "slurm", "--witnesses", "m1")
    found = {setting.key: setting.value for setting in settings(Path("outrider.toml"))}
    assert found["fleet.nodes[1].node"] == "gpu2"


def test_one_machine_runs_three_witnesses_with_files_for_their_secrets(here: Path) -> None:
    run("init", "--nodes", "n[1-2]", "--gpus", "8", "--witnesses", "m1")
    members = read_config(here / "outrider.toml").get(WitnessSection).members
    assert (
        len({(member.address, member.http_port, member.heartbeat_port) for member in members}) == 3
    )
    secrets = sorted((here / "secrets").iterdir())
    secrets = [secret for secret in secrets if secret.name != "ca.pem"]  # which is public
    assert {secret.name for secret in secrets} == {
        *("ledger-key", "node-key", "operator", "viewer", "metrics"),
        *("ca.key", "witness.pem", "agent.pem"),
    }
    assert {secret.stat().st_mode & 0o777 for secret in secrets} == {0o600}


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([], "--nodes and --gpus: must be given, as in: outrider config init --"),
        (["--nodes", "n[1-", "--gpus", "8"], "not a list of hosts"),
        (["--nodes", "n1"], "^--gpus: must be given"),
        (["--nodes", "n1", "--gpus", "8", "--witnesses", "a,b"], "1, 3 or 5"),
    ],
)
def test_writes_nothing_for_incomplete_answers(here: Path, words: list[str], message: str) -> None:
    with pytest.raises(InputError, match=message.replace("[", r"\[")):
        run("init", *words)
    assert list(here.iterdir()) == []


def test_never_replaces_a_file(here: Path) -> None:
    (here / "outrider.toml").write_text("# mine\n")
    with pytest.raises(InputError, match="exists already"):
        run("init", "--nodes", "n1", "--gpus", "8")
    assert (here / "outrider.toml").read_text() == "# mine\n"


def test_shows_each_setting_with_the_line_that_sets_it(here: Path) -> None:
    file = here / "site.toml"
    file.write_text('[site]\nname = "a"\n\n[policy]\njobs = { llm = { hang_seconds = 9.0 } }\n')
    lines = run("show", "--config", str(file), "--json").splitlines()
    shown = {setting["key"]: setting for setting in map(json.loads, lines)}
    assert shown["site.name"] == {"key": "site.name", "value": "a", "line": 2}
    assert shown["policy.jobs.llm.hang_seconds"]["value"] == 9.0
    assert "site.mode" not in shown
    assert 'site.mode = "observe"  # default' in run("show", "--config", str(file), "site.mode")
    with pytest.raises(InputError, match="did you mean 'policy'"):
        run("show", "--config", str(file), "polcy")


@pytest.mark.parametrize("witnesses", ["a", "a,b,c"])
def test_says_what_is_still_missing(
    here: Path, monkeypatch: pytest.MonkeyPatch, witnesses: str
) -> None:
    monkeypatch.setattr(first_file, "_address", lambda name, is_only: None)
    assert "no configuration file" in run("show")
    written = run("init", "--nodes", "n1", "--gpus", "8", "--witnesses", witnesses)
    assert ("need etcd" in written) == ("etcd" in (here / "outrider.toml").read_text())
    for output in (written, run("check")):
        assert "add the `address` of n1" in output and "1 nodes" not in output


def test_puts_ipv6_addresses_into_brackets(here: Path) -> None:
    witnesses = ",".join(f"2001:db8::{n}" for n in (1, 2, 3))
    run("init", "--nodes", "n1", "--gpus", "8", "--witnesses", witnesses)
    found = {setting.key: setting.value for setting in settings(Path("outrider.toml"))}
    assert found["ledger.endpoints"] == tuple(f"https://[2001:db8::{n}]:2379" for n in (1, 2, 3))


@pytest.mark.parametrize("kind", ["hosts", "kubernetes"])
def test_refuses_an_alertmanager_that_is_no_url(here: Path, kind: str) -> None:
    with pytest.raises(InputError, match="--alertmanager: url must start with http"):
        run("init", "--for", kind, "--nodes", "n1", "--gpus", "8", "--alertmanager", "alerts:9093")
    assert not list(here.iterdir())
