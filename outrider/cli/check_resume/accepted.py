"""The differences that the user has accepted. No I/O."""

import re
from collections.abc import Sequence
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
