"""The dashboard "Job": progress, loss, lost time, stragglers."""

from typing import Final

from dashboards.grafana.boards.shared import NODE, open_incidents
from dashboards.grafana.layout import cluster, job, store
from dashboards.grafana.panels import (
    AMBER,
    GREEN,
    RED,
    SITE,
    ZERO_EXPECTED,
    Board,
    Chart,
    Number,
    TableColumn,
    table_panel,
)

#: Grafana escapes a variable for a pattern only if it can have several values.
_JOB: Final = f'{SITE},job="$job"'
_STEP: Final = f"job:outrider_job_step:min{{{_JOB}}}"
_SNAPSHOT: Final = f"job:outrider_job_snapshot_step:max{{{_JOB}}}"
_RANKS: Final = f"sum(job:outrider_job_ranks:sum{{{_JOB}}})"
#: Rank time outside of training, in the dashboard's time range.
_PHASES: Final = "job:outrider_job_ranks:sum"
_LOST: Final = (
    f'sum by (phase) (sum_over_time({_PHASES}{{{_JOB},phase!="train"}}[$__range:$__interval]))'
    " * $__interval_ms / 1000 > 0"
)
_TIMEOUTS: Final = f"outrider_training_collective_timeouts_total{{{_JOB}}}"
_COMPUTE: Final = f'{_JOB},part="compute"'
#: Width and content of the numbers in the first row.
_NUMBERS: Final = (
    (4, Number("Step", "Last step that all ranks finished.", f"min({_STEP})")),
    (
        4,
        Number(
            "Steps per minute",
            "Zero while the job makes no progress.",
            f"clamp_min(max(delta({_STEP}[5m])), 0) / 5",
            ((None, RED), (0.01, GREEN)),
            decimals=1,
        ),
    ),
    (
        3,
        Number(
            "Attempt",
            "How often the job was started.",
            f"max(job:outrider_job_attempt:max{{{_JOB}}})",
        ),
    ),
    (3, Number("Ranks", "Live ranks.", _RANKS)),
    (
        4,
        Number(
            "Goodput (ETTR)",
            "Share of the job's GPU time since its start that was spent on new training steps, as "
            "in `outrider status` and the console. It does not depend on the dashboard's time "
            "range.",
            f"min(outrider_training_goodput_ratio{{{_JOB}}})",
            ((None, RED), (0.8, AMBER), (0.95, GREEN)),
            "percentunit",
            1,
            graph=False,
        ),
    ),
    (
        3,
        Number(
            "Since snapshot",
            "Steps that a restart from the newest snapshot would repeat. An emergency snapshot at "
            "the "
            "fault reduces it to one at most.",
            f"clamp_min(min({_STEP}) - max({_SNAPSHOT}), 0)",
        ),
    ),
    (
        3,
        Number(
            "Open incidents",
            "Incidents of this job, its nodes, their GPUs and switches.",
            f"count(max without (instance, witness) (outrider_job_incident_open{{{_JOB}}})) or "
            "vector(0)",
            ZERO_EXPECTED,
        ),
    ),
)
_TRAINING: Final = (
    Chart(
        "Loss",
        "Mean over the ranks that report it, and the reference run if the job names one.",
        {
            "{{job}}": f"job:outrider_job_loss:avg{{{_JOB}}}",
            "reference run": f"job:outrider_job_reference_loss:avg{{{_JOB}}}",
        },
        minimum=None,
    ),
    Chart(
        "Steps",
        "The job's current step. At a restart, it drops to the step of the snapshot.",
        {"step": _STEP, "newest snapshot": _SNAPSHOT},
        minimum=None,
    ),
    Chart(
        "Tokens per second",
        "Total throughput of all ranks over the last steps.",
        {"{{job}}": f"job:outrider_job_tokens_per_second:sum{{{_JOB}}}"},
    ),
)
_OPTIMIZER: Final = (
    Chart(
        "Gradient norm",
        "Median and maximum of the nodes. They differ if a node computes different results.",
        {
            "median": f"job:outrider_job_gradient_norm:p50{{{_JOB}}}",
            "largest": f"job:outrider_job_gradient_norm:max{{{_JOB}}}",
        },
    ),
    Chart(
        "Learning rate",
        "As the trainer reports it.",
        {"learning rate": f"job:outrider_job_learning_rate:max{{{_JOB}}}"},
    ),
)
_FINDINGS: Final = (
    Chart(
        "Updates without a change",
        "Optimizer updates since any parameter was last observed to change. At eight, operators "
        "are paged because the model is not learning.",
        {"updates": f"job:outrider_job_unchanged_updates:min{{{_JOB}}}"},
    ),
    Chart(
        "Findings about the training",
        "Open incidents about the loss and the step time. Those with the response `watch` page "
        "nobody: a flat trend without other evidence, a loss that is recovering from a spike, or "
        "unbalanced pipeline stages.",
        {
            "{{fault}} {{response}}": "max by (fault, response) (outrider_job_incident_open"
            f'{{{_JOB},fault=~"job.(loss_.*|straggler|dataloader_stall)"}})'
        },
        stacked=True,
    ),
)
_STALLS: Final = (
    Chart(
        "NCCL time-outs",
        "Time-outs that the job's ranks have reported so far, by node. Most come from ranks that "
        "were waiting for another rank.",
        {"{{node}}": f"topk(15, max by (node) ({_TIMEOUTS}))"},
    ),
    Chart(
        "Loader stalls",
        "Confirmed stalls of the job's data loader so far.",
        {"stalls": f"max(outrider_training_loader_stalls{{{_JOB}}})"},
    ),
)
_TIME: Final = (
    Chart(
        "Step time",
        "Slowest rank, by part: data (waiting for the loader), compute, wait (for other ranks).",
        {"{{part}}": f"max by (part) (job:outrider_job_step_seconds:max{{{_JOB}}})"},
        "s",
    ),
    Chart(
        "Ranks by phase",
        "Ranks in each phase. Time in phases other than `train` is lost.",
        {"{{phase}}": f"sum by (phase) (job:outrider_job_ranks:sum{{{_JOB}}})"},
        stacked=True,
    ),
)
_SPREAD: Final = Chart(
    "Compute time spread",
    "Compute time of a step: median and slowest node.",
    {
        "median": f"max(job:outrider_job_step_seconds:p50{{{_COMPUTE}}})",
        "slowest": f"max(job:outrider_job_step_seconds:max{{{_COMPUTE}}})",
    },
    "s",
)
_ENDS: Final = Chart(
    "Rank exits",
    "Ranks that exited within five minutes: with status 0, with another one, or unknown.",
    {"{{outcome}}": f"sum by (outcome) (job:outrider_job_exits:increase5m{{{_JOB}}})"},
    points=True,
)


def board() -> Board:
    dashboard = Board(
        uid="outrider-job",
        title="Outrider / Job",
        description=(
            "Steps, loss, step time by part, stragglers, ranks by node, goodput, lost time by "
            "phase."
        ),
        variables=(store(), cluster(), job(several=False)),
        own_incidents=f"outrider_job_incident_open{{{_JOB}}}",
    )
    dashboard.row("Now")
    for width, number in _NUMBERS:
        dashboard.numbers(width, number)
    dashboard.row("Training")
    dashboard.charts(8, 8, *_TRAINING)
    dashboard.charts(12, 8, *_OPTIMIZER)
    dashboard.charts(12, 6, *_FINDINGS)
    dashboard.charts(12, 6, *_STALLS)
    dashboard.add(
        open_incidents("Incidents of this job", ',job="$job"', "outrider_job_incident_open"), 24, 6
    )
    dashboard.row("Where the time goes")
    _outage(dashboard)
    dashboard.charts(8, 8, *_TIME)
    about = "Time that ranks spent outside of training. `outrider report` breaks it down by fault."
    columns = (TableColumn("phase", "phase"), TableColumn("Value #A", "rank time", "s"))
    dashboard.add(table_panel("Lost time by phase", about, (_LOST,), columns), 8, 8)
    _ranks(dashboard)
    return dashboard


def _outage(dashboard: Board) -> None:
    about = "The job's newest outage with an incident, as in the console and `outrider report`."
    queries = tuple(
        f"max by (fault, node, restarted_by) (outrider_training_outage_{name}{{{_JOB}}}){scale}"
        for name, scale in (("seconds", ""), ("gpu_seconds", " / 3600"))
    )
    columns = (
        TableColumn("fault", "cause"),
        NODE,
        TableColumn("Value #A", "without steps", "s"),
        TableColumn("Value #B", "GPU-hours lost"),
        TableColumn("restarted_by", "restarted by"),
    )
    dashboard.add(table_panel("Newest outage", about, queries, columns), 24, 4)


def _ranks(dashboard: Board) -> None:
    dashboard.row("Ranks and stragglers")
    slow = f"max by (node) (outrider_job_step_seconds{{{_COMPUTE}}})"
    middle = f"scalar(max(job:outrider_job_step_seconds:p50{{{_COMPUTE}}}))"
    about = (
        "Nodes with the longest compute time, relative to the job's median. All ranks wait for the "
        "slowest, so their step times are equal. The stages of a pipeline differ by design."
    )
    slower = TableColumn(
        "Value #A", "times the median", steps=((None, GREEN), (1.1, AMBER), (1.3, RED))
    )
    queries = (f"topk(15, {slow} / {middle})", f"topk(15, {slow})")
    dashboard.add(
        table_panel(
            "Stragglers", about, queries, (NODE, slower, TableColumn("Value #B", "compute", "s"))
        ),
        8,
        9,
    )
    ranks = f"sum by (node, phase) (outrider_job_ranks{{{_JOB}}})"
    about = "Ranks of the job on each node, by phase."
    dashboard.add(
        table_panel(
            "Ranks by node",
            about,
            (ranks,),
            (NODE, TableColumn("phase", "phase"), TableColumn("Value #A", "ranks")),
        ),
        8,
        9,
    )
    dashboard.charts(8, 9, _SPREAD)
    dashboard.charts(24, 6, _ENDS)
