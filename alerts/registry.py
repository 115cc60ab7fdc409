"""Make the senders of `[alerts]` from the entry points of targets and schedulers.

Modules are imported only for the kinds that the site uses.
"""

from collections.abc import Iterator, Mapping
from importlib.metadata import entry_points
from typing import Any, Final

import msgspec

from alerts.schedulers.base import SchedulerSender
from alerts.schedulers.witness_client import Report
from alerts.sender import Sender, SenderContext
from detectors.ledger.protocol import Ledger
from outrider.base.errors import InputError
from outrider.config.alerts import AlertsConfig

#: Groups of entry points.
TARGETS: Final = "outrider.targets"
SCHEDULERS: Final = "outrider.schedulers"
#: The kinds with a section of their own in `[alerts]`, which has the name of the entry point.
_SECTIONS: Final = (
    *("targets", "alertmanagers", "notify", "commands", "traces"),
    *("slurm", "kubernetes", "hosts"),
)
_NO_SWITCHES: Mapping[str, str] = frozendict()


def make_senders(
    settings: AlertsConfig,
    ledger: Ledger,
    site: str,
    switches: Mapping[str, str] = _NO_SWITCHES,
    report: Report | None = None,
) -> list[Sender]:
    """Return a sender for each configured target.

    Args:
        switches: node -> its leaf switch, where it has exactly one; a label of its alerts.
        report: sends signals to the witnesses.

    Raises:
        InputError: a secret cannot be read, or a package that a kind needs is missing.
    """
    senders: list[Sender] = []
    scheduler_senders: list[SchedulerSender] = []
    for sender in _configured(SenderContext(settings, ledger, site, switches)):
        if isinstance(sender, SchedulerSender):
            scheduler_senders.append(sender)
        else:
            senders.append(sender)
    if settings.repair.is_set:
        from alerts.schedulers.kube_api import KubeApi
        from alerts.targets.repair import RepairSender

        schedulers = [sender.scheduler for sender in scheduler_senders]
        apis = (
            KubeApi(cluster)
            for cluster in settings.kubernetes
            if cluster.name == settings.repair.nvsentinel
        )
        senders.append(
            RepairSender(
                settings.repair, ledger, schedulers, next(apis, None), settings.spare_check, report
            )
        )
    return [*senders, *scheduler_senders]


def _configured(around: SenderContext) -> Iterator[Sender]:
    """Yield the sender of each table in `[alerts]`. Raises InputError."""
    settings = around.settings
    points = {
        point.name: point for group in (TARGETS, SCHEDULERS) for point in entry_points(group=group)
    }

    def make(kind: str, table: Any) -> Sender:
        point = points[kind]
        if point.group == TARGETS:
            sender: Sender = point.load()(table, around)
            return sender
        scheduler = point.load()(table)
        return SchedulerSender(scheduler, table.types, table.attempts_max, settings.spare_check)

    for kind in _SECTIONS:
        for table in getattr(settings, kind):
            if kind not in points:
                raise InputError("has no entry point: install Outrider again", key=f"alerts.{kind}")
            yield make(kind, table)
    added = sorted(points.keys() - _SECTIONS)
    for table in settings.extensions:
        key = f"alerts.extensions ({table.name})"
        if table.kind in _SECTIONS:
            raise InputError(f"this kind is configured in [[alerts.{table.kind}]]", key=key)
        if table.kind not in added:
            known = ", ".join(added) or "none"
            raise InputError(f"no package offers the kind {table.kind!r} (known: {known})", key=key)
        try:
            yield make(table.kind, table)
        except (ImportError, ValueError, msgspec.ValidationError) as error:
            raise InputError(str(error), key=key) from None
