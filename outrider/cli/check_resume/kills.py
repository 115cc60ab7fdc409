"""Choose where to kill a job, from the trace of an undisturbed run. No I/O."""

import itertools
import math
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from outrider.cli.check_resume.traces import CheckpointFile, CommandStart
from outrider.protocol.resume_trace import Moment

SECOND: Final = "a second time"
LAST: Final = "in its last step"
SIGTERM: Final = "by SIGTERM"
_WITHIN: Final = "within an epoch"
_END: Final = "at an epoch's end"
_IN_WRITE: Final = "while it writes a checkpoint"
_SDK_POSITIONS: Final[Mapping[str, Moment]] = {
    _WITHIN: "next step",
    _END: "step end",
    "at an epoch's start": "next step",
    "in an evaluation": "evaluation",
}
_STEPS_AFTER_CHECKPOINT: Final = 2


class Kill(NamedTuple):
    """Where a job is killed.

    Attributes:
        after_step: the step that is saved before; None: the run has no such position.
        in_step: the last one that a script without the SDK runs.
        in_file: the script is killed when it has opened this file.
        then: where the resumed job is killed.
        by_signal: it gets SIGTERM in the step after `after_step`, and may end by itself.
        is_tentative: no resume was seen to read what the script writes after `after_step`.
        is_late: it repeats a position near the run's end, for what the script changes on the way.
    """

    description: str
    after_step: int | None
    moment: Moment = "next step"
    in_step: int | None = None
    in_file: CheckpointFile | None = None
    then: Kill | None = None
    by_signal: bool = False
    is_tentative: bool = False
    is_late: bool = False


def choose_kills(run: CommandStart, other_saves: Collection[int] = ()) -> list[Kill]:
    """Return a kill for each kind of position. One of them is followed by a second one.

    Args:
        other_saves: the steps after which the script writes any tensors. It may have a second kind
            of checkpoint, such as one for each epoch.
    """
    steps = run.steps()
    saved = sorted(run.checkpoints())
    kills = _at_saved_steps(run)
    for index, kill in enumerate(kills):
        if saved and kill.after_step is None and kill.description in (_WITHIN, _END):
            later = (step for step in sorted(other_saves) if step > saved[0] and step + 1 in steps)
            for step in later:
                if steps[step + 1].begins_epoch == (kill.description == _END):
                    kills[index] = Kill(kill.description, step, in_step=step + 1, is_tentative=True)
                    break
    # Where a save shows: between two regular checkpoints. A handler may rely on an earlier one.
    choices = range(saved[0] if saved else len(steps) // 4, len(steps) - 2)
    if not (choices and run.texts("handler")):
        return kills
    step = min(choices, key=lambda step: (step + 1 in saved, step in saved))
    kill = Kill(SIGTERM, step, by_signal=True)
    if saved or run.uses_sdk or step + 4 not in choices:
        return [*kills, kill]
    return [kill._replace(then=Kill(SECOND, step + 4, by_signal=True))]


def _at_saved_steps(run: CommandStart) -> list[Kill]:
    steps = run.steps()
    if run.uses_sdk:
        saved = [step for step in steps if steps[step].can_be_saved and step + 1 in steps]
    else:
        saved = [step for step in run.checkpoints() if step + 1 in steps]
    ends = [step for step in saved if steps[step + 1].begins_epoch]
    kills = (_with_sdk if run.uses_sdk else _with_own_checkpoints)(run, saved, ends)
    for index, kill in enumerate(kills):
        if kill.after_step is not None and kill.in_file is None and kill.after_step < saved[-1]:
            later = [step for step in saved if step > kill.after_step]
            second = _after_checkpoint(SECOND, later, saved, max(steps))
            if run.uses_sdk:  # late in the same epoch, so that the first resume has time to differ
                end = min([*(step for step in ends if step in later), later[len(later) // 2]])
                second = Kill(SECOND, max(step for step in later if step < end or step == later[0]))
            kills[index] = kill._replace(then=second)
            late = [step for step in later if step + _STEPS_AFTER_CHECKPOINT in steps][-1:]
            if late and late[0] > (second.after_step or 0):
                position = _END if late[0] in ends else _WITHIN
                in_step = None if run.uses_sdk else late[0] + 1
                kills.append(Kill(position, late[0], in_step=in_step, is_late=True))
            return kills
    return [*kills, Kill(SECOND, None)]


def _with_sdk(run: CommandStart, saved: list[int], ends: list[int]) -> list[Kill]:
    evaluated = [event.step for event in run.events("evaluation") if event.step in saved]
    within = [step for step in saved if step not in ends and step not in evaluated]
    # In a later epoch the order of the data is not the one that a new process begins with. After a
    # prime number of steps, whatever repeats every few steps is in the middle of its period.
    first_end = min(ends, default=-1)
    within.sort(key=lambda step: (step <= first_end, step < 4, not _is_prime(step + 1), step))
    evaluated.sort(key=lambda step: step == 0)
    candidates = (within, ends, ends, evaluated)
    return [
        Kill(position, next(iter(found), None), moment)
        for (position, moment), found in zip(_SDK_POSITIONS.items(), candidates, strict=True)
    ]


def _with_own_checkpoints(run: CommandStart, saved: list[int], ends: list[int]) -> list[Kill]:
    steps = run.steps()
    epochs = {step: sum(steps[past].begins_epoch for past in range(step + 1)) for step in steps}
    following = dict(itertools.pairwise(saved))

    def drawbacks(step: int) -> tuple[bool, ...]:
        """Prefer a later epoch, in which the second resume also happens."""
        is_last = step not in following
        leaves_epoch = is_last or epochs[following[step] + 1] != epochs[step]
        return is_last, not epochs[step], leaves_epoch, step < 4

    within = sorted((step for step in saved if step not in ends), key=drawbacks)
    kills = [
        _after_checkpoint(_WITHIN, within, saved, max(steps)),
        _after_checkpoint(_END, ends, saved, max(steps)),
    ]
    files = [file for step in saved[1:2] for file in run.checkpoints()[step] if file.site]
    if not files:
        return [*kills, Kill(_IN_WRITE, None)]
    kills.append(Kill(_IN_WRITE, saved[0], in_file=files[0]))
    if len(files) > 1:
        kills.append(Kill(f"{_IN_WRITE}'s last file", saved[0], in_file=files[-1]))
    return kills


def _after_checkpoint(description: str, choices: list[int], saved: list[int], last: int) -> Kill:
    """Return a kill some steps after the first of these checkpoints, and before the next one."""
    if not choices:
        return Kill(description, None)
    step = choices[0]
    following = next((later for later in saved if later > step), last)
    return Kill(description, step, in_step=min(step + _STEPS_AFTER_CHECKPOINT, following))


def _is_prime(number: int) -> bool:
    return number > 1 and all(number % factor for factor in range(2, math.isqrt(number) + 1))
