"""Tell the notes, scripts, settings and data in a folder from its logs, whose words they share."""

import re
from pathlib import Path
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unknown_lines import has_failure
from outrider.parsers.training.scanner import parse_line
from outrider.parsers.training.tracebacks import HEADER

_COMPRESSED: Final = re.compile(r"\.(?:gz|bz2|xz|zst)$")
_NOTE_NAME: Final = re.compile(
    r"^(?:readme|notes?|todo|changelog|changes|licen[sc]e)(?![a-z])[^.]*(?:\.te?xt)?$"
    r"|[._ -](?:notes?|readme)\.txt$|\.(?:mdx?|markdown|rst|adoc|org|tex)$"
)
_CODE_NAME: Final = re.compile(
    r"^(?:vocab|merges|requirements)(?![a-z])|^(?:dockerfile|makefile)$"
    r"|\.(?:ya?ml|toml|ini|cfg|py|sh|sbatch|diff|patch|jinja|cu|cpp)$"
)
#: A note with such a name is the evidence itself.
_BUG_REPORT_NAME: Final = re.compile(
    r"(?:bug|issue|crash|incident|traceback|error|failure)(?:[ _-]?report)?[\d _-]*\.\w+"
)
#: What `kubectl get -o yaml` prints has the state of an object, and is no file of settings.
_OBJECT_STATE: Final = re.compile(r"(?m)^ *(?:containerStatuses|involvedObject|conditions):")
_JSON_KEY: Final = re.compile(r'(?<!\\)"([\w@./ -]{1,60})"\s*:')
_TABLE_HEADER: Final = re.compile(r'[\w@./" -]{0,60}(?:[,;\t]"?[A-Za-z_@][\w@./" -]{0,60})+')
#: Words in the names of fields that hold a model's inputs and outputs.
_SAMPLE_FIELD: Final = re.compile(
    r"\b(?:prompt|completion|pred|prediction|generation|question|answer|reference|role)s?\b"
)
#: Words in the names of fields of a log, a loss history or the state of a job.
_LOG_FIELD: Final = re.compile(
    r"\b(?:logs?|logger|msg|line|raw|level|levelname|severity|stream|stdout|event|ts|date|asctime"
    r"|datetime|time|timestamp|host|hostname|node|rank|pid|status|state|reason)\b"
    r"|message|payload|loss|exit|returncode"
)
_FAILURE_FIELD: Final = "error|err|exception|traceback|stderr|exc_info"
#: A field that reports a failure, or a line between the records that is not JSON.
_NO_JSON_DATA: Final = re.compile(
    rb'"(?:%b)": ?(?:"[^"]|\{\s*"|\[\s*")|\n(?:[^\s{}\[\]"]|\[\w)' % _FAILURE_FIELD.encode()
)
_NO_TABLE_DATA: Final = re.compile(rb"\n(?:\[rank\d+\]: |srun: |slurmstepd: |Traceback \()")
_OVERLAP_BYTES: Final = 64


def is_document(source: Source, kind: str | None) -> bool:
    """Return whether a file is a note, a script, settings or data, whatever lines it quotes."""
    name = _name(source)
    if _NOTE_NAME.search(name):
        return not _BUG_REPORT_NAME.fullmatch(name)
    if _CODE_NAME.search(name):
        return not _OBJECT_STATE.search(source.head_text)
    return kind == "train_log" and _is_data(source)


def may_be_evidence(source: Source, kind: str | None, context: Context) -> bool:
    """Return whether lines of a log or of a tool may have been pasted into a document."""
    text = source.head_text
    if kind == "metrics":
        return "# TYPE " in text or '="' in text
    if kind != "train_log":
        return kind is not None
    if source.is_longer_than_head or HEADER in text:
        return True
    if _NOTE_NAME.search(_name(source)) and has_failure(text):
        return True
    return any(parse_line(line, book=context.messages) for line in text.split("\n"))


def _name(source: Source) -> str:
    return _COMPRESSED.sub("", Path(source.name).name.lower())


def _is_data(source: Source) -> bool:
    """Return whether a file has only records, whose fields are not those of a log."""
    suffix = Path(_name(source)).suffix
    head = source.head.decode("utf-8", "replace").lstrip()
    if suffix in (".json", ".jsonl", ".ndjson") and re.match(r"[\[\s]*\{", head):
        fields, other_content = " ".join(set(_JSON_KEY.findall(head))), _NO_JSON_DATA
    elif suffix in (".csv", ".tsv"):
        fields, other_content = head.partition("\n")[0].strip(), _NO_TABLE_DATA
        if not _TABLE_HEADER.fullmatch(fields) or re.search(_FAILURE_FIELD, fields.lower()):
            return False
    else:
        return False
    words = fields.lower().replace("_", " ")
    if not words or (_LOG_FIELD.search(words) and not _SAMPLE_FIELD.search(words)):
        return False
    before = b""
    for chunk in source.raw_chunks():  # a program that prints records may fail after many of them
        if other_content.search(before + chunk):
            return False
        before = chunk[-_OVERLAP_BYTES:]
    return True
