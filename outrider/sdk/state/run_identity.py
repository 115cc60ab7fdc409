"""What identifies a run, so that another experiment does not continue it by accident."""

import hashlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from outrider.sdk.state.optimizers import AttachedOptimizer
from outrider.snapshots.manifest import RunFacts

#: Set to 1, a start continues the snapshots of a run that it differs from.
CONTINUE_VARIABLE: Final = "OUTRIDER_CONTINUE"

#: Options that differ between two starts of one run, and secrets, which are not stored.
_LEFT_OUT: Final = re.compile(
    r"-*(?:(?:local|node|global|machine)_?rank|rank|master_(?:addr|address|port)|dist_url"
    r"|init_method|rdzv\w*|(?:auto_?)?resume\w*|[\w.]*(?:token|secret|password|api_?key))"
)
_WORD_LENGTH_MAX: Final = 200
_WORDS_MAX: Final = 256
_GROUPS_MAX: Final = 16
_SHOWN_MAX: Final = 4
#: How an optimizer computes, not what.
_KERNEL_CHOICES: Final = ("foreach", "fused", "capturable", "differentiable")


def describe(
    number: int, arguments: Sequence[str], optimizers: Mapping[str, AttachedOptimizer]
) -> RunFacts:
    """Return the facts of a run at its `attach`.

    Args:
        number: which `attach` of the process it is, from 1.
        arguments: the command line, with the script.
    """
    words = [os.path.basename(arguments[0]), *_kept(arguments[1:])] if arguments else []
    if len(words) > _WORDS_MAX:
        words[_WORDS_MAX:] = [_digest(" ".join(words[_WORDS_MAX:]))]
    settings: dict[str, str] = {}
    groups: dict[str, str] = {}
    for name, optimizer in optimizers.items():
        prefix = "" if len(optimizers) == 1 else f"{name}: "
        settings[f"{prefix}optimizer"] = type(optimizer.inner).__name__
        defaults = _plain(getattr(optimizer.inner, "defaults", {}))
        settings |= {f"{prefix}{key}": one for key, one in defaults.items()}
        for index, group in enumerate(getattr(optimizer.inner, "param_groups", ())[:_GROUPS_MAX]):
            own = _plain({**group, "lr": group.get("initial_lr", group.get("lr"))})
            for key in ("lr", "weight_decay"):
                if key in own:
                    groups[f"{prefix}{key} of group {index}"] = own[key]
    return {"number": number, "command": words, "optimizer": settings, "groups": groups}


def differences(saved: RunFacts, here: RunFacts) -> str:
    """Return how this start differs from the run that saved a state; empty: it does not."""
    found = list(_changed(saved["optimizer"], here["optimizer"]))
    if not found:
        found += _changed(saved["groups"], here["groups"])
    if saved["command"] != here["command"]:
        was, now = (" ".join(one["command"]) for one in (saved, here))
        same = next((at for at, one in enumerate(was) if now[at : at + 1] != one), len(was))
        start = was.rfind(" ", 0, max(0, same - 60)) + 1
        found.append(f"the command line was `{_cut(was, start)}`, here `{_cut(now, start)}`")
    return "; ".join(found[-_SHOWN_MAX:])


def continues_any() -> bool:
    """Return whether the user has asked to continue a run although this start differs."""
    return os.environ.get(CONTINUE_VARIABLE, "").lower() in ("1", "true", "yes")


def _changed(saved: Mapping[str, str], here: Mapping[str, str]) -> Iterator[str]:
    """Yield the settings that both have, and that differ: another torch may have more."""
    for key, was in saved.items():
        if here.get(key, was) != was:
            yield f"{key} was {was}, here {here[key]}"


def _kept(words: Iterable[str]) -> Iterator[str]:
    takes_value = False
    for word in words:
        name, equals, _ = word.partition("=")
        if takes_value and not word.startswith("-"):
            takes_value = False
        elif (equals or word.startswith("-")) and _LEFT_OUT.fullmatch(
            name.lstrip("-").replace("-", "_").lower()
        ):
            takes_value = not equals
        else:
            takes_value = False
            yield word if len(word) <= _WORD_LENGTH_MAX else _digest(word)


def _plain(settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the settings that are numbers: a tensor may be on a device."""
    return {
        key: repr(tuple(one) if isinstance(one, list) else one)
        for key, one in settings.items()
        if key not in _KERNEL_CHOICES
        and all(isinstance(x, int | float) for x in (one if type(one) in (list, tuple) else [one]))
    }


def _digest(text: str) -> str:
    return "#" + hashlib.blake2b(text.encode(errors="replace"), digest_size=6).hexdigest()


def _cut(text: str, start: int) -> str:
    shown = " ".join(text[start : start + 160].split())
    return ("..." if start else "") + shown + ("..." if len(text) > start + 160 else "")
