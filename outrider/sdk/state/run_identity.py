"""What identifies a run, so that another experiment does not continue it by accident."""

import hashlib
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from outrider.model.formats import refusal
from outrider.sdk.state import command_line
from outrider.sdk.state.optimizers import AttachedOptimizer
from outrider.snapshots.errors import LaterReleaseError
from outrider.snapshots.manifest import RunFacts

#: Set to 1, a start continues the snapshots of a run that it differs from.
CONTINUE_VARIABLE: Final = "OUTRIDER_CONTINUE"

#: Format 1 has the words of the command line, and format 2 digests of its arguments. A shard of
#: format 3 may have trained tensors outside the model, and the count of `Run.enumerate`.
#: One of format 4 may have the script's counters of epochs, and one of format 5 whether the script
#: clears its optimizer's state. Format 6 has one digest of each argument, those of configuration
#: files, and may have the position of a plain loader, the generators of a loader's workers, and
#: the unattached objects that have changed, the script's generators, transient buffers, the changes
#: after its step, the counts of other loaders, and why a value of `extra` or of a hook is missing.
FORMAT: Final = 6
#: Programs that start a worker with arguments of their own.
_WORKERS: Final = ("ray/_private/workers/default_worker.py", "/ipykernel_launcher.py")
#: Format 1 has a digest in place of a longer word, and one of all further words.
_WORD_LENGTH_MAX: Final = 200
_WORDS_MAX: Final = 255
_SALT_BYTES: Final = 16
_GROUPS_MAX: Final = 16
_SHOWN_MAX: Final = 4
#: How an optimizer computes, not what.
_KERNEL_CHOICES: Final = ("foreach", "fused", "capturable", "differentiable")


def own_arguments(command: Sequence[str]) -> list[str]:
    """Return a command line, without the arguments if they are a framework's."""
    return list(command[:1] if "".join(command[:1]).endswith(_WORKERS) else command)


def describe(
    number: int, arguments: Sequence[str], optimizers: Mapping[str, AttachedOptimizer]
) -> RunFacts:
    """Return the facts of a run at its `attach`.

    Args:
        number: which `attach` of the process it is, from 1.
        arguments: the command line, with the script.
    """
    salt = os.urandom(_SALT_BYTES).hex()
    parsed = command_line.parse(arguments[1:])
    settings: dict[str, str] = {}
    groups: dict[str, str] = {}
    for name, optimizer in optimizers.items():
        prefix = "" if len(optimizers) == 1 else f"{name}: "
        settings[f"{prefix}optimizer"] = type(optimizer.inner).__name__
        defaults = _plain(getattr(optimizer.inner, "defaults", {}))
        settings |= {f"{prefix}{key}": value for key, value in defaults.items()}
        for index, group in enumerate(getattr(optimizer.inner, "param_groups", ())[:_GROUPS_MAX]):
            own = _plain({**group, "lr": group.get("initial_lr", group.get("lr"))})
            for key in ("lr", "weight_decay"):
                if key in own:
                    groups[f"{prefix}{key} of group {index}"] = own[key]
    return {
        "format": FORMAT,
        "number": number,
        "command": [os.path.basename(word) for word in arguments[:1]],
        "salt": salt,
        "arguments": command_line.digests(parsed, salt),
        "files": command_line.file_digests(parsed),
        "optimizer": settings,
        "groups": groups,
    }


def differences(saved: RunFacts, here: RunFacts, arguments: Sequence[str]) -> str:
    """Return how this start differs from the run that saved a state, without a value of either.

    Args:
        arguments: the command line that `here` describes.

    Raises:
        LaterReleaseError: a later release has saved it.
    """
    if reason := refusal(saved.get("format", 1), FORMAT):
        raise LaterReleaseError(f"the snapshot's description of its run {reason}")
    found = list(_changed(saved["optimizer"], here["optimizer"]))
    if not found:
        found += _changed(saved["groups"], here["groups"])
    if saved["command"][:1] != here["command"]:
        was, now = ("".join(run["command"][:1]) for run in (saved, here))
        found.append(f"the script was {was}, here {now}")
    if "arguments" in saved:
        parsed = command_line.parse(arguments[1:], before_format_6=saved["format"] < 6)
        changes = command_line.compare(saved["arguments"], saved["salt"], parsed)
    else:
        changes = _changes_since_format_1(saved["command"][1:], arguments[1:])
    files = here.get("files", {})
    edited = [
        label for label, was in saved.get("files", {}).items() if files.get(label, was) != was
    ]
    found += [changes] if changes else [f"the file of {label} was edited" for label in edited]
    return "; ".join(found[-_SHOWN_MAX:])


def _changes_since_format_1(saved: Sequence[str], words: Sequence[str]) -> str:
    kept = [word for _, word in command_line.kept_words(words, before_format_6=True)]
    shortened = [word if len(word) <= _WORD_LENGTH_MAX else _digest(word) for word in kept]
    if rest := shortened[_WORDS_MAX:]:
        shortened[_WORDS_MAX:] = [_digest(" ".join(rest))]
    before = command_line.digests(command_line.parse(saved, before_format_6=True), "")
    return command_line.compare(before, "", command_line.parse(shortened, before_format_6=True))


def unless_continued(why: str) -> str:
    """Return the refusal of a resume that is not exact; empty: the user has accepted that."""
    return "" if continues_any() else f"{why}. To go on all the same, set {CONTINUE_VARIABLE}=1"


def continues_any() -> bool:
    """Return whether the user has asked to continue a run although this start differs."""
    return os.environ.get(CONTINUE_VARIABLE, "").lower() in ("1", "true", "yes")


def _changed(saved: Mapping[str, str], here: Mapping[str, str]) -> Iterator[str]:
    """Yield the settings that both have, and that differ: another torch may have more."""
    for key, was in saved.items():
        if here.get(key, was) != was:
            yield f"{key} was {was}, here {here[key]}"


def _plain(settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the settings that are numbers: a tensor may be on a device."""
    return {
        key: repr(tuple(value) if isinstance(value, list) else value)
        for key, value in settings.items()
        if key not in _KERNEL_CHOICES
        and all(
            isinstance(x, int | float) for x in (value if type(value) in (list, tuple) else [value])
        )
    }


def _digest(text: str) -> str:
    return "#" + hashlib.blake2b(text.encode(errors="replace"), digest_size=6).hexdigest()
