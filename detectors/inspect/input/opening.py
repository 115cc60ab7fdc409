"""Open the files that the user has named, and group them by kind."""

import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from detectors.inspect.context import Context
from detectors.inspect.input.kinds import KINDS, check_readable, kind_by_messages, kind_of
from detectors.inspect.input.sources import HEAD_BYTES, TAIL_BYTES, Source
from detectors.inspect.input.spool import Extent, InputSpool
from outrider.errors import InputError

#: Of so many files, less of each beginning is kept, which decides about its kind: 320 MiB in all.
MANY_FILES: Final = 1000
SHORT_HEAD_BYTES: Final = 1 << 14
SHORT_TAIL_BYTES: Final = 1 << 12
#: A folder with more files does not hold the logs of one incident.
FILES_MAX: Final = 20_000


class InputFile(NamedTuple):
    """A file to open.

    Attributes:
        path: None is standard input.
        is_named: the user has named it; otherwise it was found in a folder or an archive.
        content: the bytes of a file in an archive.
    """

    path: Path | None
    is_named: bool
    content: Extent | None = None


@dataclass(slots=True)
class Inputs:
    """The result of the stage `read`.

    Attributes:
        by_kind: the files that can be analyzed.
        skipped: why each other file cannot.
        is_kind_guessed: the user has not named a kind.
    """

    is_kind_guessed: bool
    by_kind: dict[str, list[Source]] = field(default_factory=dict)
    skipped: list[InputError] = field(default_factory=list)

    @property
    def sources(self) -> list[Source]:
        """The files of all kinds."""
        return [source for sources in self.by_kind.values() for source in sources]


def open_inputs(
    paths: Sequence[Path],
    kind: str | None,
    context: Context,
    spool: InputSpool,
    track: Callable[[list[InputFile]], Iterable[InputFile]] = iter,
) -> Inputs:
    """Open files, and the files in folders and archives.

    Args:
        kind: the kind of all files; None: each file's kind is guessed.
        spool: receives the files of archives.
        track: iterates over the files, and may show the progress.

    Raises:
        InputError: there are too many files, or none of them can be analyzed.
    """
    inputs = Inputs(is_kind_guessed=kind is None)
    empty: list[InputError] = []

    def add_all(files: list[InputFile], file_count: int) -> list[Source]:
        """Add the files that are no archives, and return those that are."""
        if file_count > FILES_MAX:
            why = f"{file_count} files are more than {FILES_MAX}: name the folder of one incident"
            raise InputError(why)
        archives = []
        for file in track(files):
            try:
                source = _open(file, file_count)
                if _is_archive(file, source):
                    archives.append(source)
                elif file.is_named or source.head or source.early_damage:
                    inputs.by_kind.setdefault(_kind(source, kind, context), []).append(source)
                else:  # a rank that printed nothing
                    empty.append(InputError("is empty", file=source.name))
            except InputError as error:
                inputs.skipped.append(error)
        return archives

    files = _find_files(paths)
    if archives := add_all(files, len(files)):
        members = _unpack(archives, spool, inputs.skipped)
        add_all(members, len(files) + len(members))
        empty.append(InputError("has no files", file=archives[0].name))
    if files and not inputs.by_kind:
        raise (inputs.skipped + empty)[0]
    return inputs


def _open(file: InputFile, file_count: int) -> Source:
    """Open one of several files, which share the memory for their beginnings and ends."""
    return Source(
        file.path,
        file=str(file.path or "-") if file_count > 1 else None,
        head_bytes=HEAD_BYTES if file_count < MANY_FILES else SHORT_HEAD_BYTES,
        tail_bytes=max(TAIL_BYTES // file_count, SHORT_TAIL_BYTES),
        content=file.content,
    )


def _is_archive(file: InputFile, source: Source) -> bool:
    """Return whether to open a file as an archive: not one inside another, nor a checkpoint."""
    is_meant_as_zip = file.is_named or source.name.lower().endswith(".zip")
    return file.content is None and (source.is_tar or (source.is_zip and is_meant_as_zip))


def _unpack(archives: list[Source], spool: InputSpool, errors: list[InputError]) -> list[InputFile]:
    """Return the files in archives, each named as if its archive were a folder."""
    from detectors.inspect.input.archives import ArchiveReader  # slow to import

    reader = ArchiveReader(spool)
    files = []
    for archive in archives:
        try:
            for name, content in reader.members(archive):
                files.append(InputFile(Path(archive.name, name), is_named=False, content=content))
        except InputError as error:
            errors.append(error)
    return sorted(files, key=lambda file: file.path or Path())


def _kind(source: Source, named_kind: str | None, context: Context) -> str:
    """Return the kind of a file.

    Raises:
        InputError: it has none.
    """
    try:
        check_readable(source, named_kind)
        if kind := kind_of(source, named_kind) or kind_by_messages(source, context):
            return kind
        why = f"is not of a known kind ({', '.join(KINDS)}): name one with --kind"
        raise InputError(why, file=source.name)
    except InputError:
        if not source.early_damage:
            raise
        why = f"is damaged packed data: {source.early_damage}"
        raise InputError(why, file=source.name) from None


def _find_files(paths: Sequence[Path]) -> list[InputFile]:
    """Return all inputs, those in folders included."""
    files: list[InputFile] = []
    for path in paths:
        if str(path) == "-":
            files.append(InputFile(None, is_named=True))
        elif os.path.isdir(path):
            inside = _files_in(path)
            if not inside:
                raise InputError("the folder is empty", file=str(path))
            files += [InputFile(found, is_named=False) for found in inside]
        elif path.parts[:1] in (("http:",), ("https:",)) and not os.path.exists(path):
            # It is not repeated: it may have a password, and `Path` has dropped a slash.
            raise InputError("an address is not a file: read a store with --prometheus URL")
        else:
            files.append(InputFile(path, is_named=True))
    return files


def _files_in(folder: Path) -> list[Path]:
    """Return the files below a folder, and what cannot be reached there: opening it reports why."""
    found: list[Path] = []
    errors: list[OSError] = []
    for parent, _, names in os.walk(folder, onerror=errors.append):
        paths = (Path(parent, name) for name in names if not name.startswith("."))
        found += [path for path in paths if os.path.isfile(path) or not os.path.exists(path)]
    return sorted(found + [Path(error.filename) for error in errors])
