"""The dashboard "Snapshots": age, failures and duration, by job."""

from typing import Final

from dashboards.grafana.boards.shared import JOB
from dashboards.grafana.layout import cluster, job, store
from dashboards.grafana.panels import (
    AMBER,
    BLUE,
    GREEN,
    RED,
    SITE,
    ZERO_EXPECTED,
    Board,
    Chart,
    Number,
    Steps,
    TableColumn,
    table_panel,
)

_JOB: Final = f'{SITE},job=~"$job"'
_HOUR: Final = f"job:outrider_job_snapshots:increase1h{{{_JOB}"
_STEP: Final = f"job:outrider_job_step:min{{{_JOB}}}"
_NEWEST: Final = f"job:outrider_job_snapshot_step:max{{{_JOB}}}"
#: A snapshot may be reported shortly before the step that it contains.
_SINCE: Final = f"clamp_min({_STEP} - {_NEWEST}, 0)"
#: Title, description, matchers, thresholds.
_COUNTS: Final[tuple[tuple[str, str, str, Steps], ...]] = (
    (
        "Failed in an hour",
        "Failed snapshots, counted once for each rank that reports them.",
        'state="failed"',
        ZERO_EXPECTED,
    ),
    (
        "Committed in an hour",
        "Complete snapshots, counted once for each rank that reports them.",
        'state="committed"',
        ((None, AMBER), (1, GREEN)),
    ),
    (
        "Emergency snapshots in an hour",
        "Complete snapshots that were taken at a fault.",
        'state="committed",cause="emergency"',
        ((None, BLUE),),
    ),
    (
        "Ranks restored in an hour",
        "Ranks that started from a snapshot.",
        'state="restored"',
        ((None, BLUE),),
    ),
)


def _worst(expr: str) -> str:
    """Return the 20 series that peak highest in the time range.

    `topk` alone chooses other series at each step, and so draws thousands of short jobs.
    """
    return f"{expr} and topk(20, max_over_time({expr}[$__range:$__interval] @ end()))"


_AGE: Final = Chart(
    "Steps since the newest snapshot",
    "The 20 jobs with the most. Drops to zero at each snapshot. If a line only rises, the job is "
    "not taking snapshots.",
    {"{{job}}": _worst(_SINCE)},
)
_PROGRESS: Final = (
    Chart(
        "By state and cause",
        "Reports by ranks in an hour: begun, staged in memory, committed, failed, restored.",
        {"{{state}} {{cause}}": f"sum by (state, cause) ({_HOUR}}})"},
    ),
    Chart(
        "Duration",
        "The 20 longest, each the last value of the slowest node: copy (training pauses), write "
        "(in the background), verify and load (at a restart).",
        {"{{job}} {{part}}": _worst(f"job:outrider_job_snapshot_seconds:max{{{_JOB}}}")},
        "s",
    ),
)
_STORAGE: Final = (
    Chart(
        "Storage probes",
        "The slowest probes of shared mounts. Slow storage delays snapshots.",
        {
            "{{mount}}": (
                f"topk(10, max by (mount) (mount:outrider_storage_probe_seconds:max{{{SITE}}}))"
            )
        },
        "s",
        ((None, "transparent"), (5, RED)),
    ),
    Chart(
        "Mounts not answering",
        "Nodes on which the last probe of the mount failed or did not return.",
        {"{{mount}}": f"sum by (mount) (mount:outrider_storage_probe_failed:count{{{SITE}}})"},
    ),
)


def board() -> Board:
    dashboard = Board(
        uid="outrider-snapshots",
        title="Outrider / Snapshots",
        description=(
            "By job: newest snapshot, steps that a restart would repeat, failures, durations."
        ),
        variables=(store(), cluster(), job()),
    )
    dashboard.row("Now")
    for title, about, where, steps in _COUNTS:
        dashboard.numbers(
            6, Number(title, about, f"sum({_HOUR},{where}}}) or vector(0)", steps, decimals=0)
        )
    columns = (
        JOB,
        TableColumn("Value #A", "step"),
        TableColumn("Value #B", "newest snapshot"),
        TableColumn("Value #C", "steps since"),
    )
    about = "Newest snapshot, and the steps that a restart from it would repeat."
    dashboard.add(table_panel("Jobs", about, (_STEP, _NEWEST, _SINCE), columns), 12, 9)
    dashboard.charts(12, 9, _AGE)
    dashboard.row("Snapshots over time")
    dashboard.charts(12, 9, *_PROGRESS)
    dashboard.charts(12, 8, *_STORAGE)
    return dashboard
