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


@dataclass(frozen=True, slots=True, kw_only=True)
class ImportStep:
    """One import of an installed module by code that each rank runs itself.

    Attributes:
        modules: that module, and those that it has loaded.
        variables: what such code has set since the step before; None: it has removed the variable.
        path: `sys.path`, if it has changed since then.
        statement: the names in the import statement of such code that has led to it; empty: none.
        needs: the earlier steps whose modules it imports.
        importer: the installed module that imports it, and that each rank runs; empty: none.
    """

    modules: list[str]
    variables: dict[str, str | None] = field(default_factory=dict)
    path: list[str] | None = None
    statement: list[str] = field(default_factory=list)
    needs: list[int] = field(default_factory=list)
    importer: str = ""


@dataclass(slots=True, kw_only=True)
class ImportRecord:
    """The imports of a rank until its first step. Each line of its file is a part of one.

    Attributes:
        sources: path -> digest of the project's own files that it has run.
        left_out: the installed modules that a warm process must not load.
        reasons: module -> why it is left out; none for those that only import such a module.
        logger_changes: the settings of loggers that imports have changed, as `LOGGER:SETTING`.
        cache_folders: kind of compile cache -> its folder.
        changed: a file that has changed since the warm process was prepared.
        mismatch: the step of the warm process whose conditions were different in this rank.
    """

    steps: list[ImportStep] = field(default_factory=list)
    sources: dict[str, str] = field(default_factory=dict)
    left_out: list[str] = field(default_factory=list)
    reasons: dict[str, str] = field(default_factory=dict)
    logger_changes: list[str] = field(default_factory=list)
    cache_folders: dict[str, str] = field(default_factory=dict)
    changed: str = ""
    mismatch: int | None = None

    def encode(self) -> bytes:
        """Return the record as one line."""
        return json.dumps(asdict(self)).encode() + b"\n"

    def before_step(self, index: int) -> "ImportRecord":
        """Return the record without a step and all later ones."""
        return replace(self, steps=self.steps[:index])

    def is_same_work(self, other: "ImportRecord") -> bool:
        """Return whether a warm process for another record would be the same as for this one."""
        return not self.changed and (self.steps, self.sources) == (other.steps, other.sources)

    def append_to(self, path: str) -> None:
        """Add the record to a rank's file. A failure only costs the next start its speed."""
        with contextlib.suppress(OSError), open(path, "ab", buffering=0) as file:
            file.write(self.encode())

    @classmethod
    def decode(cls, lines: bytes) -> "ImportRecord":
        """Return the sum of all complete lines, up to the first that cannot be read."""
        whole = cls()
        with contextlib.suppress(ValueError, TypeError, KeyError):
            for line in lines.split(b"\n")[:-1]:
                part = json.loads(line)
                whole.left_out += part["left_out"]
                whole.steps += [ImportStep(**step) for step in part["steps"]]
                whole.sources |= part["sources"]
                whole.reasons |= part["reasons"]
                whole.logger_changes += part["logger_changes"]
                whole.cache_folders |= part["cache_folders"]
                whole.changed = whole.changed or part["changed"]
                whole.mismatch = part["mismatch"] if whole.mismatch is None else whole.mismatch
        return whole


def digest_of(path: str | os.PathLike[str]) -> str:
    """Return a digest of a file's content; empty: it cannot be read."""
    try:
        with open(path, "rb") as file:
            return hashlib.blake2s(file.read()).hexdigest()[:16]
    except OSError:
        return ""
