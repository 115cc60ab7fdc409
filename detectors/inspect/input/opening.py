"""Open the files that the user has named, and group them by kind."""

import os
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from detectors.inspect.context import Context
from detectors.inspect.input.documents import is_document, may_be_evidence
from detectors.inspect.input.kinds import (
    KINDS,
    check_readable,
    is_binary,
    kind_by_messages,
    kind_of,
    shows_training,
)
from detectors.inspect.input.sources import HEAD_BYTES, TAIL_BYTES, Source
from detectors.inspect.input.spool import Extent, InputSpool
from detectors.inspect.input.unknown_lines import has_failure
from outrider.base.errors import InputError

#: Of so many files, less of each beginning is kept, which decides about its kind: 320 MiB in all.
MANY_FILES: Final = 1000
SHORT_HEAD_BYTES: Final = 1 << 14
SHORT_TAIL_BYTES: Final = 1 << 12
#: A folder with more files does not hold the logs of one incident.
FILES_MAX: Final = 20_000
#: Names of logs, dumps and archives, perhaps rotated or compressed.
_EVIDENCE_NAME: Final = re.compile(
    r"(?i)(?:(?:^|[._-])(?:log|out|err|stdout|stderr|dmesg|syslog|messages|journal|zip|tar|tgz|7z|rar)"
    r"|\.[oe]\d+|(?:trace|flight|dump)\w*\d)(?:[.-]\d+)*(?:\.(?:gz|bz2|xz|zst|lz4))?$"
)
#: Names of checkpoints that are archives, or are named like one.
_CHECKPOINT_NAME: Final = re.compile(r"(?i)\.(?:nemo|(?:pth?|ckpt)\.tar)$")
#: Further names of links that may have led to logs, or to a folder of them.
_LOG_LINK_NAME: Final = re.compile(r"(?i)(?<![a-z])(?:logs?|outputs?|rank|node|slurm)(?![a-z])")
#: Weights & Biases links to the logs of its own service, which a copy of the folder lacks.
_WANDB_LINK: Final = re.compile(r"(?:^|/)wandb/(?:.*/)?debug[\w-]*\.log$")
#: An ELF file of the type ET_CORE.
_CORE_DUMP: Final = re.compile(rb"\x7fELF.{12}\x04\x00", re.DOTALL)
#: Keys of a flight record. Weights and other objects are stored as pickles, too.
_FLIGHT_RECORD_KEY: Final = re.compile(rb"pg_config|pg_status|pg_id|entries|record_id")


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
        missed: why each file that may show a failure cannot.
        unrelated: why each other file cannot: weights, notes and the like, in a folder or archive.
        is_kind_guessed: the user has not named a kind.
    """

    is_kind_guessed: bool
    by_kind: dict[str, list[Source]] = field(default_factory=dict)
    missed: list[InputError] = field(default_factory=list)
    unrelated: list[InputError] = field(default_factory=list)

    @property
    def skipped(self) -> list[InputError]:
        """Why each file that is not analyzed was left out."""
        return self.missed + self.unrelated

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
    documents: list[tuple[Source, str]] = []

    def add_all(files: list[InputFile], file_count: int) -> list[Source]:
        """Add the files that are no archives, and return those that are."""
        if file_count > FILES_MAX:
            why = f"{file_count} files are more than {FILES_MAX}: name the folder of one incident"
            raise InputError(why)
        archives = []
        for file in track(files):
            source = None
            try:
                source = _open(file, file_count)
                if _is_archive(file, source):
                    archives.append(source)
                elif file.is_named or source.head or source.early_damage:
                    found = _kind(source, kind, context, is_named=file.is_named)
                    is_meant = file.is_named or _is_named_as_evidence(source)
                    if not is_meant and is_document(source, found):
                        documents.append((source, found))
                    else:
                        inputs.by_kind.setdefault(found, []).append(source)
                else:  # a rank that printed nothing
                    empty.append(InputError("is empty", file=source.name))
            except InputError as error:
                is_missed = file.is_named or (
                    _may_show_a_failure(source) if source else not _is_stale_link(file)
                )
                (inputs.missed if is_missed else inputs.unrelated).append(error)
        return archives

    files = _find_files(paths)
    if archives := add_all(files, len(files)):
        members = _unpack(archives, spool, inputs.missed)
        add_all(members, len(files) + len(members))
        empty.append(InputError("has no files", file=archives[0].name))
    if documents:
        _add_or_skip(documents, inputs, paths, context)
    if files and not inputs.by_kind:
        raise (inputs.skipped + empty)[0]
    return inputs


def _add_or_skip(
    documents: list[tuple[Source, str]], inputs: Inputs, paths: Sequence[Path], context: Context
) -> None:
    """Skip documents beside a job's own log. Without one, what they quote may be all there is."""
    named = set(paths)

    def folder_of(source: Source) -> Path | None:
        return next((folder for folder in Path(source.name).parents if folder in named), None)

    logs = [*inputs.by_kind.get("loss_history", ())]
    logs += filter(_is_log_of_a_run, inputs.by_kind.get("train_log", ()))
    with_log = set(map(folder_of, logs))
    for source, kind in documents:
        if inputs.is_kind_guessed and not may_be_evidence(source, kind, context):
            inputs.unrelated.append(InputError("is no log", file=source.name))
        elif folder_of(source) in with_log:
            why = "is no log, but may quote one: name the file to have it read"
            inputs.unrelated.insert(0, InputError(why, file=source.name))  # only some are shown
        else:
            inputs.by_kind.setdefault(kind, []).append(source)


def _is_log_of_a_run(source: Source) -> bool:
    """Return whether a file is a training log by more than a few words."""
    return _is_named_as_evidence(source) or shows_training(source.head_text.split("\n"))


def _is_stale_link(file: InputFile) -> bool:
    """Return whether a file is a link whose target is gone, and was no log by the link's name."""
    if file.path is None or file.content is not None or not os.path.islink(file.path):
        return False
    try:
        file.path.stat()
    except OSError as error:
        name = file.path.name
        is_of_log = _EVIDENCE_NAME.search(name) or _LOG_LINK_NAME.search(name)
        is_of_wandb = _WANDB_LINK.search(os.path.abspath(file.path))
        return isinstance(error, FileNotFoundError) and bool(is_of_wandb or not is_of_log)
    return False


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
    is_meant_as_tar = file.is_named or not _CHECKPOINT_NAME.search(source.name)
    return file.content is None and (
        (source.is_tar and is_meant_as_tar) or (source.is_zip and is_meant_as_zip)
    )


def _may_show_a_failure(source: Source) -> bool:
    """Return whether a file of no known kind keeps its folder from being called healthy.

    Readable text does not: with the lines of a failure it would have been taken for a log.
    """
    if source.early_damage or _CORE_DUMP.match(source.head):
        return True
    if _CHECKPOINT_NAME.search(source.name) or not source.head.strip():
        return False
    is_text = not (source.is_zip or source.head[:1] == b"\x80" or is_binary(source.head))
    return source.is_tar or (
        not is_text and (_is_named_as_evidence(source) or _has_failure_in_text(source))
    )


def _is_named_as_evidence(source: Source) -> bool:
    return _EVIDENCE_NAME.search(Path(source.name).name) is not None


def _has_failure_in_text(source: Source) -> bool:
    """Return whether whole lines between the bytes of a binary file report a failure."""
    lines = re.findall(rb"(?m)^[ -~]{20,}$", source.head)
    return has_failure(b"\n".join(lines).decode())


def _is_other_pickle(source: Source) -> bool:
    return source.head[:1] == b"\x80" and not (
        _FLIGHT_RECORD_KEY.search(source.head) or _is_named_as_evidence(source)
    )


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


def _kind(source: Source, named_kind: str | None, context: Context, *, is_named: bool) -> str:
    """Return the kind of a file.

    Raises:
        InputError: it has none.
    """
    try:
        check_readable(source, named_kind)
        if not is_named and _is_other_pickle(source):
            raise InputError("is binary data, and no flight record", file=source.name)
        kind = kind_of(source, named_kind) or kind_by_messages(source, context)
        if kind:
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
