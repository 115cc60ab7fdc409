"""Unwrap log lines from container, journal, JSON, CSV, terminal and mail formats.

A log that a container runtime, a log store or a mail has passed on is then read like the log
itself. `Unwrapper` recognises by a log's beginning what is around its lines; a log without any of
it costs nothing more. Each line keeps its number: where a record has several lines, its message
stays in the line that held it, and the others become empty. Only an export or a paste that has all
its records in one line gets a line for each.

Sources: Docker's json-file driver, the CRI log format (`TIME stdout F text`), systemd's journal
export formats, `dmesg --json`, and the JSON of Fluent Bit, Loki, CloudWatch, Cloud Logging,
Elasticsearch, Splunk and Datadog.
"""

import csv
import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final, Protocol

import msgspec

from outrider.base.system.nesting import (
    load_json_at,
)
from outrider.parsers.text.kernel_log_prefix import begins_as_kernel_message, split_record
from outrider.parsers.text.prefixes import visible_text
from outrider.parsers.text.tables import TITLE_ROWS_MAX, delimiter_of
from outrider.protocol.wire import UNREADABLE

#: Non-empty lines at the beginning of a log by which its form is recognised.
LINES_TRIED: Final = 200
#: Forms around each other, as in a quoted export of a container's log.
LAYERS_MAX: Final = 4
#: A record of more lines does not come from a log.
RECORD_LINES_MAX: Final = 400
#: Terminal colours (`dmesg --color=always`, saved output of a terminal).
_COLOUR: Final = re.compile(rb"\x1b\[[0-9;]{0,12}[mK]")
#: The byte order mark that some editors and exports put before a text.
_BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"


def visible(text: bytes) -> bytes:
    """Return the text as a terminal shows it, without colours, NULs and byte order marks."""
    text = text.replace(b"\0", b"") if 0 in text else text
    text = _COLOUR.sub(b"", text) if b"\x1b" in text else text
    text = text.replace(b"\xc2\xa0", b" ") if 0xC2 in text else text  # copied from a web page
    return text.replace(_BYTE_ORDER_MARK, b"") if _BYTE_ORDER_MARK[0] in text else text


class Layer(Protocol):
    """One kind of text around a log's lines."""

    def feed(self, block: bytes, last: bool) -> bytes:
        """Return a block of whole lines without that text.

        An unfinished record is held back, unless the log ends here.
        """
        ...


class Unwrapper:
    """Removes the text around the lines of one log, and terminal colours.

    Args:
        head: the beginning of the log, by which its form is recognised.

    `head` is that beginning without the text around it.
    """

    def __init__(self, head: bytes) -> None:
        self._layers: list[Layer] = []
        self.head = visible(head)
        for _ in range(LAYERS_MAX):
            lines = [line for line in self.head.split(b"\n")[:-1] if line.strip()][:LINES_TRIED]
            lines = lines or [self.head]
            make = _layer_around(lines) or _prefix_before(lines)
            if make is None:
                return
            self._layers.append(make(lines))
            self.head = visible(make(lines).feed(self.head, True))

    @property
    def is_needed(self) -> bool:
        """Whether there is any text around the lines."""
        return bool(self._layers)

    def feed(self, block: bytes, *, last: bool = False) -> bytes:
        """Return a block of whole lines without the text around them.

        Args:
            block: the next part of the log.
            last: whether the log ends here. If not, an unfinished record waits for its rest.
        """
        block = visible(block)
        for layer in self._layers:
            block = visible(layer.feed(block, last))
        return block


# --- the message of a structured record ---

_MESSAGES: Final = (
    *("log", "MESSAGE", "message", "@message", "msg", "line", "textPayload", "_raw", "body"),
    "content",
)
_HOSTS: Final = (
    *("host", "hostname", "host.name", "host_name", "host name", "_hostname", "node", "nodename"),
    *("node_name", "node name", "computer", "machine", "server", "主机", "主机名", "节点"),
)
#: dmesg and journalctl indent the further lines of a message by the width of their prefix.
_CONTINUATION: Final = " " * 12
_INSIDE: Final = ("_source", "result", "jsonPayload", "attributes", "fields")
_TIMES: Final = ("time", "@timestamp", "timestamp", "_time", "date", "ts")
#: A record with one of these is not a line of a log: a trainer's metrics, a trace, a flight record.
_OTHERS: Final = frozenset(
    {"loss", "step", "iteration", "global_step", "kind", "pg_status", "pg_config", "entries"}
)
#: The message has a timestamp of its own, or is a part of a record that does.
_DATED: Final = re.compile(
    r"<\d{1,3}>|\d{1,3},\d+,\d+,|\[ *\d+\.\d+\]|\[?(?:[A-Z][a-z]{2} )?[A-Z][a-z]{2} +\d{1,2} \d\d:"
    r"|\[?\d{4}[-/]\d\d[-/]\d\d|kern +:|\[rank\d+\]:\[[EWI]\d{3,4} "
    r"|\s*[{}\[\]]|\s*\"\w+\": |\s*_{0,2}[A-Z][A-Z0-9_]*=|\d{9,10}\.\d+ |[│║|>]"
)


def message_of(record: Mapping[str, Any]) -> str | None:
    """Return the line that a structured record holds, or None if it holds none.

    A record of the journal becomes a line of syslog; one that the kernel wrote stays JSON, because
    its fields prove who wrote it.
    """
    if _OTHERS & record.keys():
        return None
    if "_TRANSPORT" in record and "MESSAGE" in record:
        return _journal_line(record)
    if "pri" in record and "msg" in record:  # dmesg --json
        priority = record["pri"] if isinstance(record["pri"], int) else 4
        return f"<{priority}>[{record.get('time', 0)}] {record['msg']}"
    for key in _MESSAGES:
        text = record.get(key)
        if isinstance(text, str):
            text = visible_text(text.rstrip("\n").replace("\n", " "))
            when = None if _DATED.match(text) else _time_of(record)
            if (host := _host_of(record)) and (named := _with_host(text, host, when)):
                return named
            return f"{when} {text}" if when else text
    for key in _INSIDE:
        if isinstance(inner := record.get(key), dict):
            return message_of({name: record[name] for name in _TIMES if name in record} | inner)
    return None


def _with_host(text: str, host: str, when: str | None) -> str | None:
    """Return a message of the kernel as a line of syslog; None: it is none, or has no host."""
    if not re.fullmatch(r"[\w.-]+", host):
        return None
    message = text.strip().removeprefix("kernel: ")
    if (record := split_record(message)) and record.host is not None:
        return message  # it is such a line already
    if since := re.match(r"\[ *\d+\.\d+\] ?", message):
        return f"{since[0].rstrip()} {host} kernel: {message[since.end() :]}"
    if message[:1] == "[" and record:
        return f"{host}: {message}"  # dmesg -T
    if begins_as_kernel_message(message):
        if text.startswith(_CONTINUATION):
            return text  # it has the time and host of the line above
        return f"{when.replace(' ', 'T', 1) if when else '[0.0]'} {host} kernel: {message}"
    return None


def _host_of(record: Mapping[str, Any]) -> str:
    """Return the machine of a record, unless a container or a named program has written it."""
    if record.keys().isdisjoint(_HOSTS) or "stream" in record or "kubernetes" in record:
        return ""
    if any(record.get(key, "kernel") != "kernel" for key in ("ident", "program", "appname")):
        return ""
    host = next(record[key] for key in _HOSTS if key in record)
    host = host.get("name") if isinstance(host, dict) else host
    return host if isinstance(host, str) else ""


def _journal_line(record: Mapping[str, Any]) -> str | None:
    if record["_TRANSPORT"] == "kernel":
        return json.dumps(record)
    text = record["MESSAGE"]
    if not isinstance(text, str):
        return None
    micros = str(record.get("__REALTIME_TIMESTAMP", ""))
    when = _iso(int(micros) / 1e6) if micros.isdecimal() and len(micros) < 18 else None
    program = record.get("SYSLOG_IDENTIFIER") or record.get("_COMM") or "program"
    host = record.get("_HOSTNAME", "localhost")
    text = text.replace("\n", " ")
    return f"{when or _iso(0)} {host} {program}[{record.get('_PID', 0)}]: {text}"


def _time_of(record: Mapping[str, Any]) -> str | None:
    """Return when a record was stored, as ISO text."""
    value = next((record[key] for key in _TIMES if key in record), None)
    if isinstance(value, str) and re.match(r"\d{4}-\d\d-\d\d[T ]\d\d:", value):
        return value.replace(" ", "T", 1).replace(" ", "")
    if isinstance(value, str) and value.replace(".", "", 1).isdecimal():
        value = float(value)
    if isinstance(value, int | float) and not isinstance(value, bool):
        for scale in (1, 1e3, 1e6, 1e9):
            if 1e9 <= value / scale < 1e10:
                return _iso(value / scale)
    return None


def _iso(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="microseconds")[:-6] + "Z"


# --- forms of one record a line ---

#: Fluentd and syslog forwarders put time and tag before the JSON object.
_BEFORE_JSON: Final = re.compile(rb"[^{\"]{0,160}(?=\{\")")


class _JsonLines:
    """One JSON object a line."""

    def feed(self, block: bytes, last: bool) -> bytes:
        return b"\n".join([self._text(line) for line in block.split(b"\n")])

    @staticmethod
    def _text(line: bytes) -> bytes:
        if b'"}' not in line[-8:] and b"}" not in line[-4:]:
            return line
        if b'"_TRANSPORT":"kernel"' in line or b'"_TRANSPORT": "kernel"' in line:
            return line
        text = _decoded(line)
        return line if text is None else text.encode("utf-8", "replace")

    @classmethod
    def fits(cls, lines: Sequence[bytes]) -> bool:
        return _most_lines_match(
            lines, lambda line: b"{" in line[:161] and cls._text(line) is not line
        )


def _decoded(line: bytes) -> str | None:
    start = line if line[:1] == b"{" else line[_end(_BEFORE_JSON.match(line)) :]
    try:
        record = msgspec.json.decode(start)
    except UNREADABLE:
        return None
    return message_of(record) if isinstance(record, dict) else None


def _end(match: re.Match[bytes] | None) -> int:
    return match.end() if match else 0


class _JsonExport:
    """A log store's answer with all its records in one line, which may be cut off."""

    _LIST: Final = re.compile(r'(?:^|"(?:events|logEvents|hits|results|data)": ?)\[(?=\{)')
    _COMMA: Final = re.compile(r", ?")
    #: An entry of Loki: nanoseconds and text.
    _ENTRY: Final = re.compile(r'\["(\d{19})", ?(?=")')

    def feed(self, block: bytes, last: bool) -> bytes:
        return b"\n".join([self._text(line) or line for line in block.split(b"\n")])

    @classmethod
    def _text(cls, line: bytes) -> bytes:
        if not line.startswith((b'{"', b'[{"')):
            return b""
        records = [
            record
            for record in cls._records(line.decode("utf-8", "replace"))
            if isinstance(record, dict)
        ]
        # Stores answer with the newest record first, or stream by stream.
        records.sort(
            key=lambda record: str(next((record[key] for key in _TIMES if key in record), ""))
        )
        return "\n".join(filter(None, map(message_of, records))).encode("utf-8", "replace")

    @classmethod
    def _records(cls, text: str) -> Iterator[object]:
        with suppress(ValueError):
            before = cls._LIST.search(text)
            for entry in () if before else cls._ENTRY.finditer(text):
                yield {"ts": entry[1], "line": load_json_at(text, entry.end())[0]}
            while before:
                record, end = load_json_at(text, before.end())
                yield record
                before = cls._COMMA.match(text, end)

    @classmethod
    def fits(cls, lines: Sequence[bytes]) -> bool:
        return _most_lines_match(lines, cls._text)


class _JsonTexts:
    """A JSON list of lines, as Ansible prints what a command wrote."""

    _TEXT: Final = re.compile(rb'\s*(".*"),?\s*')

    def feed(self, block: bytes, last: bool) -> bytes:
        return b"\n".join([self._text(line) for line in block.split(b"\n")])

    @classmethod
    def _text(cls, line: bytes) -> bytes:
        match = cls._TEXT.fullmatch(line)
        try:
            text = json.loads(match[1]) if match else None
        except ValueError:
            return line
        return text.replace("\n", " ").encode("utf-8", "replace") if text is not None else line

    @classmethod
    def fits(cls, lines: Sequence[bytes]) -> bool:
        texts = [line for line in lines if line.rstrip(b"\r,")[-1:] not in b"[]{}"]
        return bool(texts) and _most_lines_match(texts, lambda line: cls._text(line) is not line)


class _Csv:
    """A table with the log's lines in one column, and perhaps their hosts in another."""

    _NAMES: Final = frozenset(name.lower() for name in (*_MESSAGES, "text", "event"))

    def __init__(self, lines: Sequence[bytes]) -> None:
        lines = lines[self._title_rows(lines) :]
        self._separator = delimiter_of(b"".join(lines[:1]).decode("utf-8", "replace")) or ","
        rows = [row for line in lines if (row := _row(line, self._separator))]
        self._count = Counter(map(len, rows)).most_common(1)[0][0] if rows else 0
        rows = [row for row in rows if len(row) == self._count]
        names = [name.strip().lower() for name in rows[0]] if rows else []
        named = [column for column, name in enumerate(names) if name in self._NAMES]
        lengths = [sum(len(row[column]) for row in rows) for column in range(self._count)]
        self._column = named[0] if named else lengths.index(max(lengths)) if lengths else 0
        self._host = next((at for at, name in enumerate(names) if name in _HOSTS), None)
        is_of_slurm = "state" in names and not {"jobid", "nodelist", "hostnames"}.isdisjoint(names)
        self.fits = self._count > 1 and (
            bool(named) or (_most_lines_match(lines, _is_quoted_row) and not is_of_slurm)
        )

    def _title_rows(self, lines: Sequence[bytes]) -> int:
        """Return how many lines are above a header that names a message and a host."""
        for at, line in enumerate(lines[: TITLE_ROWS_MAX + 1]):
            cells = re.split(r"[,;\t|]", line[:1000].decode("utf-8", "replace").lower())
            names = {cell.strip('" \r') for cell in cells}
            if names & self._NAMES and not names.isdisjoint(_HOSTS):
                return at
        return 0

    def feed(self, block: bytes, last: bool) -> bytes:
        return b"\n".join([self._text(line) for line in block.split(b"\n")])

    def _text(self, line: bytes) -> bytes:
        row = _row(line, self._separator)
        if len(row) != self._count:
            return line
        text = row[self._column]
        times = (value for value in row if re.match(r"\d{4}-\d\d-\d\d[T ]\d\d:", value))
        when = None if _DATED.match(text) else next(times, None)
        host = row[self._host].strip() if self._host is not None else ""
        if named := _with_host(text, host, when):
            text = named
        elif when and when is not text:
            text = f"{when.replace(' ', 'T', 1)} {text}"
        return text.encode("utf-8", "replace")


def _row(line: bytes, separator: str) -> list[str]:
    try:
        text = line.decode("utf-8", "replace")
        is_spaced = f'{separator} "' in text
        rows = csv.reader([text], delimiter=separator, strict=True, skipinitialspace=is_spaced)
        return next(rows, [])
    except csv.Error:
        return []


def _is_quoted_row(line: bytes) -> bool:
    return line[:1] == b'"' and b'","' in line


class _Pattern:
    """Text around each line that a pattern finds."""

    def __init__(self, pattern: bytes, by: bytes = b"") -> None:
        self._pattern = re.compile(pattern, re.MULTILINE)
        self._by = by

    def feed(self, block: bytes, last: bool) -> bytes:
        return self._pattern.sub(self._by, block)


class _HostSections:
    """The output of `dmesg` below a heading for each host, by Ansible, `clush -b` or `dshbak`."""

    _ANSIBLE: Final = re.compile(rb"([\w.-]+) \| (?:CHANGED|SUCCESS|FAILED) \| rc=\d+ >>")
    _RULER: Final = re.compile(rb"-{15,16}")
    #: Of several hosts with the same output, such as `gpu[01-04] (4)`, the first is taken.
    _NAME: Final = re.compile(rb"([\w.-]+)(?:\[(\d+)[\d,-]*\]([\w.-]*))?(?:,\S+)?(?: \(\d+\))?")

    def __init__(self) -> None:
        self._host = b""
        self._is_below_ruler = False

    def feed(self, block: bytes, last: bool) -> bytes:
        return b"\n".join([line and self._text(line) for line in block.split(b"\n")])

    def _text(self, line: bytes) -> bytes:
        heading = (self._NAME if self._is_below_ruler else self._ANSIBLE).fullmatch(line.strip())
        self._is_below_ruler = self._RULER.fullmatch(line.strip()) is not None
        if heading:
            self._host = b"".join(heading.groups(b""))
            return b""
        return b"%b: %b" % (self._host, line) if self._host and line[:1] == b"[" else line

    @classmethod
    def fits(cls, lines: Sequence[bytes]) -> bool:
        first = b"\n".join(line.strip()[:200] for line in lines[:4])
        ruled = re.search(rb"(?m)^(-{15,16})\n\S*\d.*\n\1$", first)
        return bool(ruled or cls._ANSIBLE.search(first)) and any(map(_is_kernel_record, lines))


class _Html:
    """Text that was copied from the source of a page."""

    _ENTITIES: Final = {
        b"&lt;": b"<",
        b"&gt;": b">",
        b"&quot;": b'"',
        b"&#39;": b"'",
        b"&amp;": b"&",
    }

    def feed(self, block: bytes, last: bool) -> bytes:
        for name, character in self._ENTITIES.items():
            block = block.replace(name, character)
        return block

    @classmethod
    def fits(cls, lines: Sequence[bytes]) -> bool:
        return any(b"&lt;" in line or b"&gt;" in line or b"&quot;" in line for line in lines)


# --- records of several lines ---


class _Cri:
    """A container runtime's file: parts of a line (`P`) are joined with its end (`F`)."""

    _FULL: Final = re.compile(rb"^(\S+) std\w+ F ", re.MULTILINE)
    _LINE: Final = re.compile(rb"^(\S+ )(stdout|stderr) ([FP])(?: |$)(.*)", re.MULTILINE)

    def __init__(self) -> None:
        self._parts: dict[bytes, list[bytes]] = {}

    def feed(self, block: bytes, last: bool) -> bytes:
        if not self._parts and b" P " not in block:
            return self._FULL.sub(rb"\1 ", block)
        block = self._LINE.sub(self._text, block)
        while last and self._parts:
            block += b"".join(self._parts.popitem()[1]) + b"\n"
        return block

    def _text(self, match: re.Match[bytes]) -> bytes:
        when, stream, tag, text = match.groups()
        parts = self._parts.setdefault(stream, [when])
        parts.append(text)
        if tag == b"P" and len(parts) < RECORD_LINES_MAX:
            return b""
        return b"".join(self._parts.pop(stream))


class _JsonObjects:
    """Indented JSON: `dmesg --json`, `journalctl -o json-pretty`, events of CloudWatch."""

    _KEY: Final = re.compile(
        rb'\s*"(?:' + b"|".join(re.escape(key.encode()) for key in _MESSAGES) + rb')" ?: '
    )

    def __init__(self) -> None:
        self._record: list[bytes] = []
        self._depth = 0

    def feed(self, block: bytes, last: bool) -> bytes:
        lines = block.split(b"\n")
        end = lines.pop()  # a block ends with a newline, except the last one
        out: list[bytes] = []
        for line in lines + ([end] if end else []):
            out += self._add(line)
        if last:
            out += self._record
            self._record = []
        return b"".join(line + b"\n" for line in out)

    def _add(self, line: bytes) -> list[bytes]:
        """Return the lines that are complete with this one."""
        text = line.strip()
        if text == b"{":
            done = [b""] * len(self._record)  # of an object around the records
            self._record = [line]
            self._depth = 1
            return done
        if not self._record:
            return [b""] if text.rstrip(b",") in (b"}", b"]") else [line]
        self._record.append(line)
        if text[:1] in (b"}", b"]"):
            self._depth -= 1
        if text[-1:] in (b"{", b"["):
            self._depth += 1
        if self._depth > 0 and len(self._record) < RECORD_LINES_MAX:
            return []
        record = self._record
        self._record = []
        return self._message(record)

    def _message(self, lines: list[bytes]) -> list[bytes]:
        text = _decoded(b" ".join(lines).strip().rstrip(b","))
        if text is None:
            return lines
        at = next((at for at, line in enumerate(lines) if self._KEY.match(line)), 0)
        return [text.encode("utf-8", "replace") if n == at else b"" for n in range(len(lines))]

    @classmethod
    def fits(cls, lines: Sequence[bytes]) -> bool:
        return any(line.strip() == b"{" for line in lines[:8]) and any(map(cls._KEY.match, lines))


class _JournalFields:
    """`journalctl -o export` and `-o verbose`: a field a line."""

    _FIELD: Final = re.compile(rb"\s*(_{0,2}[A-Z][A-Z0-9_]*)=(.*)", re.DOTALL)
    _HEADER: Final = re.compile(rb"\w{3} \d{4}-\d\d-\d\d [\d:.]+ \w+ \[s=")

    def __init__(self) -> None:
        self._record: list[tuple[str, str]] = []

    def feed(self, block: bytes, last: bool) -> bytes:
        lines = block.split(b"\n")
        end = lines.pop()
        out: list[bytes] = []
        for line in lines + ([end] if end else []):
            match = self._FIELD.fullmatch(line.rstrip(b"\r"))
            if match is not None and len(self._record) < RECORD_LINES_MAX:
                self._record.append((match[1].decode(), match[2].decode("utf-8", "replace")))
                continue
            if not line.strip() and self._record and "MESSAGE" not in dict(self._record):
                self._record.append(("", ""))  # other text around the lines left a gap
                continue
            out += self._message()
            out.append(b"" if self._HEADER.match(line) else line)
        if last:
            out += self._message()
        return b"".join(line + b"\n" for line in out)

    def _message(self) -> list[bytes]:
        fields = self._record
        self._record = []
        record = dict(fields)
        text = message_of(record) if "MESSAGE" in record else None
        return [
            text.encode("utf-8", "replace") if name == "MESSAGE" and text is not None else b""
            for name, _ in fields
        ]

    @classmethod
    def fits(cls, lines: Sequence[bytes]) -> bool:
        names = {match[1] for line in lines if (match := cls._FIELD.fullmatch(line))}
        return {b"MESSAGE", b"_TRANSPORT"} <= names


def _most_lines_match(lines: Sequence[bytes], fits: Callable[[bytes], object]) -> bool:
    """Return whether more than half of the lines fit."""
    return sum(1 for line in lines if fits(line)) * 2 > len(lines)


def _starts(pattern: bytes) -> Callable[[Sequence[bytes]], bool]:
    """Return a test whether most lines begin with a pattern."""
    compiled = re.compile(pattern)
    return lambda lines: _most_lines_match(lines, compiled.match)


_TIME: Final = rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?(?:Z|[+-]\d\d:\d\d)"
#: What replaces newlines in a text that Python, rsyslog or a paste has made one line of.
_LOST_NEWLINE: Final = re.compile(
    rb"(?<!\\)\\n|#012|\r(?=[A-Z][a-z]{2} [ \d]\d \d\d:)|(?<!kernel:)[ \r](?=\[ *\d+\.\d{6}\] )"
)
#: `[gpu01] ` before a line of `dmesg`; torchrun tags its ranks in the same way.
_HOST_TAG: Final = rb"\[(?!rank|default)([A-Za-z][\w.-]{0,60}\d)\] (?=\[ *\d+\.\d{6}\] )"
_FRAME: Final = rb"(?:\xe2\x94\x82|\xe2\x95\x91|\|)"


def _has_lost_newlines(line: bytes) -> bool:
    return not line.startswith((b"{", b"[{")) and len(_LOST_NEWLINE.findall(line)) > 1


#: Whether the first lines have a form, and what removes it; the first that fits counts.
_FORMS: Final[tuple[tuple[Callable[[Sequence[bytes]], bool], Callable[..., Layer]], ...]] = (
    (_starts(rb"[ \t]*> ?"), lambda _: _Pattern(rb"^[ \t]*(?:> ?)+")),
    (
        _starts(rb"[ \t]*[-*] `.*`[ \t\r]*$"),
        lambda _: _Pattern(rb"^[ \t]*[-*] `(.*)`[ \t]*(\r?)$", rb"\1\2"),
    ),
    (
        _starts(rb"[ \t]*" + _FRAME + rb".*" + _FRAME + rb"[ \t\r]*$"),
        lambda _: _Pattern(
            rb"^[ \t]*" + _FRAME + rb" ?(.*?)[ \t]*" + _FRAME + rb"[ \t\r]*$", rb"\1"
        ),
    ),
    (_starts(_TIME + rb" std(?:out|err) [FP] "), lambda _: _Cri()),
    (_starts(_TIME + rb" \{\w+="), lambda _: _Pattern(rb"^(\S+) \{[^}\n]*\} ", rb"\1 ")),
    (_JsonLines.fits, lambda _: _JsonLines()),
    (_JsonExport.fits, lambda _: _JsonExport()),
    (_JsonTexts.fits, lambda _: _JsonTexts()),
    (_JsonObjects.fits, lambda _: _JsonObjects()),
    (_JournalFields.fits, lambda _: _JournalFields()),
    (lambda lines: _Csv(lines).fits, _Csv),
    (_HostSections.fits, lambda _: _HostSections()),
    (_starts(_HOST_TAG), lambda _: _Pattern(rb"^" + _HOST_TAG, rb"\1: ")),
    (_Html.fits, lambda _: _Html()),
    (
        lambda lines: _most_lines_match(lines, _has_lost_newlines),
        lambda _: _Pattern(_LOST_NEWLINE.pattern, b"\n"),
    ),
)


def _layer_around(lines: Sequence[bytes]) -> Callable[..., Layer] | None:
    return next((make for fits, make in _FORMS if fits(lines)), None)


#: What follows a machine's name, a file and line number or a time; removed only if a form that
#: Outrider recognizes follows it.
_NAMED_PREFIXES: Final = (rb"\[pod/[\w.-]+/[\w.-]+\] ", rb"[\w.-]+ +\| ", rb"[\w./-]+:(?:\d+:)? ?")
_PREFIXES: Final = (rb"[ \t]+", _TIME + rb" ", _TIME + rb" [\w./-]+ ", *_NAMED_PREFIXES)
_NAME_BEFORE: Final = re.compile(rb"\[?[A-Za-z./][\w./-]*(?=[\]:]| +\|)")


def _prefix_before(lines: Sequence[bytes], depth: int = 2) -> Callable[..., Layer] | None:
    """Return what removes the prefix behind which lines have a known form, if there is one."""
    known = sum(map(_is_kernel_record, lines))
    if known * 2 > len(lines):
        return None
    for prefix in _PREFIXES if depth else ():
        pattern = re.compile(prefix)
        if not _most_lines_match(lines, pattern.match):
            continue
        rest = [line[_end(pattern.match(line)) :] for line in lines]
        known_behind = sum(map(_is_kernel_record, rest))
        is_known = known_behind > 2 * known and known_behind * 4 > len(lines)
        names = {match[0] for line in lines if (match := _NAME_BEFORE.match(line))}
        is_of_machines = is_known or any(b"| NVIDIA-SMI " in line for line in rest)
        if is_of_machines and len(names) > 1 and prefix in _NAMED_PREFIXES:
            return None  # only these names tell the machines apart
        if is_known or _layer_around(rest) or _prefix_before(rest, depth - 1):
            return lambda _, prefix=prefix: _Pattern(rb"^" + prefix)
    return None


def _is_kernel_record(line: bytes) -> bool:
    return split_record(line[:1024].decode("utf-8", "replace")) is not None
