"""What a rank's process receives from its launcher. Standard library only."""

import json
import os
import sys
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Final, NoReturn

from outrider.base.system.linux import memory_file

#: `-P`: the current folder hides no module. `-u`: unbuffered, as under torchrun.
INTERPRETER: Final = (sys.executable, "-u", "-P", "-m")
#: A last argument, whose room a rank needs to show its own command line.
_PADDING: Final = " " * 200


@dataclass(frozen=True, slots=True, kw_only=True)
class Preparation:
    """What is known of a rank before its attempt.

    Attributes:
        arguments: the script (or, with `kind` `module`, the module's name; with `command`, any
            program) and its arguments.
        folder: that of the script.
        modules: those that `--preload` names.
        cpus: those that it is bound to; empty: the launcher's.
        record: an encoded `ImportRecord` whose steps are repeated in advance.
        environment: the rank's variables as far as they are known; `unknown`: the others.
        start: the fields of a `RankStart` that an earlier interpreter has received.
    """

    local_rank: int
    kind: str
    arguments: list[str]
    folder: str
    modules: list[str]
    cpus: list[int] = field(default_factory=list)
    record: str = ""
    environment: dict[str, str] = field(default_factory=dict)
    unknown: list[str] = field(default_factory=list)
    start: Any = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RankStart:
    """A rank's part in one attempt.

    Attributes:
        environment: variables that the rank has besides the launcher's.
        output, errors: files that its output is appended to.
        watch_steps: report the steps of a script that does not use the SDK.
        timeouts: the fields of `SiteTimeouts`, for the one rank that checks its process group.
        evidence: file that records its use of checkpoints.
        trained_t: see `CheckpointUse`.
        stack: the launcher's abstract socket that asks for its stack; empty: none.
        report: file that its `ImportRecord` is appended to.
        records: it records its imports, unless they were done in advance.
    """

    environment: dict[str, str]
    output: str
    errors: str
    watch_steps: bool
    timeouts: Any
    evidence: str
    trained_t: float | None
    stack: str
    report: str
    records: bool


def exec_standby(control: int, preparation: Preparation, variables: Mapping[str, str]) -> NoReturn:
    """Replace this process by a new interpreter that runs `standby`.

    Args:
        variables: those of the launcher. With a rank's in /proc, the agent would see a second rank.
    """
    with open(memory_file("outrider-settings"), "w+b") as file:
        file.write(json.dumps(asdict(preparation)).encode())
        file.seek(0)
        inherited = (control, file.fileno())
        for descriptor in inherited:
            os.set_inheritable(descriptor, True)
        words = [*INTERPRETER, "outrider.launcher.standby", *map(str, inherited), _PADDING]
        os.execve(sys.executable, words, variables)  # noqa: S606 - our own program
