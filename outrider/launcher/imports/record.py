"""What a rank reports of its imports: JSON lines, in a file in its launcher's memory."""

import contextlib
import hashlib
import json
import os
import re
from dataclasses import asdict, dataclass, field, replace
from typing import Final

#: Variables whose values are never recorded, because spares get the record unencrypted.
SECRET_NAME: Final = re.compile(
    r"(?:^|_)(?:TOKEN|SECRET|PASSWORD|PASSWD|KEY|APIKEY|CREDENTIALS?|AUTH)(?:_|$)", re.IGNORECASE
)


@dataclass(slots=True, kw_only=True)
class ImportStep:
    """One import of an installed module that is not part of another.

    Attributes:
        modules: that module, and those of Outrider that were loaded with it.
        variables: what the script has set since the step before; None: it has removed the variable.
        hidden: such variables whose values are secret, or were set without `os.environ`.
        path: `sys.path`, if it has changed since then.
        replaced: attributes of modules that have got other values since then.
        statement: the names in the project's import statement that has led to it; empty: none.
        needs: the earlier steps whose modules it imports.
        changes: the parts of `shared_state` that it has changed.
        size_bytes: the memory that it has taken.
    """

    modules: list[str]
    variables: dict[str, str | None] = field(default_factory=dict)
    hidden: list[str] = field(default_factory=list)
    path: list[str] | None = None
    replaced: list[str] = field(default_factory=list)
    statement: list[str] = field(default_factory=list)
    needs: list[int] = field(default_factory=list)
    changes: list[str] = field(default_factory=list)
    size_bytes: int = 0


@dataclass(slots=True, kw_only=True)
class ImportRecord:
    """The imports of a rank until its first step. Each line of its file is a part of one.

    Attributes:
        end: the module that follows the last step, and why it is none; empty: all are steps.
        sources: path -> digest of the project's own files that it has run.
        cache_folders: kind of compile cache -> its folder.
        has_stepped: the rank has run an optimizer.
        changed: a file or a variable that has changed since the rank's standby read it.
        unfit: a module that its standby has imported under other conditions than the script.
    """

    steps: list[ImportStep] = field(default_factory=list)
    end: str = ""
    sources: dict[str, str] = field(default_factory=dict)
    cache_folders: dict[str, str] = field(default_factory=dict)
    has_stepped: bool = False
    changed: str = ""
    unfit: str = ""

    @property
    def size_bytes(self) -> int:
        """The memory that all steps have taken."""
        return sum(step.size_bytes for step in self.steps)

    def encode(self) -> bytes:
        """Return the record as one line."""
        return json.dumps(asdict(self)).encode() + b"\n"

    def before_step(self, index: int, reason: str) -> ImportRecord:
        """Return the record without a step and all later ones."""
        end = f"{self.steps[index].modules[0]} {reason}"
        return replace(self, steps=self.steps[:index], end=end)

    def append_to(self, path: str) -> None:
        """Add the record to a rank's file. A failure only costs the next start its speed."""
        with contextlib.suppress(OSError), open(path, "ab", buffering=0) as file:
            file.write(self.encode())

    @classmethod
    def decode(cls, lines: bytes) -> ImportRecord:
        """Return the sum of all complete lines, up to the first that cannot be read."""
        whole = cls()
        with contextlib.suppress(ValueError, TypeError, KeyError):
            for line in lines.split(b"\n")[:-1]:
                part = json.loads(line)
                whole.steps += [ImportStep(**step) for step in part["steps"]]
                whole.sources |= part["sources"]
                whole.end = whole.end or part["end"]
                whole.has_stepped |= part["has_stepped"]
                whole.cache_folders |= part["cache_folders"]
                whole.changed = whole.changed or part["changed"]
                whole.unfit = whole.unfit or part["unfit"]
        return whole


def digest_of(path: str | os.PathLike[str]) -> str:
    """Return a digest of a file's content; empty: it cannot be read."""
    try:
        with open(path, "rb") as file:
            return hashlib.blake2s(file.read()).hexdigest()[:16]
    except OSError:
        return ""
