"""Slurm's host lists: expand and compress `gpu[0-3,07]-a,login1`.

Source: Slurm's manual of scontrol (`show hostnames`, `show hostlist`).
"""

import re
from collections.abc import Iterable
from itertools import groupby

#: Most names that one expression may expand to.
NAMES_MAX = 100_000
_BRACKETS_MAX = 100
_WORD = re.compile(r"(?:[^,\[\]]|\[[^\[\]]*\])+")
#: Only the last number of a name is compressed to a range.
_NUMBERED = re.compile(r"(.*\D|)(\d{1,9})(\D*)", re.DOTALL)


def expand(expression: str) -> list[str]:
    """Return the names of a host list, in order.

    Leading zeros are kept; several brackets in one name are multiplied.

    Raises:
        ValueError: not a host list, or more than `NAMES_MAX` names.
    """
    names: list[str] = []
    if comma := re.search("[，、；]", expression):
        raise ValueError(f"{expression[:60]!r} has {comma[0]!r} in place of a comma")
    if _WORD.sub("", expression).strip(", "):
        raise ValueError(f"{expression!r} is not a list of hosts")
    for word in _WORD.findall(expression):
        if word.count("[") > _BRACKETS_MAX:
            raise ValueError(f"a name has more than {_BRACKETS_MAX} brackets")
        names += _expand_word(word.strip(), NAMES_MAX - len(names))
    return names


def _expand_word(word: str, limit: int) -> list[str]:
    before, bracket, rest = word.partition("[")
    if not bracket:
        return [word] if word else []
    ranges, _, after = rest.partition("]")
    numbers: list[str] = []
    for item in ranges.split(","):
        low, _, high = item.strip().partition("-")
        if (
            not low.isdecimal()
            or not (high or low).isdecimal()
            or not 0 <= int(high or low) - int(low) < limit - len(numbers)
        ):
            raise ValueError(f"{word!r} is not a list of hosts, or has too many names")
        numbers += [f"{number:0{len(low)}d}" for number in range(int(low), int(high or low) + 1)]
    tails = _expand_word(after, limit) if after else [""]
    if len(numbers) * len(tails) > limit:
        raise ValueError(f"{word!r} expands to more than {NAMES_MAX} names")
    return [before + number + tail for number in numbers for tail in tails]


def compress(names: Iterable[str]) -> str:
    """Return the names as a host list; names without a number stay as they are."""
    groups: dict[tuple[str, str, int], set[int]] = {}
    plain = []
    for name in sorted(set(names)):
        match = _NUMBERED.fullmatch(name)
        if match is None:
            plain.append(name)
            continue
        # The width matters only with leading zeros: n7 and n07 are different names.
        width = len(match[2]) if match[2].startswith("0") and len(match[2]) > 1 else 0
        groups.setdefault((match[1], match[3], width), set()).add(int(match[2]))
    for (before, after, width), numbers in groups.items():
        if width and (unpadded := groups.get((before, after, 0))):  # n10 follows n09
            fitting = {number for number in unpadded if len(str(number)) == width}
            numbers.update(fitting)
            unpadded -= fitting
    written = []
    for (before, after, width), numbers in sorted(groups.items()):
        if not numbers:
            continue
        text = ranges(numbers, width)
        if len(numbers) > 1:
            text = f"[{text}]"
        written.append(before + text + after)
    return ",".join([*written, *plain])


def ranges(numbers: Iterable[int], width: int = 0) -> str:
    """Return numbers as ranges such as `0-7,12`, padded with zeros to `width` digits."""
    runs = []
    for _, run in groupby(enumerate(sorted(numbers)), key=lambda pair: pair[1] - pair[0]):
        found = [number for _, number in run]
        low = f"{found[0]:0{width}d}"
        high = f"{found[-1]:0{width}d}"
        runs.append(low if low == high else f"{low}-{high}")
    return ",".join(runs)
