"""`outrider simulate --chaos`: a series of chaos runs, and its report."""

import asyncio
import logging
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import click
import msgspec

from detectors.witness.logs import set_up_logs
from drills.chaos.invariants import Violation
from drills.chaos.plan import WITNESSES, make_plan
from drills.chaos.real_site import RealSite
from drills.chaos.run import ChaosResult, play
from drills.chaos.site import write_config
from drills.chaos.virtual_site import play_virtual
from drills.harness.processes import cancel_on_interrupt
from drills.harness.settings import free_members
from drills.harness.site_secrets import remove_secrets
from outrider.config.site import read_config
from outrider.errors import InputError
from outrider.shell_commands import outrider_command

PROGRESS_SECONDS: Final = 10.0
#: Violations that are printed of one run; later ones mostly follow from them.
SHOWN_MAX: Final = 3


@dataclass(slots=True)
class ChaosTotals:
    """The sums of a series. `failed`: seed -> what did not hold."""

    runs: int = 0
    seconds: float = 0.0
    restarts: int = 0
    webhooks: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    failures: Counter[str] = field(default_factory=Counter)
    outages: Counter[str] = field(default_factory=Counter)
    failed: dict[int, list[Violation]] = field(default_factory=dict)

    def add(self, result: ChaosResult) -> None:
        """Count a run."""
        self.runs += 1
        self.seconds += result.seconds
        self.restarts += result.restarts
        self.webhooks += result.webhooks
        self.faults.update(fault.kind.value for fault in result.plan.faults)
        self.failures.update(failure.kind.value for failure in result.plan.failures)
        if result.plan.outage is not None:
            self.outages[result.plan.outage.obstacle.value] += 1
        if result.violations:
            self.failed[result.plan.seed] = result.violations


def run_series(seeds: range, real: str | None, parallel: int, *, as_json: bool) -> int:
    """Play one run for each seed and print the report. Return 1 if an invariant did not hold.

    Args:
        real: the ledger of runs with real processes, `sqlite` or `etcd`; None: virtual time.
        parallel: runs with real processes at a time.
    """
    if real == "etcd" and shutil.which("etcd") is None:
        raise InputError("--real etcd needs the program etcd")
    totals = ChaosTotals()
    shown_t = time.monotonic()

    def on_result(result: ChaosResult) -> None:
        nonlocal shown_t
        totals.add(result)
        if len(seeds) == 1:
            click.echo("\n".join(result.timeline), err=as_json)
        for violation in result.violations[:SHOWN_MAX]:
            click.echo(
                f"seed {result.plan.seed} violates '{violation.invariant}': {violation.text}",
                err=as_json,
            )
        if time.monotonic() - shown_t >= PROGRESS_SECONDS:
            shown_t = time.monotonic()
            click.echo(f"{totals.runs} of {len(seeds)} runs, {len(totals.failed)} failed", err=True)

    if real is None:
        with tempfile.TemporaryDirectory(prefix="outrider-chaos-") as folder:
            config = read_config(write_config(Path(folder), free_members(len(WITNESSES))))
            for seed in seeds:
                on_result(play_virtual(make_plan(seed), config))
    else:
        set_up_logs(logging.ERROR)
        try:
            asyncio.run(_play_real(seeds, real, parallel, on_result))
        except asyncio.CancelledError:
            raise KeyboardInterrupt from None
    click.echo(msgspec.json.encode(totals).decode() if as_json else _report(totals, real))
    return int(bool(totals.failed))


async def _play_real(
    seeds: range, ledger: str, parallel: int, on_result: Callable[[ChaosResult], None]
) -> None:
    cancel_on_interrupt()
    waiting = iter(seeds)

    async def work() -> None:
        for seed in waiting:
            folder = Path(tempfile.mkdtemp(prefix=f"outrider-chaos-{ledger}-{seed}-"))
            try:
                result = await play(make_plan(seed), RealSite(folder, seed, etcd=ledger == "etcd"))
            finally:
                remove_secrets(folder)
            on_result(result)
            if result.violations:
                (folder / "timeline").write_text("\n".join(result.timeline) + "\n")
                click.echo(f"seed {seed}: timeline, logs and ledger are in {folder}", err=True)
            else:
                shutil.rmtree(folder)

    await asyncio.gather(*(work() for _ in range(parallel)))


def _report(totals: ChaosTotals, real: str | None) -> str:
    how = f"with real processes on {real}" if real else "in virtual time"
    rows = [
        (f"runs {how}", totals.runs),
        ("seconds played", round(totals.seconds)),
        ("faults of the cluster", totals.faults.total()),
        *((f"  {kind}", count) for kind, count in totals.faults.most_common()),
        ("failures of Outrider", totals.failures.total()),
        *((f"  {kind}", count) for kind, count in totals.failures.most_common()),
        ("jobs left down", totals.outages.total()),
        *((f"  {kind}", count) for kind, count in totals.outages.most_common()),
        ("webhooks received", totals.webhooks),
        ("jobs restarted", totals.restarts),
        ("runs with a violation", len(totals.failed)),
    ]
    lines = [f"{name:<36}{count:>9,}" for name, count in rows]
    if totals.failed and totals.runs > 1:
        options = ({"real": real} if real else {}) | {"runs": 1, "seed": min(totals.failed)}
        lines.append(f"replay: {outrider_command('simulate --chaos', **options)}")
    return "\n".join(lines)
