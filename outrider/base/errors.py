"""Errors that a user can correct. Each message is one line; the command exits with status 2."""


class OutriderError(Exception):
    """Base of all expected errors. `str(error)` is one line: what is wrong, and where."""


class InputError(OutriderError):
    """A file or value that cannot be used.

    Args:
        message: what is wrong, without the location.
        file: path of the file, if there is one.
        line: line number, 1-based, if it is known.
        key: dotted key inside the file, if there is one.
    """

    def __init__(
        self,
        message: str,
        *,
        file: str | None = None,
        line: int | None = None,
        key: str | None = None,
    ) -> None:
        location = file or ""
        if line is not None:
            location += f":{line}"
        if key is not None:
            location += f": {key}" if location else key
        super().__init__(f"{location}: {message}" if location else message)
        self.file = file
        self.line = line
        self.key = key


class MissingExtraError(OutriderError):
    """A command needs a package of an extra that is not installed."""

    def __init__(self, what: str, extra: str, package: str) -> None:
        super().__init__(f"{what} needs the package {package}: install outrider[{extra}]")
