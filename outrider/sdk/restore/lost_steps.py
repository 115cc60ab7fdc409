"""Log at start-up which training steps were lost, and why."""

from outrider.sdk.log import info, warn_once
from outrider.sdk.restore.collectives import all_reduce_min_max
from outrider.sdk.save.recorder import RECORD_SECONDS
from outrider.sdk.settings import RankIdentity
from outrider.sdk.state.rank_states import RankStates
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.layout import job_folder
from outrider.snapshots.run_record import RunRecord, read_record


def report_start(
    identity: RankIdentity, states: RankStates, next_step: int, why: str, *, together: bool
) -> bool:
    """Log on slot 0 how far the job rolls back; return whether the run was finished.

    Args:
        next_step: with which this start begins.
        why: nothing later was restored.
        together: all ranks call it, so their nodes' memories can be asked.
    """
    assert identity.root is not None
    record: RunRecord | None = None
    try:
        record = read_record(job_folder(identity.root, identity.job))
    except SnapshotError as error:
        if identity.slot == 0:
            warn_once("run record", str(error))
    # Without a record the folder may have been emptied for a new start.
    ran_before = record is not None or identity.attempt > 1
    own = states.last_step() if ran_before else None
    seen = -1 if own is None else own
    if together:
        seen = all_reduce_min_max(seen, identity.world)[1]
    finished = record is not None and record.finished and seen <= record.step
    last = max(seen, record.step if record else -1)
    # The attempt before need not have come to a later run of the script.
    if identity.slot != 0 or not ran_before or (identity.run > 1 and last < 0):
        return finished
    is_known = finished or seen == last >= 0
    if (lost := last + 1 - next_step) > 0:
        count = f"{'' if is_known else 'at least '}{lost} step{'s are' if lost > 1 else ' is'}"
        outcome = (
            f"rolls back to before step {next_step}" if next_step else "begins again at step 0"
        )
        info(f"the job had finished step {last} and {outcome}: {count} lost: {why}", always=True)
    elif finished:
        info(
            f"this run had finished with step {last}, and only further steps are trained; for a "
            "new run set OUTRIDER_JOB to another name",
            always=True,
        )
    elif not next_step:
        info(f"the job begins again at step 0; no finished step is on record: {why}", always=True)
    elif not is_known:
        info(
            f"the job continues with step {next_step}; later steps are lost if it had finished any "
            f"in its last {RECORD_SECONDS:g} s, of which there is no record",
            always=True,
        )
    return finished
