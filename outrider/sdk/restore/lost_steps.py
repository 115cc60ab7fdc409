"""Report which training steps a start has lost, and why."""

from typing import Literal, NamedTuple

from outrider.sdk.log import info, warn_once
from outrider.sdk.restore.collectives import all_reduce_min_max
from outrider.sdk.save.recorder import RECORD_SECONDS
from outrider.sdk.save.snapshotter import NotifySnapshot
from outrider.sdk.settings import RankIdentity
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.layout import job_folder
from outrider.snapshots.rank_states import RankStates
from outrider.snapshots.run_record import RunRecord, read_record


class LossReason(NamedTuple):
    """Why nothing later was restored.

    Attributes:
        chosen_by: the `user`, by a rollback or a rerun that he allows; the `site`, which had the
            copies discarded; empty: nobody.
    """

    text: str
    chosen_by: Literal["", "user", "site"] = ""


class EarlierProgress(NamedTuple):
    """How far a run had come before this start.

    Attributes:
        step: the last that it is known to have finished; -1: none.
        is_exact: it had finished no later one.
        was_finished: the script had ended the run there.
    """

    step: int = -1
    is_exact: bool = False
    was_finished: bool = False

    def describe_loss(self, next_step: int, why: LossReason) -> str:
        """Return what is lost by beginning with a step; empty: nothing."""
        if (lost := self.step + 1 - next_step) <= 0:
            return ""
        count = f"{'' if self.is_exact else 'at least '}{lost} step{'s are' if lost > 1 else ' is'}"
        outcome = (
            f"rolls back to before step {next_step}" if next_step else "begins again at step 0"
        )
        return f"the job had finished step {self.step} and {outcome}: {count} lost: {why.text}"


def notify_loss(
    notify: NotifySnapshot, earlier: EarlierProgress, next_step: int, why: LossReason
) -> None:
    """Have the site open an incident, if training begins with lost steps that no user gave up."""
    if why.chosen_by != "user" and (text := earlier.describe_loss(next_step, why)):
        reason = "ordered" if why.chosen_by else None
        notify("lost", next_step, text, steps=earlier.step + 1 - next_step, reason=reason)


def report_start(
    identity: RankIdentity, states: RankStates, next_step: int, why: LossReason, *, together: bool
) -> EarlierProgress:
    """Log on slot 0 how far the job rolls back; return how far it had come.

    Args:
        next_step: with which this start begins.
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
    earlier = EarlierProgress(last, finished or seen == last >= 0, finished)
    # The attempt before need not have come to a later run of the script.
    if identity.slot != 0 or not ran_before or (identity.run > 1 and last < 0):
        return earlier
    if loss := earlier.describe_loss(next_step, why):
        info(loss, always=True)
    elif finished:
        info(
            f"this run had finished with step {last}, and only further steps are trained; for a "
            "new run set OUTRIDER_JOB to another name",
            always=True,
        )
    elif not next_step:
        info(
            f"the job begins again at step 0; no finished step is on record: {why.text}",
            always=True,
        )
    elif not earlier.is_exact:
        info(
            f"the job continues with step {next_step}; later steps are lost if it had finished any "
            f"in its last {RECORD_SECONDS:g} s or while storage hung, of which there is no record",
            always=True,
        )
    return earlier
