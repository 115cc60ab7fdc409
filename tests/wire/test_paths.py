"""Relative paths in the configuration are resolved from the file's folder."""

import asyncio
import os
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from detectors.ledger.sqlite import SqliteLedger
from outrider.cli.shell import main
from outrider.config.ledger import LedgerSection
from outrider.config.paths import path_fields
from outrider.config.security import SecuritySection
from outrider.config.site import read_config, section_types
from outrider.config.snapshots import SnapshotsSection
from outrider.config.targets import SlurmTarget

#: Every setting that is a path, with a relative path.
WHOLE = """
[agent]
run_dir = "to/it"
copies_dir = "to/it"
state_dir = "to/it"
metrics_tls_cert = "to/it"
metrics_tls_key = "to/it"
[prometheus]
token_file = "to/it"
login_file = "to/it"
ca_file = "to/it"
cert_file = "to/it"
[collectors]
sysfs_root = "to/it"
proc_root = "to/it"
kmsg_path = "to/it"
journalctl = "to/it"
nvml_library = "to/it"
flight_dir = "to/it"
flight_pipe = "to/it"
tensorboard_dir = "to/it"
mounts = [{ path = "to/it" }]
rank_logs = [{ glob = "to/it" }]
train_logs = [{ glob = "to/it" }]
[console]
reports_dir = "to/it"
[ledger]
key_file = "to/it"
path = "to/it"
user = "outrider"
password_file = "to/it"
tls_ca = "to/it"
tls_cert = "to/it"
tls_key = "to/it"
[power]
login_file = "to/it"
ca_file = "to/it"
[security]
agent_metrics_token_file = "to/it"
proxy = { secret_file = "to/it" }
teams = [{ name = "t", jobs = ["j"], viewer_token_file = "to/it", operator_token_file = "to/it" }]
node_key_file = "to/it"
node_credential_file = "to/it"
heartbeat_key_file = "to/it"
agent_token_file = "to/it"
operator_token_file = "to/it"
viewer_token_file = "to/it"
metrics_token_file = "to/it"
[snapshots]
root = "to/it"
[witness]
state_dir = "to/it"
[[witness.members]]
name = "w1"
http_port = 1
heartbeat_port = 1
tls_cert = "to/it"
tls_key = "to/it"
tls_ca = "to/it"
tls_node_ca = "to/it"
tls_node_cert = "to/it"
tls_node_key = "to/it"
[alerts]
metrics_tls_cert = "to/it"
metrics_tls_key = "to/it"
targets = [{ name = "a", url = "http://x/", secret_files = ["to/it", "to/it"], ca_file = "to/it" }]
traces = [{ name = "tr", url = "http://a", token_file = "to/it", ca_file = "to/it" }]
alertmanagers = [{ name = "b", urls = ["http://x/"], token_file = "to/it", login_file = "to/it" }]
notify = [{ name = "c", url_file = "to/it" }]
slurm = [{ name = "d", token_file = "to/it", scontrol = "to/it", rank_map_dir = "to/it" }]
kubernetes = [{ name = "e", token_file = "to/it", ca_file = "to/it" }]
hosts = [{ name = "f", start = ["./x"], stop = ["./x"], state_dir = "to/it" }]
receivers = [{ name = "g", slack_url_file = "to/it" }]
"""
#: Files that another program opens, by its own rules.
OTHERS = {"alerts.receivers.pagerduty_key_file", "alerts.receivers.slack_url_file"}
LIKE_A_PATH = (
    "_file",
    "_files",
    "_dir",
    "_path",
    "_root",
    "_cert",
    "_key",
    "_ca",
    "_library",
    "_pipe",
    ".path",
    ".root",
    ".glob",
)


def fields(kind: Any, name: str) -> Iterator[tuple[str, bool]]:
    """Yield (name, whether it is a path) of all settings below a section."""
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        for field in msgspec.structs.fields(kind):
            here = f"{name}.{field.name}"
            yield here, bool(path_fields(kind).get(field.name))
            for annotation in (field.type, *typing.get_args(field.type)):
                yield from fields(annotation, here)


def values(value: Any, name: str) -> Iterator[tuple[str, str]]:
    """Yield (name, path) of all settings that are paths."""
    if isinstance(value, tuple):
        for item in value:
            yield from values(item, name)
    elif isinstance(value, msgspec.Struct):
        kinds = path_fields(type(value))
        for field in type(value).__struct_fields__:
            held, here = getattr(value, field), f"{name}.{field}"
            if kinds.get(field):
                yield from ((here, item) for item in (held if isinstance(held, tuple) else (held,)))
            else:
                yield from values(held, here)


ALL = {
    name: path for section, kind in section_types().items() for name, path in fields(kind, section)
}


@pytest.mark.parametrize("argument", ["absolute", "relative"])
def test_resolves_every_relative_path_from_the_files_folder(
    argument: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "site").mkdir()
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "site" / "site.toml").write_text(WHOLE)
    monkeypatch.chdir(tmp_path / "elsewhere")
    config = read_config(
        tmp_path / "site" / "site.toml" if argument == "absolute" else "../site/site.toml"
    )
    read = [pair for name, section in config.sections.items() for pair in values(section, name)]
    assert {name for name, _ in read} == {name for name, path in ALL.items() if path}
    assert {name: os.path.realpath(path) for name, path in read} == {
        name: str(tmp_path / "site" / "to" / "it") for name, _ in read
    }


def test_every_setting_named_like_a_path_is_resolved() -> None:
    alike = {name for name in ALL if name.endswith(LIKE_A_PATH)}
    assert {name for name in alike if not ALL[name]} == OTHERS


def test_resolves_default_paths_and_keeps_empty_ones(tmp_path: Path) -> None:
    path = tmp_path / "site.toml"
    path.write_text('[alerts]\nslurm = [{ name = "d" }]\n')
    config = read_config(path)
    assert config.get(LedgerSection).path == str(tmp_path / "outrider-state" / "ledger.db")
    assert (
        config.get(SnapshotsSection).root == ""
        and config.get(SecuritySection).agent_token_file == ""
    )
    slurm = next(
        item
        for name, item in values(config.sections["alerts"], "alerts")
        if name == "alerts.slurm.scontrol"
    )
    assert (
        slurm == SlurmTarget(name="x").scontrol == "scontrol"
    )  # a program's plain name is looked up on PATH


def test_resolves_paths_from_the_current_folder_without_a_file() -> None:
    assert read_config(None).get(LedgerSection).path == LedgerSection().path


def test_a_command_finds_the_ledger_from_another_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    asyncio.run(
        make(SqliteLedger(LedgerSection(path=str(tmp_path / "site" / "state" / "ledger.db"))))
    )
    (tmp_path / "site" / "site.toml").write_text('[ledger]\npath = "state/ledger.db"\n')
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit) as ended:
        main(["outbox", "--config", "site/site.toml"])
    assert (ended.value.code, capsys.readouterr().err) == (0, "")


async def make(ledger: SqliteLedger) -> None:
    await ledger.open()
    await ledger.close()
