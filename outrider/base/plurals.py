"""Format a count with its noun in the singular or plural, for messages."""


def counted(number: int | None, noun: str, plural: str = "") -> str:
    """Return `1 node` or `2 nodes`; `? nodes` if the number is unknown."""
    word = noun if number == 1 else plural or f"{noun}s"
    return f"{'?' if number is None else number} {word}"
