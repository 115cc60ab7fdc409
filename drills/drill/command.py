"""The command `outrider drill`: the job runs once without faults, and once for each fault."""

import asyncio
import contextlib
import json
import os
import random
import shutil
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import click
import msgspec
from rich.console import Console
from rich.table import Table

from drills.drill.assumptions import Assumption, check_assumptions
from drills.drill.campaign.command import (
    CampaignReport,
    CampaignSettings,
    prepare_campaign,
    print_report,
    run_campaign,
)
from drills.drill.report import (
    COMPARED_MIN,
    MEASUREMENTS,
    CommittedSnapshot,
    DrillResult,
    Observations,
    describe_event,
    measure,
    write_report,
)
from drills.drill.single_faults import (
    FAULT_STEP,
    HUNG_AFTER_SECONDS,
    Expectation,
    expectation,
    resume_frozen_node,
    victim_node,
    wait_for_step,
)
from drills.faults import SHORT_NAMES
from drills.harness.network import Loopback, Namespaces, make_network
from drills.harness.processes import DrillError, cancel_on_interrupt
from drills.harness.training.campaign_site import HANG_SECONDS
from drills.harness.training.cluster import SHORT_STEPS, DrillCluster
from drills.harness.training.records import RunRecords, newest_step, read_run
from drills.harness.training.scheduler import SchedulerEvent
from drills.harness.training.site import JOB, NODES, WORLD, Site
from drills.job.control import holding
from drills.job.options import DEVICES, READS, JobOptions
from outrider.base.errors import InputError, OutriderError

NAMES = tuple(SHORT_NAMES)
#: The names of `drills.job.parallel.KINDS`, which needs torch.
PARALLEL_KINDS = ("ddp", "fsdp2", "hsdp", "tp", "fsdp2-tp", "pp")
#: Ranks where the assumptions are checked: NCCL needs a GPU for each.
PAIR = 2
#: Faults that consist of several runs, each with its own expectation.
PARTS = {"jitter": ("jitter", "jitter-all")}
#: Longest time in which a run makes no new step; a recovery takes about 40 s at most.
STALL_SECONDS = 150.0
#: How long an incident and its webhooks may come after the end of the job, seconds.
SETTLE_SECONDS = 8.0
Log = Callable[[str], None]


@dataclass(frozen=True, kw_only=True)
class DrillSettings:
    """Settings of all runs of one drill."""

    folder: Path
    network: Namespaces | Loopback
    seed: int
    strict: bool
    job: JobOptions
    world: int
    log: Log
    #: Of the job; None: enough for every fault.
    steps: int | None = None


@click.command()
@click.option(
    "--fault",
    "faults",
    multiple=True,
    help=f"One of {', '.join(SHORT_NAMES.values())}, or all (the default); "
    f"{', '.join(NAMES)} are short for these. May be given several times. With "
    "--campaign: the faults to draw from.",
)
@click.option(
    "--campaign",
    type=click.IntRange(1, 10_000),
    metavar="N",
    help="Run one job through N faults of all kinds, one after another.",
)
@click.option(
    "--picture",
    type=click.Path(dir_okay=False, path_type=Path),
    help="With --campaign: draw the loss curve and all faults into this file (.svg, .png).",
)
@click.option(
    "--scheduler",
    type=click.Choice(["local", "slurm", "kubernetes"]),
    help="With --campaign: slurm and kubernetes start a cluster of their own for the job.  "
    "[default: local]",
)
@click.option(
    "--images",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    help="With --scheduler kubernetes: take the images from this folder, and build none.",
)
@click.option(
    "--hang-limit",
    type=click.FloatRange(3, 600),
    metavar="SECONDS",
    help="With --campaign: restart the job after this many seconds without a step."
    f"  [default: {HANG_SECONDS:g}]",
)
@click.option("--resume", is_flag=True, help="Continue an interrupted campaign.")
@click.option(
    "--repeat",
    default=1,
    show_default=True,
    type=click.IntRange(1, 1000),
    help="Number of runs of each fault.",
)
@click.option(
    "--seed",
    default=7,
    show_default=True,
    type=int,
    help="Random seed for the job, and for where and when faults are injected.",
)
@click.option(
    "--parallel",
    default="ddp",
    show_default=True,
    type=click.Choice(PARALLEL_KINDS),
    help="How the model is split over the job's four ranks.",
)
@click.option(
    "--device",
    default="cpu",
    show_default=True,
    type=click.Choice(DEVICES),
    help="What the job trains on. simulated: a simulated accelerator that runs asynchronously, "
    "like a GPU. cuda: two GPUs with NCCL.",
)
@click.option(
    "--assumptions",
    is_flag=True,
    help="Check the SDK's assumptions about the device, and train with two ranks. --device cuda "
    "does this automatically.",
)
@click.option(
    "--read",
    type=click.Choice(READS),
    help="When the script reads its loss: before or after the optimizer, on rank 0 alone, or "
    "never.  [default: before on the CPU, else after]",
)
@click.option(
    "--strict",
    is_flag=True,
    help="Fail if an expected time is exceeded. Without this option, three times the expected "
    "time is allowed.",
)
@click.option(
    "--network",
    default="auto",
    show_default=True,
    type=click.Choice(["auto", "namespaces", "loopback"]),
    help="How each node gets its own address.",
)
@click.option(
    "--out",
    type=click.Path(file_okay=False),
    help="Folder for report, records and logs.  [default: out/drill or out/campaign]",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per fault.")
def drill(
    faults: tuple[str, ...],
    campaign: int | None,
    picture: Path | None,
    scheduler: str | None,
    images: Path | None,
    hang_limit: float | None,
    resume: bool,
    repeat: int,
    seed: int,
    parallel: str,
    device: str,
    assumptions: bool,
    read: str | None,
    strict: bool,
    network: str,
    out: str | None,
    as_json: bool,
) -> int:
    """Run a real training job, cause a real fault, and watch the recovery.

    Prints how long each phase of the recovery took, and whether training continued exactly as
    without the fault. With --campaign, all faults are injected into a single job.
    """
    of_campaign = {
        "--picture": picture,
        "--resume": resume,
        "--scheduler": scheduler,
        "--hang-limit": hang_limit,
    }
    for key, given in of_campaign.items():
        if given and campaign is None:
            raise InputError("needs --campaign", key=key)
    if images is not None and scheduler != "kubernetes":
        raise InputError("needs --scheduler kubernetes", key="--images")
    if assumptions and (device == "cpu" or campaign is not None):
        raise InputError("needs --device simulated or cuda, and no --campaign", key="--assumptions")
    assumptions |= device == "cuda" and campaign is None
    world = PAIR if assumptions else WORLD
    if assumptions and network == "auto":
        network = "loopback"
    read = read or ("before" if device == "cpu" else "after")
    job = JobOptions(parallel=parallel, device=device, read=read)
    chosen = _choose_faults(faults) if campaign is None else []
    try:
        import torch  # noqa: F401 - one clear error here instead of four failed ranks
    except ImportError as error:
        raise OutriderError(
            f"the drill trains a real model and needs torch ({error}): make drill installs it"
        ) from None
    if device == "cuda":
        _check_gpus(world)
    folder = Path(out or ("out/drill" if campaign is None else "out/campaign")).absolute()
    if not resume:
        _fresh_folder(folder)
    if campaign is not None:
        return _run_campaign(
            CampaignSettings(
                folder=folder,
                count=campaign,
                seed=seed,
                kinds=faults,
                resume=resume,
                hang_seconds=hang_limit or HANG_SECONDS,
                scheduler=scheduler or "local",
                picture=picture,
                images=images,
                job=job,
            ),
            network,
            as_json,
        )
    try:
        results, checked, about = asyncio.run(
            _run_drill(chosen, repeat, seed, job, world, strict, network, folder, as_json)
        )
    except KeyboardInterrupt, asyncio.CancelledError:
        click.echo("outrider: interrupted; everything that was started has ended", err=True)
        return 130
    report_path = write_report(folder, results, about)
    if not as_json:
        _table(results)
        for assumption in checked:
            click.echo(assumption.line())
        click.echo(f"\nTrained on {job.describe_device()}. Report: {report_path}")
        if checked:
            click.echo(f"Attach {report_path.with_suffix('.json')} to a bug report.")
    return (
        0
        if all(result.ok for result in results) and all(assumption.ok for assumption in checked)
        else 1
    )


def _check_gpus(count: int) -> None:
    """Raise InputError unless torch has NCCL and as many GPUs."""
    import torch

    found = torch.cuda.device_count()
    if found < count or not torch.distributed.is_nccl_available():
        raise InputError(
            f"cuda needs {count} GPUs and NCCL, and torch {torch.__version__} finds {found} GPUs"
            f"{'' if torch.distributed.is_nccl_available() else ' and no NCCL'}; "
            "--device simulated needs neither",
            key="--device",
        )


def _run_campaign(settings: CampaignSettings, network: str, as_json: bool) -> int:
    """Run a campaign, print its result, and return the exit status."""
    begin = time.monotonic()

    def log(text: str) -> None:
        click.echo(f"[{time.monotonic() - begin:6.1f} s] {text}", err=True)

    async def run() -> CampaignReport:
        cancel_on_interrupt()
        await prepare_campaign(settings, log)
        net, why = _open_network(network)
        log(f"network: {why}")
        return await run_campaign(settings, net, log)

    try:
        report = asyncio.run(run())
    except KeyboardInterrupt, asyncio.CancelledError:
        click.echo("outrider: interrupted; --resume continues this campaign", err=True)
        return 130
    except DrillError as error:
        raise OutriderError(str(error)) from None
    if as_json:
        click.echo(msgspec.json.encode(report))
    else:
        print_report(report)
    return 0 if report.ok else 1


def _open_network(wanted: str) -> tuple[Namespaces | Loopback, str]:
    try:
        return make_network(wanted)
    except OSError as error:
        raise InputError(str(error), key="--network") from None


def _choose_faults(faults: tuple[str, ...]) -> list[str]:
    """Return the short names of the faults that were asked for."""
    short = {kind: name for name, kind in SHORT_NAMES.items()}
    wanted = [short.get(name, name) for given in faults for name in given.split(",")] or ["all"]
    if "all" in wanted:
        wanted = list(NAMES)
    for name in wanted:
        if name not in NAMES:
            raise InputError(
                f"there is no fault {name!r}; known: {', '.join(short)}, all", key="--fault"
            )
    return wanted


def _fresh_folder(folder: Path) -> Path:
    """Create the drill's folder, or empty it if it is an older drill's."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        marker = folder / ".outrider-drill"
        if any(folder.iterdir()) and not marker.exists():
            raise InputError(
                "is not empty and not a drill's folder; name another", file=str(folder), key="--out"
            )
        for entry in folder.iterdir():
            if entry.is_dir():
                shutil.rmtree(entry)
            else:
                entry.unlink()
        marker.touch()
    except OSError as error:
        raise InputError(
            f"cannot be used: {error.strerror}", file=error.filename or str(folder), key="--out"
        ) from None
    return folder


async def _run_drill(
    chosen: list[str],
    repeat: int,
    seed: int,
    job: JobOptions,
    world: int,
    strict: bool,
    network: str,
    folder: Path,
    as_json: bool,
) -> tuple[list[DrillResult], list[Assumption], dict[str, str | float]]:
    cancel_on_interrupt()
    begin = time.monotonic()

    def log(text: str) -> None:
        click.echo(f"[{time.monotonic() - begin:6.1f} s] {text}", err=True)

    net, why = _open_network(network)
    log(f"network: {why}")
    about: dict[str, str | float] = {
        "device": job.describe_device(),
        "ranks": world,
        "parallel": job.parallel,
        "read": job.read,
        "network": why,
        "seed": seed,
        "repeat": repeat,
        "strict": strict,
    }
    checked = []
    try:
        if world == PAIR:
            checked = await check_assumptions(job.device, folder / "assumptions", log)
            about |= {f"assumption {assumption.name}": assumption.line() for assumption in checked}
        settings = DrillSettings(
            folder=folder,
            network=net,
            seed=seed,
            strict=strict,
            job=job,
            world=world,
            log=log,
            steps=SHORT_STEPS if chosen == ["kill"] else None,
        )
        log("a run without faults, for comparison")
        baseline, baseline_failures = await run_baseline(settings)
        results = await _run_faults(settings, chosen, repeat, baseline, baseline_failures, as_json)
    except DrillError as error:
        if checked:  # they may show why the job does not run
            report_path = write_report(folder, [], about | {"error": str(error)})
            raise OutriderError(f"{error}; the assumptions are in {report_path}") from None
        raise OutriderError(str(error)) from None
    about["took_s"] = round(time.monotonic() - begin, 1)
    about["undisturbed_median_step_ms"] = round(baseline.median_step_s() * 1e3, 1)
    return results, checked, about


async def _run_faults(
    settings: DrillSettings,
    chosen: list[str],
    repeat: int,
    baseline: RunRecords,
    baseline_failures: list[str],
    as_json: bool,
) -> list[DrillResult]:
    results = []
    for number in range(repeat):
        for name in chosen:
            parts = [
                await run_fault(settings, part, number, baseline)
                for part in PARTS.get(name, (name,))
            ]
            result = parts[0]
            for other in parts[1:]:
                result.merge(other)
            result.failures += baseline_failures
            result.ok = result.ok and not baseline_failures
            verdict = "passed" if result.ok else "FAILED: " + "; ".join(result.failures)
            settings.log(f"{result.kind}: {verdict}")
            results.append(result)
            if as_json:
                click.echo(json.dumps(result.to_json()))
                sys.stdout.flush()
    return results


def _table(results: list[DrillResult]) -> None:
    """Print a table of all runs; with several runs of a fault also medians and worst cases."""
    console = Console(width=None if sys.stdout.isatty() else 150)
    table = Table(title="Outrider drill (seconds after the fault)")
    table.add_column("fault")
    for title in MEASUREMENTS.values():
        table.add_column(title, justify="right")
    table.add_column("result")
    for result in results:
        verdict = "[green]passed[/]" if result.ok else "[bold red]FAILED[/]"
        table.add_row(result.kind, *(result.cell(key) for key in MEASUREMENTS), verdict)
    console.print(table)
    for result in results:
        for failure in result.failures:
            console.print(f"[red]{result.kind}[/]: {failure}", highlight=False)
    names = list(dict.fromkeys(result.kind for result in results))
    if len(names) < len(results):
        console.print(_spread(names, results))


def _spread(names: list[str], results: list[DrillResult]) -> Table:
    """Return the table of medians and worst cases."""
    table = Table(title="Median and worst of all runs")
    table.add_column("fault")
    keys = [key for key in MEASUREMENTS if key.endswith("_s") or key == "lost_steps"]
    for key in keys:
        table.add_column(MEASUREMENTS[key], justify="right")
    table.add_column("passed", justify="right")
    for name in names:
        runs = [result for result in results if result.kind == name]
        cells = []
        for key in keys:
            values = [value for run in runs if (value := getattr(run, key)) is not None]
            cells.append(f"{statistics.median(values):.2f} / {max(values):.2f}" if values else "-")
        table.add_row(name, *cells, f"{sum(run.ok for run in runs)} of {len(runs)}")
    return table


async def run_baseline(settings: DrillSettings) -> tuple[RunRecords, list[str]]:
    """Run the job without faults.

    Returns:
        Its records, and a sentence for each incident that was wrongly confirmed.

    Raises:
        DrillError: the job does not run.
    """
    site = _site(settings, "undisturbed")
    async with DrillCluster(site, settings.seed, job=settings.job, steps=settings.steps) as cluster:
        await cluster.submit()
        await _wait_for_end(cluster, settings.log, "undisturbed")
        incidents = [incident.view() for incident in await cluster.incidents()]
    run = read_run(site.records(), site.world)
    wrong = [
        incident
        for incident in incidents
        if incident.response not in ("ignore", "watch")
        and incident.state not in ("refuted", "suspected")
    ]
    return run, [f"{incident.fault} was confirmed in the run without faults" for incident in wrong]


async def run_fault(
    settings: DrillSettings, name: str, repeat: int, baseline: RunRecords
) -> DrillResult:
    """Run one fault once; a drill that cannot continue is a failed result with the reason."""
    expected = expectation(name, settings.job.device)
    result = DrillResult(fault=name, description=expected.description)
    rng = random.Random(f"{settings.seed}/{name}/{repeat}")  # noqa: S311 - seeded so that a run can be repeated
    site = _site(settings, f"{name}-{repeat}" if repeat else name)
    events: list[SchedulerEvent] = []
    try:
        uses_relay = victim_node(site, rng) if expected.uses_relay else None
        async with DrillCluster(
            site, settings.seed, uses_relay, job=settings.job, steps=settings.steps
        ) as cluster:
            try:
                observations = await _play(cluster, expected, rng, settings)
            finally:
                events = cluster.events()
        return measure(
            result,
            expected,
            read_run(site.records(), site.world),
            baseline,
            observations,
            settings.strict,
        )
    except (DrillError, OSError) as error:
        result.failures.append(str(error))
        result.timeline = [(event.t - events[0].t, describe_event(event)) for event in events]
        return result


def _site(settings: DrillSettings, name: str) -> Site:
    nodes = NODES[: settings.world + 1]
    site = Site(
        settings.folder / name,
        settings.network,
        HUNG_AFTER_SECONDS,
        nodes,
        settings.world,
    )
    site.prepare()
    return site


async def _play(
    cluster: DrillCluster, expected: Expectation, rng: random.Random, settings: DrillSettings
) -> Observations:
    name = SHORT_NAMES.get(expected.fault.removesuffix("-all"), expected.fault)
    commits = CommitWatcher(cluster.site.snapshots() / JOB)
    watch = asyncio.create_task(commits.watch())
    try:
        with contextlib.ExitStack() as held:
            # However late the fault comes, enough steps follow it for the comparison.
            held.enter_context(holding(cluster.site.control(), cluster.steps - COMPARED_MIN))
            await cluster.submit()
            await wait_for_step(cluster, FAULT_STEP + rng.randrange(10))
            settings.log(f"{name}: {expected.description}")
            if expected.uses_relay:  # the job's steps must show that the node lives
                held.close()
            fault_t = await expected.inject(cluster, rng)
        notes = await resume_frozen_node(cluster, settings.log) if expected.wakes else []
        await _wait_for_end(cluster, settings.log, name)
        await _wait_for_incident(cluster, expected)
        return Observations(
            fault_t,
            cluster.events(),
            await cluster.incidents(),
            list(commits.seen.values()),
            notes,
        )
    finally:
        watch.cancel()


async def _wait_for_end(cluster: DrillCluster, log: Log, name: str) -> None:
    """Wait until every rank of the newest attempt has ended successfully."""
    deadline = time.monotonic() + STALL_SECONDS
    logged = 0.0
    newest = -1
    while True:
        attempt = cluster.attempt
        status = cluster.exit_status()
        if status == 0:
            return
        if status is not None:
            raise DrillError(f"the job ended with status {status}; see {cluster.site.folder}")
        if time.monotonic() > deadline:
            raise DrillError(
                f"the job made no new step for {STALL_SECONDS:g} s (attempt {attempt}); "
                f"see {cluster.site.folder}"
            )
        if time.monotonic() - logged > 5.0:
            logged = time.monotonic()
            if (step := newest_step(cluster.site.records(), cluster.site.world)) > newest:
                newest = step
                deadline = logged + STALL_SECONDS
            log(f"{name}: attempt {attempt}, step {max(step, 0)} of {cluster.steps}")
        await asyncio.sleep(0.05)


async def _wait_for_incident(cluster: DrillCluster, expected: Expectation) -> None:
    """Wait until the expected incident is confirmed, or `SETTLE_SECONDS` are over."""
    deadline = time.monotonic() + SETTLE_SECONDS
    while expected.incident is not None and time.monotonic() < deadline:
        incidents = await cluster.incidents()
        found = any(
            incident.view().fault == expected.incident and incident.state != "suspected"
            for incident in incidents
        )
        restarted = not expected.agent_restarts or any(
            event.what == "agent_started" for event in cluster.scheduler.events
        )
        if found and restarted:
            return
        await asyncio.sleep(0.2)


class CommitWatcher:
    """Records every MANIFEST when it appears, because ranks delete old snapshots.

    `seen`: path -> what the report shows of it.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.seen: dict[str, CommittedSnapshot] = {}

    async def watch(self) -> None:
        """Check every 20 ms until cancelled."""
        offset = time.time() - time.monotonic()
        while True:
            for path in self.folder.glob("step-*/MANIFEST.json"):
                if str(path) not in self.seen:
                    with contextlib.suppress(OSError, msgspec.MsgspecError):
                        manifest = msgspec.json.decode(path.read_bytes(), type=CommittedSnapshot)
                        self.seen[str(path)] = msgspec.structs.replace(
                            manifest, t=os.stat(path).st_mtime - offset
                        )
            await asyncio.sleep(0.02)
