"""The command `outrider simulate`, and its result as tables and as a picture."""

import json
import sys
from pathlib import Path
from typing import Any

import click
import msgspec
from rich.table import Table

from drills.simulate.mix import mix_names
from drills.simulate.options import Options, PauseKind
from drills.simulate.report import DetectorResults
from drills.simulate.runner import Simulation, play_again, prepare, run
from outrider.base.command_line.options import config_option
from outrider.base.command_line.terminal import Terminal, progress_bar
from outrider.base.errors import InputError, MissingExtraError
from outrider.config.loader import load_struct, read_toml
from outrider.config.policy import Policy, PolicySection
from outrider.config.site import read_config, site_policy

PICTURE_FORMATS = (".png", ".svg", ".pdf")


@click.command("simulate")
@click.option("--nodes", type=int, default=128, show_default=True, help="Size of the fleet.")
@click.option("--gpus-per-node", type=int, default=8, show_default=True, help="GPUs of each node.")
@click.option("--days", type=float, default=30.0, show_default=True, help="Simulated time.")
@click.option(
    "--mix",
    default="llama3_405b_2024",
    show_default=True,
    help="Mix of fault classes: a published mix (see --list-mixes), CLASS=WEIGHT,.., or none.",
)
@click.option(
    "--failures-per-1000-node-days",
    "rate",
    type=float,
    help="Rate of faults. Default: the rate published with the mix, else 3.79.",
)
@click.option(
    "--jitter",
    default="J",
    show_default=True,
    help="Jitter scenario to simulate: J, none, pause_scenario, pause_scenario_long, or the path "
    "of a scenario file.",
)
@click.option(
    "--pause",
    type=click.Choice(["agent", "node", "host"]),
    default="agent",
    show_default=True,
    help="Which component is frozen during the pauses of the jitter scenario.",
)
@click.option(
    "--restart-seconds",
    type=float,
    default=120.0,
    show_default=True,
    help="How long a restart takes.",
)
@click.option(
    "--policy",
    "policy_file",
    type=click.Path(path_type=Path),
    help="TOML file: the section [policy], or its keys alone.",
)
@click.option(
    "--seed", type=int, default=1, show_default=True, help="The same seed gives the same run."
)
@click.option("--witnesses", type=int, default=3, show_default=True, help="Number of witnesses.")
@click.option(
    "--step-seconds",
    type=float,
    default=5.0,
    show_default=True,
    help="Duration of a training step.",
)
@click.option(
    "--save-seconds",
    type=float,
    default=5.0,
    show_default=True,
    help="Seconds of training time that a periodic snapshot costs.",
)
@click.option(
    "--interval-seconds",
    type=float,
    help="Seconds between periodic snapshots. Default: the best interval for each detector.",
)
@click.option(
    "--replicated/--not-replicated",
    default=True,
    show_default=True,
    help="Whether a lost node's shard has a replica on another node.",
)
@click.option("--rack-size", type=int, default=8, show_default=True, help="Nodes of each rack.")
@click.option(
    "--lemon-share",
    type=float,
    default=0.01,
    show_default=True,
    help="Fraction of nodes that fail more often than the others.",
)
@click.option(
    "--lemon-factor",
    type=float,
    default=10.0,
    show_default=True,
    help="How many times as often the nodes of --lemon-share fail.",
)
@click.option(
    "--correlated-share",
    type=float,
    default=0.01,
    show_default=True,
    help="Fraction of faults that affect a whole rack.",
)
@click.option("--episode", type=int, help="Replay one episode and print its decisions.")
@click.option("--list-mixes", is_flag=True, help="Print the names of the mixes and exit.")
@click.option("--plot", type=click.Path(path_type=Path), help="Write a picture (.png, .svg, .pdf).")
@click.option(
    "--chaos",
    is_flag=True,
    help="Inject failures into Outrider's own components, and check invariants.",
)
@click.option(
    "--weeks",
    is_flag=True,
    help="With --chaos: simulate weeks of faults and routine operations on models of Slurm and "
    "Kubernetes.",
)
@click.option(
    "--runs",
    type=click.IntRange(1),
    default=100,
    show_default=True,
    help="With --chaos: number of runs, with consecutive seeds starting at --seed. A single run "
    "prints its timeline.",
)
@click.option(
    "--real",
    type=click.Choice(["sqlite", "etcd"]),
    help="With --chaos: run real processes with this ledger backend, in real time.",
)
@click.option(
    "--parallel",
    type=click.IntRange(1, 64),
    default=4,
    show_default=True,
    help="With --real: number of concurrent runs.",
)
@config_option
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def simulate(
    policy_file: Path | None,
    config: Path | None,
    episode: int | None,
    list_mixes: bool,
    plot: Path | None,
    as_json: bool,
    chaos: bool,
    weeks: bool,
    runs: int,
    real: str | None,
    parallel: int,
    **options: Any,
) -> int:
    """Simulate a fleet with faults and jitter, watched by the real detector, in virtual time.

    For each fault class, shows the seconds from the fault to the confirmed incident, and the
    precision and recall of the reported class and location. Also shows false restarts and pages per
    1000 node-days with their 95 % confidence bound, lost steps and ETTR, and the same metrics for
    other detectors on the same events. The policy comes from [detection] and [policy] in the
    configuration, or from --policy.

    With --chaos, witnesses, deliverers and the ledger of a small fixed site are killed, stopped,
    disconnected and deleted during faults. Exit status 1: an invariant did not hold.
    """
    _check_chaos_options(chaos)
    if chaos:
        from drills.chaos.series import run_series

        seeds = range(options["seed"], options["seed"] + runs)
        if weeks and real:
            raise InputError("--weeks are played in virtual time, so --real has no effect")
        return run_series(seeds, real, parallel, weeks=weeks, as_json=as_json)
    if list_mixes:
        click.echo("\n".join(mix_names()))
        return 0
    if plot is not None:
        check_picture_path(plot)
    simulation = prepare(_make_options(options), _read_policy(policy_file, config))
    if episode is not None:
        _print_episode(simulation, episode)
        return 0
    _run(simulation, quiet=as_json and not sys.stderr.isatty())
    if plot is not None:
        write_picture(simulation, plot)
    if as_json:
        click.echo(json.dumps(json_results(simulation)))
    else:
        print_tables(simulation)
    return 0


def _check_chaos_options(chaos: bool) -> None:
    """Refuse options that would have no effect."""
    context = click.get_current_context()
    for option in context.command.params:
        name = str(option.name)
        is_given = context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE
        of_chaos = name in ("chaos", "weeks", "runs", "real", "parallel")
        if is_given and of_chaos != chaos and name not in ("seed", "as_json"):
            raise InputError(
                f"{option.opts[0]} {'has no effect with' if chaos else 'needs'} --chaos"
            )


def json_results(simulation: Simulation) -> dict[str, object]:
    """Return the JSON output: metrics of Outrider and of the baselines, and the assumptions."""
    options = simulation.options
    timeline = simulation.timeline
    detectors = {name: totals.results() for name, totals in simulation.totals.items()}
    outrider = detectors.pop("outrider")
    return {
        "seed": options.seed,
        **msgspec.to_builtins(outrider),
        "baselines": msgspec.to_builtins(detectors),
        "failures": msgspec.to_builtins(simulation.totals["outrider"].failures),
        "node_days": options.node_days,
        "episodes": simulation.episodes,
        "events": len(timeline.events),
        "skipped_freezes": timeline.skipped,
        "lemons": timeline.lemons,
        "heartbeats": simulation.heartbeats,
        "simulated_seconds": simulation.simulated_seconds,
        "assumptions": assumptions(simulation),
    }


def assumptions(simulation: Simulation) -> list[str]:
    """Return what the metrics assume, one sentence each."""
    options = simulation.options
    jitter = simulation.jitter
    lemons = simulation.timeline.lemons
    shards = "exist" if options.replicated else "do not exist"
    rate = simulation.mix.rate if options.rate is None else options.rate
    often = (
        "each detector saves as often as is best for it"
        if options.interval is None
        else f"one each {options.interval:g} s"
    )
    return [
        f"mix {simulation.mix.name} at {rate:.3g} faults for 1000 node-days, "
        f"{options.correlated_share:.0%} of them a whole rack; "
        f"{lemons} lemon nodes fail {options.lemon_factor:g} times as often",
        f"jitter {jitter.name}: loss {jitter.loss:.2%}, bursts {jitter.burst:.2%} of "
        f"{jitter.burst_range[0]} to {jitter.burst_range[1]} s, "
        f"{jitter.freezes_per_node_year:g} freezes a node-year (lognormal, median "
        f"{jitter.freeze_median} s, sigma {jitter.freeze_sigma})",
        "a freeze stops the whole host and answers no probe; "
        "its law is assumed until a site has measured its own",
        f"one job on all nodes, steps of {options.step:g} s, restart {options.restart:g} s, "
        "spares suffice",
        f"a periodic snapshot costs {options.save:g} s; {often}; "
        f"copies of a lost node's shards {shards} elsewhere",
        "a job-stopping fault without a verdict is found by the training's own time-out of 600 s, "
        "or by its launcher",
        "baselines restart from the last periodic snapshot; "
        "what they do not see is found by the training's own time-out",
    ]


def _make_options(options: dict[str, Any]) -> Options:
    pause: PauseKind = options.pop("pause")
    return Options(
        restart=options.pop("restart_seconds"),
        step=options.pop("step_seconds"),
        save=options.pop("save_seconds"),
        interval=options.pop("interval_seconds"),
        rack=options.pop("rack_size"),
        pause_kind=pause,
        **options,
    )


def _read_policy(path: Path | None, site: Path | None) -> Policy:
    if path is None:
        config = read_config(site)
        return msgspec.structs.replace(site_policy(config), mode=config.get(PolicySection).mode)
    table, text = read_toml(path)
    # A file that holds only a policy may omit the section's name.
    where = ("policy",) if "policy" in table else ()
    table = table.get("policy", table)
    section = load_struct(table, PolicySection, str(path), text, where)
    section = msgspec.structs.replace(section, notify=section.notify is not False)
    return Policy(**msgspec.structs.asdict(section), written_keys=frozenset(table))


def _run(simulation: Simulation, *, quiet: bool) -> None:
    from rich.progress import (
        BarColumn,
        MofNCompleteColumn,
        TextColumn,
        TimeRemainingColumn,
    )

    columns = (TextColumn("events"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with progress_bar(*columns, disable=quiet) as bar:
        task = bar.add_task("events", total=len(simulation.timeline.events))
        run(simulation, lambda done: bar.update(task, completed=done))


def _print_episode(simulation: Simulation, number: int) -> None:
    """Print one episode as JSON lines: its events, the injected faults, and every decision."""
    events, record = play_again(simulation, number)
    for event in events:
        line: dict[str, object] = {
            "event": event.kind,
            "what": event.fault,
            "t": event.t,
            "node": event.node,
            "seconds": event.seconds,
        }
        click.echo(json.dumps(line))
    for fault in record.faults:
        location = {key: str(value) for key, value in fault.location.items()}
        click.echo(json.dumps({"truth": fault.fault, "t": fault.t, "place": location}))
    for change in record.changes:
        line = {
            "t": round(change.t, 6),
            "event": change.event,
            "incident": change.incident,
            "fault": change.fault,
            "subject": change.subject.names(),
            "response": change.response,
            "votes": change.votes,
            "explanation": change.explanation,
        }
        click.echo(json.dumps(line))
    for action in record.actions:
        line = {
            "t": round(action.t, 6),
            "action": action.action,
            "target": msgspec.to_builtins(action.target),
            "refused": action.refused,
            "reason": action.reason,
        }
        click.echo(json.dumps(line))


def print_tables(simulation: Simulation) -> None:
    """Print fault classes, detectors, failures and assumptions."""
    console = Terminal()
    metrics_of = {name: totals.results() for name, totals in simulation.totals.items()}
    console.print(_class_table(simulation.options, metrics_of["outrider"]))
    console.print(_detector_table(metrics_of))
    failures = simulation.totals["outrider"].failures
    for failure in failures[:10]:
        console.print(
            f"[yellow]episode {failure.episode}[/] {failure.what}: {failure.text}",
            soft_wrap=True,
            highlight=False,
        )
    if len(failures) > 10:
        console.print(
            f".. {len(failures) - 10} more with --json; "
            f"play one again with --seed {simulation.options.seed} --episode N"
        )
    for line in assumptions(simulation):
        console.print(f"[dim]assumed[/] {line}", soft_wrap=True, highlight=False)


def _table(title: str, columns: tuple[str, ...]) -> Table:
    """Return an empty table; the first column holds names, the others numbers."""
    table = Table(title=title, title_justify="left")
    for index, column in enumerate(columns):
        table.add_column(column, justify="right" if index else "left", no_wrap=not index)
    return table


def _class_table(options: Options, outrider: DetectorResults) -> Table:
    title = (
        f"{options.nodes:,} nodes x {options.gpus_per_node} GPUs, {options.days:g} days, "
        f"seed {options.seed}: seconds from fault to incident, precision and recall"
    )
    location_columns = ("place prec.", "place recall")
    times = ("p50", "p95", "p99", "max")
    table = _table(title, ("class", "n", *times, "precision", "recall", *location_columns))
    for fault, metrics in outrider.classes.items():
        seconds = [_number(getattr(metrics, f"{name}_s"), 2) for name in times]
        shares = [
            _number(getattr(metrics, key), 3)
            for key in ("precision", "recall", "local_precision", "local_recall")
        ]
        table.add_row(fault, str(metrics.n), *seconds, *shares)
    return table


def _detector_table(detectors: dict[str, DetectorResults]) -> Table:
    table = _table(
        "Detectors on the same events; false restarts and pages per 1000 node-days (95 % bound)",
        ("detector", "false restarts", "false pages", "lost steps", "save interval", "ETTR"),
    )
    for name, metrics in detectors.items():
        rates = []
        for key in ("false_restarts", "false_pages"):
            rate = getattr(metrics, f"{key}_per_1000_node_days")
            upper = getattr(metrics, f"{key}_per_1000_node_days_upper_95")
            rates.append(f"{rate:.4g} (< {upper:.2g})")
        lost = f"{metrics.lost_steps:,}"
        table.add_row(name, *rates, lost, f"{metrics.interval_s:.0f} s", f"{metrics.ettr:.4f}")
    return table


def _number(value: float | None, digits: int) -> str:
    return "-" if value is None else f"{value:.{digits}f}"


def check_picture_path(path: Path) -> None:
    """Check before the long run that a picture can be written there.

    Raises:
        InputError: the ending is not one of `PICTURE_FORMATS`, or there is no such folder.
    """
    if path.suffix.lower() not in PICTURE_FORMATS:
        raise InputError(
            f"must end in one of {', '.join(PICTURE_FORMATS)} (is {path.name!r})", key="--plot"
        )
    if not path.parent.is_dir():
        raise InputError(f"there is no folder {str(path.parent)!r}", key="--plot")


def write_picture(simulation: Simulation, path: Path) -> None:
    """Write detection times per class and the detectors side by side.

    Raises:
        MissingExtraError: matplotlib is not installed.
        InputError: the file cannot be written.
    """
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise MissingExtraError("--plot", "drills", "matplotlib") from None
    figure = Figure(figsize=(13, 5), layout="constrained")
    left, right = figure.subplots(1, 2, width_ratios=(3, 2))
    _plot_times(left, simulation)
    _plot_detectors(right, simulation)
    options = simulation.options
    figure.suptitle(
        f"{options.nodes:,} nodes, {options.days:g} days, mix {simulation.mix.name}, "
        f"jitter {simulation.jitter.name}, seed {options.seed}"
    )
    try:
        figure.savefig(path, dpi=150)
    except OSError as error:
        raise InputError(f"cannot be written: {error.strerror}", file=str(path)) from None


def _plot_times(axes: Any, simulation: Simulation) -> None:
    found = {
        name: totals
        for name, totals in sorted(simulation.totals["outrider"].classes.items())
        if totals.seconds
    }
    for name, totals in found.items():
        times = sorted(totals.seconds)
        shares = [(index + 1) / totals.n for index in range(len(times))]
        label = f"{name} ({totals.n})"
        axes.step([times[0], *times], [0, *shares], where="post", label=label)
    axes.set(
        xscale="log",
        xlabel="seconds from fault to incident",
        ylabel="share found",
        ylim=(0, 1.02),
        title="Detection",
    )
    if found:
        axes.legend(fontsize="x-small", ncols=2)


def _plot_detectors(axes: Any, simulation: Simulation) -> None:
    names = list(simulation.totals)
    ettr = [simulation.totals[name].job_time.total()[0] for name in names]
    labels = []
    for name, value in zip(names, ettr, strict=True):
        rate = simulation.totals[name].false_restarts / simulation.options.node_days * 1_000
        labels.append(f"{value:.4f}; {rate:.3g} false restarts / 1000 node-days")
    bars = axes.barh(names, ettr, color=["tab:green"] + ["tab:grey"] * (len(names) - 1))
    axes.bar_label(
        bars, labels=labels, padding=-4, fontsize="x-small", label_type="center", color="white"
    )
    axes.set(
        xlim=(max(0.0, min(ettr) - 0.05), 1), xlabel="ETTR", title="Detectors on the same events"
    )
    axes.invert_yaxis()
