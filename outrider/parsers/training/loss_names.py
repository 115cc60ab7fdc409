"""Recognise losses that need not fall: those of reinforcement learning and adversarial training.

Their targets move with the model. A value loss grows with the returns, a policy's loss is 0 once
the policy is certain, and a generator's rises as its discriminator improves.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

_ROLE: Final = (
    r"(?:value|vf|policy(?:[_ ]gradient)?|pg|ppo|surrogate|critic|actor|td|dqn"
    r"|generator|discriminator|disc|gan|adversarial)"
)
#: `loss value` and `loss_value` are any loss.
_MOVING_TARGET_LOSS: Final = re.compile(
    rf"(?<![a-z0-9])(?:{_ROLE}[_ /-]?loss|[dgq][_ -]loss|loss(?:es)?/{_ROLE}"
    rf"|loss_(?!value)(?:{_ROLE}|[dg]))['\"]?[ :=]{{1,8}}['\"]?-?\d"
)
#: An agent's line has both. GRPO reports a reward too, but a loss that explodes with its KL term.
_RL_AGENT_WORDS: Final = (re.compile(r"episode|epsilon"), re.compile(r"reward|return"))
#: Losses with a fixed target, whatever else their line reports.
_FIXED_TARGET_LOSS: Final = re.compile(
    r"(?<![a-z])(?:lm|mlm|ce|nll|sft|mel|l1|rec(?:on\w{0,9})?)[_ /]$"
)
_SAME_DIGITS: Final = bytes.maketrans(b"123456789", b"000000000")


@lru_cache(maxsize=256)
def _names_moving_target(form: bytes) -> bool:
    text = form.decode()
    return _MOVING_TARGET_LOSS.search(text) is not None or all(
        pattern.search(text) for pattern in _RL_AGENT_WORDS
    )


def has_moving_target(low: str, before_loss: str) -> bool:
    """Return whether the loss of a step line need not fall.

    Args:
        low: the line in lower case.
        before_loss: its part before the word `loss` of the loss that is judged.
    """
    form = low.encode(errors="replace").translate(_SAME_DIGITS)
    return _names_moving_target(form) and _FIXED_TARGET_LOSS.search(before_loss) is None


def is_among_moving_targets(loss: str, names: Iterable[str]) -> bool:
    """Return the same for the name of a loss, and the names of all metrics that come with it."""
    line = " ".join(f"{name}=0" for name in names).lower()
    return has_moving_target(line, loss.lower().partition("loss")[0])
