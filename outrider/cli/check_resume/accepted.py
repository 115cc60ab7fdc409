"""The differences that the user has accepted. No I/O."""

import re
from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Final

from outrider.cli.check_resume.baseline import ValuePair
from outrider.protocol.resume_trace import UNATTACHED_PREFIX, ValueKind

KIND_NAMES: Final = {
    ValueKind.PARAMETER: "parameters",
    ValueKind.SCHEDULER: "schedulers",
    ValueKind.OPTIMIZER: "optimizer state",
    ValueKind.HYPERPARAMETER: "learning rates",
    ValueKind.SCALER: "scalers",
    ValueKind.WEIGHT_COPY: "averaged weights",
    ValueKind.LOADED_BUFFER: "buffers",
    ValueKind.WEIGHT_VECTOR: "averaged weights",
    ValueKind.BATCH: "batches",
    ValueKind.GENERATOR: "random generators",
    ValueKind.BUFFER: "buffers",
    ValueKind.OPTIMIZER_ATTRIBUTE: "optimizer attributes",
    ValueKind.LOSS: "losses",
    ValueKind.GRADIENT: "gradients",
    ValueKind.PART: "attached objects",
}

#: A container's length or item; the container's name stands for them.
_ITEM: Final = re.compile(r"(?:len\()?(.+?)(?:\[[^\[]*\])*\)?(?<!\(\))")


def patterns(names: Iterable[str]) -> list[str]:
    """Return few patterns that accept these values, and no other attribute of their objects."""
    groups: dict[tuple[str, str], list[str]] = {}
    for name in names:
        container = item[1] if (item := _ITEM.fullmatch(name)) else name
        parts = re.split(r"[.\[]", container)
        groups.setdefault((parts[0], parts[-1]), []).append(container)
    found = []
    for (_, attribute), group in groups.items():
        objects = [name.removesuffix(f".{attribute}") for name in group]
        common = "".join(
            column[0] for column in takewhile(_is_uniform, zip(*objects, strict=False))
        )
        found.append(f"{common}*.{attribute}" if len(set(group)) > 1 else group[0])
    return found


def _is_uniform(letters: Sequence[str]) -> bool:
    return len(set(letters)) == 1


class Accepted:
    """Names in which `*` stands for any text. That of an object includes its members."""

    def __init__(self, names: Sequence[str] = ()) -> None:
        choices = "|".join(".*".join(map(re.escape, name.split("*"))) for name in names if name)
        members = r"([.\[].*| \(pass .*| before the step|'s last file)?"
        self._pattern = re.compile(rf"(len\()?({choices or '(?!)'}){members}\)?")

    def has_name(self, name: str) -> bool:
        """Return whether a value, a failure or the position of a kill is accepted."""
        return bool(self._pattern.fullmatch(name))

    def has(self, value: ValuePair) -> bool:
        """Return whether a value is accepted by its name, its object or its kind."""
        owner = value.owner.removeprefix(UNATTACHED_PREFIX).strip("`")
        return any(map(self.has_name, (value.name, owner, KIND_NAMES.get(value.kind, owner))))
