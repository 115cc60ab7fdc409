"""Every kind of target: which section of `[alerts]` configures it, and which class serves it.

Modules are imported only for the kinds that the site uses.
"""

from collections.abc import Mapping
from importlib.metadata import entry_points
from types import MappingProxyType
from typing import Final, cast

import msgspec

from alerts.redact import Redactor
from alerts.schedulers.base import Scheduler, SchedulerSender
from alerts.sender import Sender
from detectors.ledger.protocol import Ledger
from outrider.config.alerts import AlertsConfig
from outrider.config.targets import ExtensionTarget
from outrider.errors import InputError

#: Groups of entry points.
TARGETS: Final = "outrider.targets"
SCHEDULERS: Final = "outrider.schedulers"
_NO_SWITCHES: Mapping[str, str] = MappingProxyType({})


def make_senders(
    settings: AlertsConfig, ledger: Ledger, site: str, switches: Mapping[str, str] = _NO_SWITCHES
) -> list[Sender]:
    """Return a sender for each configured target.

    Args:
        switches: node -> its leaf switch, where it has exactly one; a label of its alerts.

    Raises:
        InputError: a secret cannot be read, or a package that a kind needs is missing.
    """
    senders: list[Sender] = []
    if settings.targets:
        from alerts.targets.webhook import WebhookSender

        redactor = Redactor(settings.redact)
        senders += [WebhookSender(target, redactor) for target in settings.targets]
    if settings.alertmanagers:
        from alerts.targets.alertmanager import AlertmanagerSender

        senders += [
            AlertmanagerSender(target, settings, ledger, site, switches)
            for target in settings.alertmanagers
        ]
    if settings.notify:
        from alerts.targets.notify import NotifySender

        senders += [NotifySender(target, settings, ledger, site) for target in settings.notify]
    if settings.commands:
        from alerts.targets.command import CommandSender

        senders += [CommandSender(target) for target in settings.commands]
    if settings.traces:
        from alerts.targets.traces import TraceSender

        redactor = Redactor(settings.redact)
        senders += [TraceSender(target, ledger, site, redactor) for target in settings.traces]
    scheduler_senders = _scheduler_senders(settings)
    for extension in settings.extensions:
        made = _make_extension(extension, settings, ledger, site)
        if isinstance(made, SchedulerSender):
            scheduler_senders.append(made)
        else:
            senders.append(made)
    if settings.repair.is_set:
        from alerts.schedulers.kube_api import KubeApi
        from alerts.targets.repair import RepairSender

        schedulers = [sender.scheduler for sender in scheduler_senders]
        apis = (
            KubeApi(one) for one in settings.kubernetes if one.name == settings.repair.nvsentinel
        )
        senders.append(RepairSender(settings.repair, ledger, schedulers, next(apis, None)))
    return [*senders, *scheduler_senders]


def _make_extension(
    target: ExtensionTarget, settings: AlertsConfig, ledger: Ledger, site: str
) -> Sender:
    """Return the sender of a kind that is registered by an entry point. Raises InputError."""
    points = {
        point.name: point for group in (TARGETS, SCHEDULERS) for point in entry_points(group=group)
    }
    key = f"alerts.extensions ({target.name})"
    if (point := points.get(target.kind)) is None:
        known = ", ".join(sorted(points)) or "none"
        raise InputError(f"no package offers the kind {target.kind!r} (known: {known})", key=key)
    try:
        if point.group == TARGETS:
            return cast(Sender, point.load()(target, ledger, site))
        scheduler = point.load()(target)
    except (ImportError, ValueError, msgspec.ValidationError) as error:
        raise InputError(str(error), key=key) from None
    return SchedulerSender(scheduler, target.types, target.attempts_max, settings.spare_check)


def _scheduler_senders(settings: AlertsConfig) -> list[SchedulerSender]:
    """Return a sender for each configured job scheduler."""
    schedulers: list[tuple[Scheduler, tuple[str, ...], int]] = []
    for slurm in settings.slurm:
        from alerts.schedulers.slurm import SlurmScheduler
        from alerts.schedulers.slurm_api import make_api

        schedulers.append((SlurmScheduler(slurm, make_api(slurm)), slurm.types, slurm.attempts_max))
    for kubernetes in settings.kubernetes:
        from alerts.schedulers.kubernetes import KubernetesScheduler

        cluster = KubernetesScheduler(kubernetes)
        schedulers.append((cluster, kubernetes.types, kubernetes.attempts_max))
    for hosts in settings.hosts:
        from alerts.schedulers.hosts import HostsScheduler

        schedulers.append((HostsScheduler(hosts), hosts.types, hosts.attempts_max))
    return [
        SchedulerSender(scheduler, types, attempts_max, settings.spare_check)
        for scheduler, types, attempts_max in schedulers
    ]
