"""The command `outrider plan`: the plan as a table, as JSON or as a picture."""

import json
import math
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click
import msgspec
from rich.table import Table

from outrider.base.command_line.options import config_option
from outrider.base.command_line.terminal import Terminal
from outrider.base.errors import InputError, MissingExtraError
from outrider.base.units import duration_text, size_text
from outrider.cli.plan.calculation import RATES, FleetEstimates, FleetPlan, estimates, make_plan
from outrider.cli.plan.history import plan_from_history, read_history
from outrider.config.plan import PlanSection
from outrider.config.site import read_config
from outrider.model import reliability as law

#: Days for which survival is shown, beside the one of the options.
SURVIVAL_DAYS = (1 / 24, 1.0, 7.0, 30.0)
PICTURE_FORMATS = (".png", ".svg", ".pdf")


@click.command("plan")
@click.option("--gpus", type=float, help="GPUs of the job.")
@click.option("--gpus-per-node", type=float, help="Number of GPUs in a node. Default: 8.")
@click.option(
    "--afr",
    type=float,
    help="Failure rate, as the fraction of GPUs that fail in a year (0.01 = 1 %).",
)
@click.option(
    "--failures-per-1000-node-days",
    type=float,
    help="Failure rate, as failures that stop a job per 1000 node-days.",
)
@click.option(
    "--mtbf-hours",
    type=float,
    help="Failure rate, as the mean number of hours between two failures of the whole job.",
)
@click.option(
    "--observed-failures",
    type=float,
    help="Failure rate, as the number of failures counted in --observed-days.",
)
@click.option(
    "--observed-days", type=float, help="Days in which the --observed-failures were counted."
)
@click.option(
    "--save-seconds",
    type=float,
    help="Seconds for which a save blocks training. Default: computed from size and bandwidth, "
    "or 60.",
)
@click.option(
    "--interval-seconds",
    type=float,
    help="Seconds of training between two saves. Default: the optimum from Young's formula.",
)
@click.option(
    "--restart-seconds",
    type=float,
    help="Seconds from the decision to restart until the first new step. Default: 300.",
)
@click.option(
    "--detect-seconds",
    type=float,
    help="Seconds from the failure to the decision to restart. Default: 0.",
)
@click.option(
    "--days",
    type=float,
    help="Period in days for which to compute the probability of no failure. Default: 7.",
)
@click.option(
    "--repair-hours",
    type=float,
    help="Hours until a failed node is back in service. Default: nodes are out of service for "
    "0.12 % of the time.",
)
@click.option(
    "--spare-target",
    type=float,
    help="Required probability that there are enough spares. Default: 0.99.",
)
@click.option("--parameters", type=float, help="Number of parameters of the model, such as 405e9.")
@click.option(
    "--bytes-per-parameter",
    type=float,
    help="Bytes of state for each parameter. Default: 12, for Adam in float32.",
)
@click.option(
    "--bandwidth-gbytes",
    type=float,
    help="Storage bandwidth for the whole job, gigabytes per second.",
)
@click.option(
    "--step-seconds",
    type=float,
    help="Duration of a training step. If given, also shows the ETTR with a snapshot at each "
    "failure and, with --parameters, the cost of in-memory copies.",
)
@click.option(
    "--history",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Derive failure rate, repair time and spares from the site's history: the output of "
    "`outrider report --json`, or a CSV file.",
)
@click.option(
    "--history-nodes", type=float, help="Number of nodes in the fleet, if --history is a CSV file."
)
@click.option("--plot", type=click.Path(path_type=Path), help="Write a picture (.png, .svg, .pdf).")
@config_option
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def plan(
    plot: Path | None,
    config: Path | None,
    as_json: bool,
    history: Path | None = None,
    history_nodes: float | None = None,
    **options: Any,
) -> int:
    """Compute MTBF, snapshot interval, overhead, availability, ETTR and spares for a fleet.

    The section [plan] of the configuration gives the defaults.

    In the JSON output, times are in seconds and fractions are between 0 and 1. `mtbf_s` is the MTBF
    of the whole job. `interval_s` is the given interval, or else the interval from Young's formula,
    which minimizes `overhead` = `save_overhead` + `lost_overhead`. `availability` = MTBF / (MTBF +
    restart + detection); `ettr` is Meta's E[ETTR] and includes restart and detection too.
    """
    section = _section(config, options)
    if history is None:
        fleet_plan = make_plan(section)
        result = estimates(fleet_plan)
    else:
        if given := [name for name in (*RATES, "repair_hours") if options.get(name) is not None]:
            raise InputError(
                f"gives that figure: leave out --{given[0].replace('_', '-')}", key="--history"
            )
        fleet_plan, result = plan_from_history(section, read_history(history, history_nodes))
    if plot is not None:
        write_picture(fleet_plan, plot)
    if as_json:
        click.echo(json.dumps(asdict(result)))
    else:
        print_tables(fleet_plan, result)
    return 0


def _section(config: Path | None, options: dict[str, object]) -> PlanSection:
    section = PlanSection()
    if config is not None:
        section = read_config(config).get(PlanSection)
    given = {name: value for name, value in options.items() if value is not None}
    rates = {
        "afr",
        "failures_per_1000_node_days",
        "mtbf_hours",
        "observed_failures",
        "observed_days",
    }
    if rates & given.keys():  # a rate on the command line replaces the configured one
        section = msgspec.structs.replace(section, **dict.fromkeys(rates))
    return msgspec.structs.replace(section, **given)


def print_tables(plan: FleetPlan, result: FleetEstimates) -> None:
    """Print the results and every warning."""
    console = Terminal()
    table = Table(title=_title(plan), show_header=False, title_justify="left", min_width=72)
    sections = (
        _failure_rows(plan, result),
        _saving_rows(result),
        _time_rows(plan, result),
        _node_rows(result),
        _copy_rows(result),
    )
    for rows in sections:
        for name, value in rows:
            table.add_row(name, value)
        table.add_section()
    console.print(table)
    for line in result.warnings:
        console.print(f"[yellow]note[/] {line}", soft_wrap=True, highlight=False)


def duration(seconds: float) -> str:
    """Return a duration with the precision of a plan."""
    return duration_text(seconds, decimals=2)


def percent(share: float) -> str:
    """Return a share as per cent."""
    return f"{share * 100:.2f} %"


def _title(plan: FleetPlan) -> str:
    if plan.section.gpus is None or plan.nodes is None:
        return f"A job that fails every {duration(plan.mttf)}"
    nodes = "1 node" if plan.nodes <= 1 else f"{math.ceil(plan.nodes):,} nodes"
    return f"{plan.section.gpus:,.0f} GPUs in {nodes}"


def _failure_rows(plan: FleetPlan, result: FleetEstimates) -> list[tuple[str, str]]:
    rows = [
        ("Mean time between failures", duration(result.mtbf_s)),
        ("Failures a day", f"{result.failures_per_day:.3f}"),
    ]
    if (rate := result.failures_per_1000_node_days) is not None:
        rows.append(("Failures per 1000 node-days", f"{rate:.3f}"))
    days = sorted({*SURVIVAL_DAYS, plan.section.days})
    rows += [
        (
            f"No failure within {duration(day * law.DAY_SECONDS)}",
            f"{law.survival(plan.mttf, day * law.DAY_SECONDS):.3g}",
        )
        for day in days
    ]
    return rows


def _saving_rows(result: FleetEstimates) -> list[tuple[str, str]]:
    return [
        ("One save takes", duration(result.save_s)),
        (
            "Best interval: Young / Daly / exact",
            " / ".join(
                duration(seconds)
                for seconds in (
                    result.interval_young_s,
                    result.interval_daly_s,
                    result.interval_exact_s,
                )
            ),
        ),
        ("Interval used here", duration(result.interval_s)),
        (
            "Overhead = saving + lost work",
            f"{percent(result.overhead)} = {percent(result.save_overhead)} + "
            f"{percent(result.lost_overhead)}",
        ),
    ]


def _time_rows(plan: FleetPlan, result: FleetEstimates) -> list[tuple[str, str]]:
    rows = [
        ("Detection + restart", duration(plan.overhead)),
        ("Availability, MTBF / (MTBF + recovery)", percent(result.availability)),
        ("ETTR (Meta's estimate)", percent(result.ettr)),
        ("ETTR (exponential failures, exact)", percent(result.ettr_exact)),
    ]
    if (ettr := result.ettr_emergency_snapshot) is not None:
        rows.append(("ETTR with a snapshot at each failure", percent(ettr)))
    worth = f"+{result.ettr_ten_seconds_sooner * 100:.3g} % ETTR"
    if (hours := result.gpu_hours_per_day_ten_seconds) is not None:
        worth += f", {hours:,.1f} GPU-hours a day"
    return [*rows, ("Gain of detecting 10 s sooner", worth)]


def _node_rows(result: FleetEstimates) -> list[tuple[str, str]]:
    rows = []
    if result.node_down_share is not None:
        spares = "no number helps" if result.spares is None else str(result.spares)
        rows += [
            ("A node is out", f"{percent(result.node_down_share)} of the time"),
            ("Spare nodes for the target", spares),
            ("Warm standbys, P99", str(result.standby_p99)),
        ]
    if (count := result.checkpoint_bytes) is not None:
        rows.append(("State to save", size_text(count)))
        if (share := result.checkpoint_bytes_per_node) is not None:
            rows.append(("State for each node", size_text(share)))
        if (rate := result.bandwidth_bytes_per_s) is not None:
            rows.append(("Bandwidth while saving", f"{size_text(rate)}/s"))
    return rows


def _copy_rows(result: FleetEstimates) -> list[tuple[str, str]]:
    if (copies := result.copies) is None:
        return []

    def steps(count: int) -> str:
        return "1 step" if count == 1 else f"{count:,} steps"

    rows = [
        ("Sharded state: copied in memory every", steps(copies.copied_every)),
        ("Overhead of these copies, at assumed speeds", percent(copies.overhead)),
        ("Host memory of each node", size_text(copies.host_bytes_per_node)),
        ("Host memory in a restart, to be reserved", size_text(copies.restart_host_bytes_per_node)),
        ("A killed rank costs up to", steps(copies.killed_rank_steps)),
        ("Restart in place, without the script's setup", f"{copies.restart_in_place_s:,.0f} s"),
    ]
    if copies.sent_every is None or copies.lost_node_steps is None:
        return [*rows, ("A lost node costs", "all since the last periodic snapshot")]
    return [
        *rows,
        ("Sent to a partner node every", steps(copies.sent_every)),
        ("Traffic from each node", f"{size_text(copies.network_bytes_per_s_per_node)}/s"),
        ("A lost node costs up to", steps(copies.lost_node_steps)),
        ("Restart on a spare", f"{copies.restart_on_spare_s:,.0f} s"),
    ]


def write_picture(plan: FleetPlan, path: Path) -> None:
    """Write a picture of the survival over time and of the cost of each interval.

    Raises:
        MissingExtraError: matplotlib is not installed.
        InputError: the ending is not one of `PICTURE_FORMATS`, or the file cannot be written.
    """
    if path.suffix.lower() not in PICTURE_FORMATS:
        raise InputError(
            f"must end in one of {', '.join(PICTURE_FORMATS)} (is {path.name!r})", key="--plot"
        )
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise MissingExtraError("--plot", "drills", "matplotlib") from None
    figure = Figure(figsize=(11, 4.2), layout="constrained")
    left, right = figure.subplots(1, 2)
    _plot_survival(left, plan)
    _plot_intervals(right, plan)
    try:
        figure.savefig(path, dpi=150)
    except OSError as error:
        raise InputError(f"cannot be written: {error.strerror}", file=str(path)) from None


def _plot_survival(axes: Any, plan: FleetPlan) -> None:
    mttf_days = plan.mttf / law.DAY_SECONDS
    horizon = 4 * mttf_days  # survival is 1.8 % there
    days = [horizon * i / 200 for i in range(201)]
    survival = [law.survival(plan.mttf, day * law.DAY_SECONDS) for day in days]
    axes.plot(days, survival, color="tab:blue")
    axes.axvline(mttf_days, color="grey", linestyle=":", label="MTBF")
    axes.set(
        xlabel="days",
        ylabel="probability of no failure",
        ylim=(0, 1.02),
        xlim=(0, horizon),
        title="Survival",
    )
    axes.legend()


def _plot_intervals(axes: Any, plan: FleetPlan) -> None:
    young = law.young_interval(plan.save, plan.mttf) or plan.mttf / 10
    lowest = min(young, plan.interval or young) / 10
    highest = max(young, plan.interval) * 10
    intervals = [lowest * (highest / lowest) ** (i / 200) for i in range(201)]
    shares = {
        "saving": [law.ratio_of(plan.save, t) for t in intervals],
        "lost work": [law.lost_share(t, plan.mttf) for t in intervals],
        "ETTR": [law.expected_ettr(t, plan.save, plan.mttf, plan.overhead) for t in intervals],
    }
    minutes = [t / 60 for t in intervals]
    for name, values in shares.items():
        axes.plot(minutes, values, label=name, linewidth=2.4 if name == "ETTR" else 1.4)
    axes.axvline(plan.interval / 60, color="grey", linestyle=":", label="interval used")
    axes.set(
        xscale="log",
        ylim=(0, 1.02),
        xlabel="minutes between saves",
        ylabel="share of the time",
        title="Interval",
    )
    axes.legend()
