"""The command `outrider snapshots`: list, verify, export, prune and roll back."""

import importlib.util
import json
import os
from collections.abc import Callable, Iterable
from pathlib import Path

import click
from rich.table import Table
from rich.text import Text

from outrider.base.command_line.terminal import Terminal
from outrider.base.errors import InputError
from outrider.base.shell_commands import outrider_command
from outrider.base.units import date_text, size_text
from outrider.snapshots.archive import Archive, ArchiveError
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.inventory import (
    SnapshotStatus,
    job_names,
    list_snapshots,
)
from outrider.snapshots.layout import job_folder, why_not_a_folder
from outrider.snapshots.restore import SnapshotSet, usable_sets
from outrider.snapshots.retention import KEEP, KEEP_MIN, check_and_prune
from outrider.snapshots.rollback import Rollbacks, read_rollbacks
from outrider.snapshots.rollback_order import find_choice, roll_back_to
from outrider.snapshots.run_record import read_record
from outrider.snapshots.validation import why_invalid


def _refuse_url(_: click.Context, __: click.Parameter, root: Path) -> Path:
    if why := why_not_a_folder(root):
        raise InputError(why, key="--root (OUTRIDER_SNAPSHOTS)")
    return root


_root_option = click.option(
    "--root",
    type=click.Path(path_type=Path, file_okay=False),
    envvar="OUTRIDER_SNAPSHOTS",
    callback=_refuse_url,
    required=True,
    help="Folder of all snapshots (default: $OUTRIDER_SNAPSHOTS).",
)
_job_option = click.option("--job", help="Only this job.")
_json_option = click.option(
    "--json", "as_json", is_flag=True, help="Print one JSON object per line."
)


@click.group()
def snapshots() -> None:
    """List, verify, export or prune the snapshots of jobs, or roll a job back."""


@snapshots.command("list")
@_root_option
@_job_option
@_json_option
def list_(root: Path, job: str | None, as_json: bool) -> int:
    """List snapshots without reading their shards.

    The exit status is 1 if one is known to be damaged.
    """
    return _show(root, job, as_json=as_json, verify=False)


@snapshots.command()
@_root_option
@_job_option
@_json_option
def verify(root: Path, job: str | None, as_json: bool) -> int:
    """Read every shard, and check what a restore would check.

    The exit status is 1 if a file is damaged.
    """
    return _show(root, job, as_json=as_json, verify=True)


@snapshots.command()
@_root_option
@_job_option
@click.option(
    "--keep",
    type=click.IntRange(KEEP_MIN),
    default=KEEP,
    show_default=True,
    help="Number of valid snapshots to keep for each job.",
)
@_json_option
def prune(root: Path, job: str | None, keep: int, as_json: bool) -> int:
    """Verify all snapshots, then remove those older than the newest valid ones.

    Snapshots of a job are removed only if it has more valid snapshots than --keep.
    """
    removed: list[SnapshotStatus] = []
    for name in _jobs(root, job):
        removed += check_and_prune(root, name, keep=keep, values=_has_torch())
    _print(removed, as_json=as_json, empty="nothing to remove")
    return 0


@snapshots.command()
@_root_option
@click.option("--job", required=True, help="The job's name.")
@click.option(
    "--step",
    type=click.IntRange(0),
    help="Step of the snapshot to export. Default: the newest valid snapshot.",
)
@click.option(
    "--dcp",
    "folder",
    type=click.Path(path_type=Path),
    help="New folder, in the format of torch.distributed.checkpoint.",
)
@click.option(
    "--safetensors",
    "file",
    type=click.Path(path_type=Path, dir_okay=False),
    help="New file with the model's weights alone, under the names of its state_dict.",
)
@click.option("--model-only", is_flag=True, help="Leave out the state of the optimizer.")
def export(
    root: Path, job: str, step: int | None, folder: Path | None, file: Path | None, model_only: bool
) -> int:
    """Convert a snapshot to a distributed checkpoint of torch, or to plain safetensors.

    Needs torch, but neither the job's ranks nor its model. One shard at a time is in memory.
    """
    target = folder or file
    if target is None or (folder and file):
        raise click.UsageError("give either --dcp FOLDER or --safetensors FILE")
    if not _has_torch():
        raise InputError("export needs torch: install it in this environment")
    from outrider.snapshots.export import export_dcp, export_safetensors, why_other_names

    source = job_folder(root, _jobs(root, job)[0])
    rollbacks = read_rollbacks(source)
    sets = usable_sets(root, job, rollbacks=rollbacks).sets
    snapshot = _first_accepted((at for at in sets if step in (None, at.step)), _why_invalid)
    if snapshot is None:
        which = "" if step is None else f" of step {step}"
        raise InputError(f"job {job!r} has no valid snapshot{which}", file=str(root))
    if folder is None:
        count = export_safetensors(snapshot, target)
    else:
        count = export_dcp(snapshot, folder, model_only=model_only)
    click.echo(f"exported step {snapshot.step} of {job} to {target}: {count} tensors")
    if step is None:
        _note_later_steps(source, rollbacks, snapshot.step)
    if why := why_other_names(snapshot):
        click.echo(
            "outrider: the export has the names of named_parameters() and named_buffers(), because "
            f"those of the sharded model's state_dict() are not known ({why}): if they differ, "
            "rename the keys before you load it",
            err=True,
        )
    return 0


@snapshots.command()
@_root_option
@click.option("--job", required=True, help="The job's name.")
@click.option(
    "--step",
    required=True,
    type=click.IntRange(0),
    help="The job continues from its newest valid snapshot at or before this step.",
)
def rollback(root: Path, job: str, step: int) -> int:
    """Make a job continue from an earlier snapshot at its next start.

    All later steps are abandoned, also those of the script's later runs. After a later fault, the
    job resumes from the steps that it has trained since the rollback. A running job keeps training,
    and replacing its later snapshots, until `outrider restart JOB` or any other restart. Those that
    are left then stay until you remove them. If the snapshot of a rollback is lost before the job
    has continued from it, run the command again: it can then choose a later one.
    If the job has an archive, set OUTRIDER_ARCHIVE, so that the rollback is recorded there too.
    """
    folder = job_folder(root, _jobs(root, job)[0])
    url = os.environ.get("OUTRIDER_ARCHIVE")
    archive = Archive(url, job) if url else None
    choice = find_choice(root, job, lambda found: _why_invalid(found) is None)
    try:
        snapshot = _first_accepted(
            (found for found in choice.snapshots if found.step <= step),
            lambda found: roll_back_to(found, _why_invalid, archive, choice.lost),
        )
    except ArchiveError as error:
        raise InputError(f"the rollback is recorded, but not in the archive: {error}") from None
    except OSError as error:
        raise InputError(f"cannot be written: {error.strerror}", file=str(folder)) from None
    if snapshot is None:
        left = [found.step for found in choice.snapshots if found.manifest_path.exists()]
        steps = ", ".join(map(str, reversed(left)))
        raise InputError(
            f"job {job!r} has no valid snapshot up to step {step}; it has: {steps or 'none'}",
            file=str(root),
        )
    for lost in choice.lost:
        click.echo(f"this replaces the rollback to {lost}, whose snapshot is gone or damaged")
    click.echo(f"{job} continues after step {snapshot.step} at its next start")
    click.echo(
        f"if its script loads checkpoints of its own, remove those with more than "
        f"{snapshot.step + 1} steps: the job refuses to start from one"
    )
    click.echo(f"if the job is running, restart it: {outrider_command('restart', job)}")
    return 0


def _first_accepted(
    candidates: Iterable[SnapshotSet], why_not: Callable[[SnapshotSet], str | None]
) -> SnapshotSet | None:
    """Return the first snapshot against which there is no reason; name those that are skipped."""
    for snapshot in candidates:
        if (why := why_not(snapshot)) is None:
            return snapshot
        click.echo(f"outrider: step {snapshot.step} skipped: {why}", err=True)
    return None


def _why_invalid(snapshot: SnapshotSet) -> str | None:
    return why_invalid(snapshot, values=_has_torch())


def _note_later_steps(folder: Path, rollbacks: Rollbacks, exported: int) -> None:
    """Warn if the run has finished steps that its newest valid snapshot lacks."""
    try:
        record = read_record(folder)
    except SnapshotError as error:
        click.echo(f"outrider: the run may have finished later steps: {error}", err=True)
        return
    if record and record.step > exported and not rollbacks.abandoning(record.step, record.timeline):
        click.echo(
            f"outrider: the run {'ended with' if record.finished else 'has reached'} step "
            f"{record.step}, but its newest valid snapshot is of step {exported}: the export lacks "
            "the later steps",
            err=True,
        )


def _show(root: Path, job: str | None, *, as_json: bool, verify: bool) -> int:
    found: list[SnapshotStatus] = []
    damaged = False
    if verify and not _has_torch():
        click.echo("outrider: note: torch is not installed: NaN is not looked for", err=True)
    for name in _jobs(root, job):
        listing = usable_sets(root, name)
        if listing.fence_damage:
            damaged = True
            click.echo(f"outrider: {listing.fence_damage}", err=True)
        found += list_snapshots(root, name, listing, verify=verify, values=verify and _has_torch())
    _print(found, as_json=as_json, empty="no snapshots")
    faulty = [snapshot for snapshot in found if snapshot.state not in ("incomplete", "abandoned")]
    return int(damaged or any(snapshot.problem for snapshot in faulty))


def _jobs(root: Path, job: str | None) -> list[str]:
    names = job_names(root)
    if job is None:
        return names
    if job not in names:
        raise InputError(f"no snapshots of job {job!r}", file=str(root))
    return [job]


def _has_torch() -> bool:
    return importlib.util.find_spec("torch") is not None


def _print(found: list[SnapshotStatus], *, as_json: bool, empty: str) -> None:
    if as_json:
        for snapshot in found:
            click.echo(json.dumps(snapshot._asdict()))
        return
    if not found:
        click.echo(empty)
        return
    table = Table(box=None, header_style="bold", pad_edge=False)
    for name in ("job", "step", "saved (UTC)", "cause", "shards", "size", "state"):
        right = name in ("step", "shards", "size")
        table.add_column(name, justify="right" if right else "left", no_wrap=True)
    for snapshot in found:
        saved = snapshot.saved_at
        table.add_row(
            Text(snapshot.job),
            str(snapshot.step),
            "" if saved is None else date_text(saved),
            Text(str(snapshot.cause)),
            str(snapshot.shards or ""),
            size_text(snapshot.size_bytes) if snapshot.size_bytes else "",
            snapshot.state,
        )
    Terminal().print(table)
    for snapshot in found:
        if snapshot.problem:
            click.echo(f"{snapshot.job} step {snapshot.step}: {snapshot.problem}")
