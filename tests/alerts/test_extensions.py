"""A package adds a target or a scheduler by an entry point."""

import pytest

from alerts.registry import make_senders
from outrider.base.errors import InputError
from outrider.config.alerts import AlertsConfig
from outrider.config.targets import ExtensionTarget
from testbed.deliveries import row

MODULE = """
import msgspec
from alerts.schedulers.base import Done

class Settings(msgspec.Struct, forbid_unknown_fields=True):
    queue: str

class Lsf:
    def __init__(self, target):
        self.name = target.name
        self.settings = msgspec.convert(target.settings, Settings)

    async def drain(self, order):
        return Done(status="done", note=f"{order.node} left {self.settings.queue}")

class Siren:
    def __init__(self, target, around):
        self.name = f"{target.name} of {around.site}"
"""


@pytest.fixture(autouse=True)
def package(tmp_path, monkeypatch):
    (tmp_path / "own_targets.py").write_text(MODULE)
    (about := tmp_path / "own_targets-1.dist-info").mkdir()
    (about / "METADATA").write_text("Name: own-targets\nVersion: 1\n")
    (about / "entry_points.txt").write_text(
        "[outrider.schedulers]\nlsf = own_targets:Lsf\n"
        "[outrider.targets]\nsiren = own_targets:Siren\n"
    )
    monkeypatch.syspath_prepend(tmp_path)


def senders(kind, **settings):
    target = ExtensionTarget(name="x", kind=kind, settings=settings)
    return make_senders(AlertsConfig(extensions=(target,)), None, "site")


async def test_a_scheduler_gets_the_orders():
    (lsf,) = senders("lsf", queue="gpus")
    attempt = await lsf.send(row("r", "node.drain.requested", node="n1"), 0.0)
    assert (attempt.outcome, attempt.reason) == ("accepted", "n1 left gpus")
    assert "job.restart.requested" in lsf.types


def test_a_target_is_made_with_the_sites_name():
    assert [sender.name for sender in senders("siren")] == ["x of site"]


@pytest.mark.parametrize(
    ("kind", "text"),
    [("pbs", r"known: lsf, siren\)"), ("lsf", "`queue`"), ("slurm", r"\[\[alerts.slurm\]\]")],
)
def test_an_unknown_kind_or_bad_settings_get_one_line(kind, text):
    with pytest.raises(InputError, match=text):
        senders(kind)
