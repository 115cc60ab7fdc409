"""`outrider drill --campaign N`: start the site, inject the faults, compare and plot.

Faults are injected one after another, and the response to each is checked.
"""

import asyncio
import contextlib
import os
import random
import shutil
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
from rich.console import Console
from rich.table import Table

from detectors.ledger.views import IncidentView
from drills.accelerator import DEVICE_TYPE
from drills.drill.campaign.in_pods import load_pods
from drills.drill.campaign.results import (
    FaultOutcome,
    KindSummary,
    TrainedSteps,
    compare,
    draw_picture,
    read_outcomes,
    read_training,
    summarize,
)
from drills.faults import KINDS, SHORT_NAMES, FaultKind
from drills.faults.verdicts import skipped_steps
from drills.harness.disk import Disk, mount_disk
from drills.harness.network import Loopback, Namespaces
from drills.harness.processes import JOB_UP_SECONDS, OUTRIDER, DrillError, end, start, until
from drills.harness.slurm import missing_program
from drills.harness.training.campaign_cluster import CampaignCluster, model_environment
from drills.harness.training.campaign_site import HANG_SECONDS, NODES, SLURM_NODES, CampaignSite
from drills.harness.training.monitoring import find_program
from drills.harness.training.site import HARD_LIMIT_SECONDS, WORLD
from drills.job.options import JobOptions
from outrider.base.errors import InputError
from outrider.base.rank_environment import start_of_attempt

#: Steps after the last fault, so that its recovery is compared too.
LAST_STEPS: Final = 20
#: A step of the run without faults takes far less than this, seconds.
STEP_SECONDS_MAX: Final = 5.0

#: Time between the end of one fault and the next, seconds.
GAP_SECONDS: Final = (0.5, 2.0)
#: How long the job must keep training after a fault before the next one, seconds.
CALM_SECONDS: Final = 1.5
#: A busy machine may take this many times as long as a kind's limit.
LENIENCY: Final = 3.0
#: Longest wait for three more steps after a recovery, seconds; twice as long after a failed one.
NEXT_STEPS_SECONDS: Final = 10.0
#: States of an incident that is not confirmed.
UNVERIFIED: Final = ("suspected", "refuted")


def draw(count: int, seed: int, names: list[str]) -> list[str]:
    """Return the kinds of a campaign: every kind once, in random order, then again."""
    chance = random.Random(seed)  # noqa: S311 - seeded so that a campaign can be repeated
    drawn: list[str] = []
    while len(drawn) < count:
        drawn += chance.sample(names, len(names))
    return drawn[:count]


class Campaign:
    """One campaign on a running cluster.

    Args:
        plan: the kinds, in order; `done` of them were played before an interruption.
        results: file of the outcomes.
        log: prints a line.
    """

    def __init__(
        self,
        cluster: CampaignCluster,
        plan: list[str],
        done: int,
        results: Path,
        log: Callable[[str], None],
    ) -> None:
        self.cluster = cluster
        self.plan = plan
        self.done = done
        self.results = results
        self.log = log
        #: Incidents that earlier faults explain.
        self._known: set[str] = set()
        #: The job's start after the last fault.
        self._attempt = cluster.attempt

    async def run(self) -> None:
        """Play all faults that are left."""
        if not await self._wait_for_steps(10, 60.0):
            raise DrillError(f"the job makes no steps; see {self.cluster.site.folder / 'logs'}")
        await self.cluster.repair()
        self._known = {incident.incident for incident in await self.cluster.list_incidents()}
        for number in range(self.done, len(self.plan)):
            chance = random.Random(f"{self.cluster.seed}/{number}")  # noqa: S311
            await asyncio.sleep(chance.uniform(*GAP_SECONDS))
            kind = KINDS[self.plan[number]]
            try:
                outcome = await self._play(number, kind, chance)
            except DrillError as error:
                outcome = FaultOutcome(
                    number=number, kind=kind.name, step=-1, failures=(str(error),)
                )
            if outcome.failures and not await self._wait_for_steps(3, 5.0):
                self.log("the job does not continue: it is started again by hand")
                with contextlib.suppress(DrillError):
                    await self.cluster.repair()
                await self.cluster.scheduler.submit_again()
                await self._wait_for_steps(10, JOB_UP_SECONDS)
            if outcome.failures:
                self._attempt = self.cluster.attempt
                self._known |= {
                    incident.incident for incident in await self.cluster.list_incidents()
                }
            with self.results.open("ab") as file:
                file.write(msgspec.json.encode(outcome) + b"\n")
            self.log(_line(outcome, len(self.plan)))

    async def _play(self, number: int, kind: FaultKind, chance: random.Random) -> FaultOutcome:
        cluster = self.cluster
        before = cluster.attempt
        last = cluster.last_step(before)
        step = last.step if last is not None else -1
        failures = [] if before == self._attempt else ["the job was restarted without a fault"]
        limit = kind.limit_seconds * LENIENCY + cluster.scheduler.requeue_seconds
        limit += max(0.0, cluster.site.hung_after_seconds - HANG_SECONDS)
        if kind.by_transport_error and cluster.job.device != "cpu":
            limit += HARD_LIMIT_SECONDS
        began = await kind.inject(cluster, chance)
        first: float | None = None
        if kind.restarts[0]:
            first = await self._restarted(before, kind.restarts[0], began + limit)
            if first is None:
                failures.append(f"no new step within {limit:g} s")
        incident = await self._confirmed(kind, began + limit) if kind.faults else None
        if kind.faults and incident is None:
            failures.append(f"{' or '.join(kind.faults)} was not confirmed")
        seconds = NEXT_STEPS_SECONDS * (2 if failures else 1)
        if not await self._wait_for_steps(3, seconds, CALM_SECONDS):
            failures.append("the job makes no steps")
        else:
            await cluster.repair()
        restarts = len(cluster.attempts_after(before))
        self._attempt = cluster.attempt
        lost_steps = cluster.lost_steps(before)
        if kind.lost_steps_max is not None and lost_steps > kind.lost_steps_max:
            failures.append(f"{lost_steps} finished steps ran again")
        if restarts > kind.restarts[1]:
            failures.append(f"{restarts} restarts, at most {kind.restarts[1]} were to come")
        seen = [
            incident
            for incident in await cluster.list_incidents()
            if incident.incident not in self._known
        ]
        self._known |= {incident.incident for incident in seen}
        failures += [
            f"{other.fault} was confirmed as well ({other.response})"
            for other in seen
            if other.needs_attention
            and other.state not in UNVERIFIED
            and other.fault not in (*kind.faults, *kind.also)
            # An exit may be reported before its cause, and must then become part of that incident.
            and not (
                other.fault == "job.rank_exit"
                and incident is not None
                and other.details.merged_into == incident.incident
            )
        ]
        confirm_t = incident.times.get("confirmed") if incident is not None else None
        return FaultOutcome(
            number=number,
            kind=kind.name,
            step=step,
            incident=incident.fault if incident is not None else None,
            # Where an operator holds the actions back, `began` is when that ended.
            confirm_s=round(confirm_t - began, 3) if confirm_t and confirm_t >= began else None,
            first_step_s=None if first is None else round(first - began, 3),
            restarts=restarts,
            lost_steps=lost_steps,
            requeued=start_of_attempt(cluster.attempt) != start_of_attempt(before),
            failures=tuple(failures),
        )

    async def _restarted(self, before: int, count: int, deadline: float) -> float | None:
        """Return when every rank had finished a step, `count` or more starts after `before`."""
        while time.monotonic() < deadline:
            if len(self.cluster.attempts_after(before)) >= count:
                first = self.cluster.first_step(self.cluster.attempt)
                if first is not None:
                    return first.end
            await asyncio.sleep(0.1)
        return None

    async def _confirmed(self, kind: FaultKind, deadline: float) -> IncidentView | None:
        """Wait for an incident of the kind's classes."""
        while True:
            for incident in await self.cluster.list_incidents():
                if (
                    incident.incident not in self._known
                    and incident.fault in kind.faults
                    and incident.state not in UNVERIFIED
                ):
                    return incident
            if time.monotonic() > deadline:
                return None
            await asyncio.sleep(0.3)

    async def _wait_for_steps(self, steps: int, seconds: float, calm: float = 0.0) -> bool:
        """Wait until the newest attempt has made more steps and is `calm` seconds old."""
        began = time.monotonic()
        attempt = self.cluster.attempt
        base = self.cluster.last_step(attempt)
        while time.monotonic() < began + seconds + calm:
            if attempt != self.cluster.attempt:
                attempt = self.cluster.attempt
                base = None
            last = self.cluster.last_step(attempt)
            if last is not None and time.monotonic() > began + calm:
                if base is None:
                    base = last
                if last.step >= base.step + steps:
                    return True
            await asyncio.sleep(0.1)
        return False


def _line(outcome: FaultOutcome, count: int) -> str:
    parts = [f"{outcome.number + 1}/{count} {outcome.kind}"]
    if outcome.confirm_s is not None:
        parts.append(f"{outcome.incident} after {outcome.confirm_s} s")
    if outcome.first_step_s is not None:
        parts.append(f"next step after {outcome.first_step_s} s, {outcome.lost_steps} lost")
    if outcome.requeued:
        parts.append("in a new allocation")
    parts.append("FAILED: " + "; ".join(outcome.failures) if outcome.failures else "passed")
    return ", ".join(parts)


@dataclass(frozen=True, kw_only=True)
class CampaignSettings:
    """Options of a campaign. `kinds`: those to draw from; empty: all."""

    folder: Path
    count: int
    seed: int
    kinds: tuple[str, ...]
    resume: bool
    scheduler: str
    hang_seconds: float
    picture: Path | None
    job: JobOptions
    images: Path | None = None


class _Plan(msgspec.Struct, frozen=True):
    """What a resumed campaign must have in common with the interrupted one."""

    count: int
    seed: int
    kinds: list[str]
    slurm: bool = False
    job: JobOptions = JobOptions()
    kubernetes: bool = False


class CampaignReport(msgspec.Struct, frozen=True, kw_only=True):
    """The whole result, also as JSON.

    Attributes:
        job: what was trained, and on which device.
        steps: number of steps whose losses were compared on every rank.
        differences: between this run and the one without faults; empty: there are none.
    """

    job: JobOptions = JobOptions()
    faults: int
    passed: int
    restarts: int
    steps: int
    differences: list[str]
    kinds: list[KindSummary]
    outcomes: list[FaultOutcome]

    @property
    def ok(self) -> bool:
        """Whether all faults passed, and the training is that of the run without faults."""
        return self.passed == self.faults and not self.differences


def choose_kinds(
    names: tuple[str, ...],
    network: Namespaces | Loopback,
    disk: bool,
    job: JobOptions,
    *,
    in_pods: bool = False,
    slurm: bool = False,
) -> list[str]:
    """Return the kinds to draw from.

    Args:
        names: those that were asked for; none: all that are possible here on the usual site.
        disk: whether the snapshots have a file system of their own.

    Raises:
        InputError: one is unknown, or cannot be caused here.
    """
    not_in_pods = load_pods().impossible_faults if in_pods else {}
    wanted = [SHORT_NAMES.get(name, name) for given in names for name in given.split(",")]
    for name in wanted:
        if name not in KINDS:
            raise InputError(
                f"there is no fault {name!r}; known: {', '.join(KINDS)}", key="--fault"
            )
        if missing := _missing(KINDS[name], network, disk, job):
            raise InputError(f"{name} needs {missing}", key="--fault")
        if name in not_in_pods:
            raise InputError(f"{name} needs {not_in_pods[name]}: not in pods", key="--fault")
        if KINDS[name].needs_own_site and (in_pods or slurm):
            raise InputError(f"{name} needs the drill's own scheduler", key="--fault")
        if KINDS[name].needs_reruns and "nan-loss" in wanted:
            raise InputError(f"{name} needs replays, and nan-loss a site without", key="--fault")
    return wanted or [
        name
        for name, kind in KINDS.items()
        if not (kind.needs_own_site or _missing(kind, network, disk, job))
        and name not in not_in_pods
    ]


def _missing(kind: FaultKind, network: Namespaces | Loopback, disk: bool, job: JobOptions) -> str:
    """Return what this machine or job lacks for a kind; empty: nothing."""
    if kind.needs_early_loss and job.read != "before":
        return "a script that reports its loss before the optimizer (--read before)"
    if kind.needs_reruns and job.parallel not in ("ddp", "fsdp2", "hsdp"):
        return "a loss of its own on each rank (--parallel ddp, fsdp2 or hsdp)"
    if kind.needs_links and network.kind == "loopback":
        return "network namespaces"
    if kind.needs_disk and not disk:
        return "the right to mount a file system"
    return kind.needs if kind.needs and find_program(kind.needs) is None else ""


async def prepare_campaign(settings: CampaignSettings, log: Callable[[str], None]) -> None:
    """Do what needs the machine's network, which the campaign leaves. Raises as `run_campaign`."""
    if settings.scheduler == "kubernetes":
        pods = load_pods()
        pods.check_machine(settings.folder)
        choose_kinds(settings.kinds, Namespaces(), True, settings.job, in_pods=True)
        await pods.prepare_images(settings.folder, settings.images, log)


async def run_campaign(
    settings: CampaignSettings,
    network: Namespaces | Loopback,
    log: Callable[[str], None],
) -> CampaignReport:
    """Run a campaign, or continue an interrupted one.

    Raises:
        DrillError: a component does not start, or the job does not run.
        InputError: there is no such campaign to continue.
    """
    folder = settings.folder
    slurm = settings.scheduler == "slurm"
    in_pods = settings.scheduler == "kubernetes"
    if (slurm or in_pods) and network.kind == "loopback":
        reason = f"{settings.scheduler} needs network namespaces: run as root"
        raise InputError(reason, key="--scheduler")
    if slurm and (program := missing_program()):
        raise InputError(f"{program} is not installed", key="--scheduler")
    nodes = SLURM_NODES if slurm else NODES
    site_folder = folder / "campaign"
    if in_pods:
        site = load_pods().site(site_folder, network, settings.hang_seconds, settings.images)
    else:
        site = CampaignSite(site_folder, network, settings.hang_seconds, nodes, slurm=slurm)
    # Before any other process starts, because they must all see it.
    disk = mount_disk(site.snapshots(), folder / "snapshots.ext4")
    try:
        kinds = choose_kinds(
            settings.kinds, network, disk is not None, settings.job, in_pods=in_pods, slurm=slurm
        )
        site.has_reruns = any(KINDS[name].needs_reruns for name in kinds)
        site.checks_nodes = any(KINDS[name].needs_node_checks for name in kinds)
        plan = _Plan(
            settings.count,
            settings.seed,
            draw(settings.count, settings.seed, kinds),
            slurm,
            settings.job,
            in_pods,
        )
        _check_plan(folder / "plan.json", plan, settings.resume)
        usual = [name for name, kind in KINDS.items() if not kind.needs_own_site]
        if left_out := [name for name in usual if name not in kinds and not settings.kinds]:
            log(f"not possible on this machine or with this job: {', '.join(left_out)}")
        outcomes = await _play(site, disk, plan, log)
        fault_free = await _run_fault_free(site, plan, log)
    finally:
        if disk is not None:
            disk.unmount()
    trained = read_training(site.records())
    compared, differences = compare(trained, fault_free)
    if settings.picture is not None:
        draw_picture(
            settings.picture,
            outcomes,
            trained.mean_losses(),
            fault_free.mean_losses(),
            is_equal=not differences,
        )
    return CampaignReport(
        job=settings.job,
        faults=len(outcomes),
        passed=sum(not outcome.failures for outcome in outcomes),
        restarts=sum(outcome.restarts for outcome in outcomes),
        steps=compared,
        differences=differences,
        kinds=summarize(outcomes),
        outcomes=outcomes,
    )


async def _play(
    site: CampaignSite,
    disk: Disk | None,
    plan: _Plan,
    log: Callable[[str], None],
) -> list[FaultOutcome]:
    """Play the faults that are left, let the job end, and return all outcomes."""
    results = site.folder.parent / "results.jsonl"
    done = len(read_outcomes(results))
    if not read_training(site.records()).digests:
        site.prepare()
        make_cluster = load_pods().cluster if plan.kubernetes else CampaignCluster
        async with make_cluster(site, plan.seed, plan.job, disk) as cluster:
            log(f"the site is up; {len(plan.kinds) - done} faults are to come")
            await cluster.submit()
            await Campaign(cluster, plan.kinds, done, results, log).run()
            await cluster.finish(LAST_STEPS)
    return read_outcomes(results)


async def _run_fault_free(
    site: CampaignSite, plan: _Plan, log: Callable[[str], None]
) -> TrainedSteps:
    """Run the same steps on one node without a site, unless that was done; return the training."""
    folder = site.folder.parent / "calm"
    if len(read_training(folder).digests) < WORLD:
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        steps = site.last_step() + 1
        log(f"the same {steps} steps without faults, for comparison")
        reference = plan.job
        if reference.device == DEVICE_TYPE:  # its kernels are the CPU's, which is much faster
            reference = msgspec.structs.replace(reference, device="cpu")
        environment = os.environ | {
            "DRILL_STEPS": str(steps),
            "DRILL_SEED": str(plan.seed),
            **model_environment(reference),
            "DRILL_OUT": str(folder),
            "DRILL_ADDRESS": "127.0.0.1",
            "DRILL_SAVE_EVERY": "0",
            "DRILL_SKIP": ",".join(map(str, skipped_steps(site.records()))),
            "OUTRIDER_SNAPSHOTS": "",
            "OUTRIDER_AGENT": str(folder / "no-agent"),
        }
        options = ["--standalone", f"--nproc-per-node={WORLD}", "--max-restarts=0"]
        words = [*OUTRIDER, "run", *options, "--module", "drills.job"]
        job = await start(words, folder / "job.log", env=environment)
        try:
            seconds = JOB_UP_SECONDS + STEP_SECONDS_MAX * steps
            await until(
                lambda: job.returncode is not None, "the run without faults did not end", seconds
            )
        finally:
            await end(job)
        if job.returncode:
            raise DrillError(f"the run without faults failed; see {folder / 'job.log'}")
    return read_training(folder)


def _check_plan(path: Path, plan: _Plan, resume: bool) -> None:
    """Write the plan, or compare it with that of the interrupted campaign."""
    if not resume:
        path.write_bytes(msgspec.json.encode(plan))
        return
    try:
        before = msgspec.json.decode(path.read_bytes(), type=_Plan)
    except OSError, msgspec.MsgspecError:
        raise InputError(
            "has no campaign to continue", file=str(path.parent), key="--resume"
        ) from None
    if before != plan:
        raise InputError(
            f"is a campaign of {before.count} faults with seed {before.seed}; give its options",
            file=str(path.parent),
            key="--resume",
        )


def print_report(report: CampaignReport) -> None:
    """Print the table and all failures."""
    console = Console(width=None if sys.stdout.isatty() else 150)
    table = Table(title="Outrider's campaign (seconds after the fault: median / 99th percentile)")
    table.add_column("fault")
    for title in ("times", "passed", "confirmed", "next new step", "restarts", "steps lost"):
        table.add_column(title, justify="right")
    for line in report.kinds:
        table.add_row(
            line.kind,
            str(line.count),
            str(line.passed),
            _pair(line.confirm_p50_s, line.confirm_p99_s),
            _pair(line.first_step_p50_s, line.first_step_p99_s),
            str(line.restarts),
            str(line.lost_steps_max),
        )
    console.print(table)
    for outcome in report.outcomes:
        for failure in outcome.failures:
            console.print(
                f"[red]{outcome.number + 1} {outcome.kind}[/]: {failure}", highlight=False
            )
    for difference in report.differences:
        console.print(f"[red]{difference}[/]", highlight=False)
    training = (
        "the training differs from the run without faults"
        if report.differences
        else f"every loss of {report.steps} steps is equal to that of the run without faults"
    )
    console.print(
        f"{report.passed} of {report.faults} faults passed, {report.restarts} restarts; "
        f"{training}; trained on {report.job.describe_device()}",
        highlight=False,
    )


def _pair(median: float | None, worst: float | None) -> str:
    return "-" if median is None or worst is None else f"{median:.2f} / {worst:.2f}"
