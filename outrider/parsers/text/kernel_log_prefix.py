"""Prefixes of kernel log lines (dmesg, journal, syslog, /dev/kmsg), and who wrote the line.

A message counts as the kernel's only if its prefix says so. A process can print the text of a
kernel message to standard output, which ends up in the journal, or write it to /dev/kmsg, which
gives it facility 1.

Kernel lines also appear inside the lines of other programs: `kubectl logs`, JSON of containers,
CSV, quoted mail. `split_wrapped` finds where the kernel's text begins, by a known prefix or by the
first words of a driver's message.
"""

import json
import re
from calendar import timegm
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final

from outrider.base.system.nesting import (
    load_json,
)
from outrider.parsers.text.prefixes import RANK_TAG, stamp

_MONTHS: Final = {
    name: number
    for number, name in enumerate(
        ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"), 1
    )
}
#: The same in lower case in German, French, Spanish, Italian, Portuguese, Dutch and Russian.
_LOCAL_MONTHS: Final = {
    name: number
    for number, names in enumerate(
        (
            "jan janv ene gen янв",
            "feb févr fev фев",
            "mar mär mrz mars mrt мар",
            "apr avr avril abr апр",
            "mai may mag mei мая май",
            "jun juin giu июн",
            "jul juil lug июл",
            "aug août ago авг",
            "sep sept set сен",
            "oct okt ott out окт",
            "nov ноя",
            "dec dez déc dic дек",
        ),
        1,
    )
    for name in (*names.split(), f"{number}月", f"{number}월")
}
_TAG: Final = r"(?: ?\[ *[TC]\d+\])?"
#: Before the time: `<6>`, or `kern :err : ` of dmesg --decode.
_WHO: Final = r"(?:<(?P<priority>\d+)>)?(?:(?P<facility>\w+) *:\w+ *: ?)?"
#: Seconds since the previous line, of dmesg --show-delta and journalctl -o short-delta.
_DELTA: Final = r"(?: <[ \d.]+>)?"

#: `[seconds]`, optionally the thread's tag, optionally `host kernel: `.
_DMESG: Final = re.compile(
    rf"{_WHO}\[ *(?P<seconds>\d+\.\d+){_DELTA}\]{_TAG} ?"
    r"(?! ?\[[^\]]{1,99}\] +\S+ +UCX  )"  # its lines begin with seconds in brackets, too
    r"(?:(?P<host>[\w.-]+) kernel: )?(?P<message>.*)",
    re.DOTALL,
)
_DMESG_T: Final = re.compile(
    rf"{_WHO}\[\w{{3}} (?P<month>\w{{3}}) +(?P<day>\d+) (?P<clock>\d\d:\d\d:\d\d)"
    rf" (?P<year>\d{{4}}){_DELTA}\]{_TAG} ?(?:(?P<host>[\w.-]+) kernel: )?(?P<message>.*)",
    re.DOTALL,
)
_DMESG_H: Final = re.compile(
    rf"{_WHO}\[(?:(?P<month>\w{{3}}) ?(?P<day>\d+) (?P<clock>\d\d:\d\d)"
    rf"|\s*[+<]\s*(?P<delta>\d+\.\d+)>?)\]{_TAG} ?(?P<message>.*)",
    re.DOTALL,
)
#: dmesg --time-format iso: no host name, six digits after a comma, and the time zone.
_DMESG_ISO: Final = re.compile(
    rf"{_WHO}(?P<date>\d{{4}}-\d\d-\d\d)T(?P<time>\d\d:\d\d:\d\d),(?P<fraction>\d{{6}})"
    rf"(?P<zone>[+-]\d\d:\d\d){_TAG}"
    r" (?P<message>.*)",
    re.DOTALL,
)
#: dmesg --decode --notime.
_DMESG_X: Final = re.compile(
    r"(?P<facility>kern|user|mail|daemon|auth|syslog|lpr|news|uucp|cron|authpriv|ftp|local\d) *:"
    r"(?:emerg|alert|crit|err|warn|notice|info|debug) *: ?(?P<message>.*)",
    re.DOTALL,
)
_KMSG: Final = re.compile(
    r"(?P<priority>\d{1,3}),(?P<sequence>\d+),(?P<micros>\d+),[^;]*;(?P<message>.*)", re.DOTALL
)
_SYSLOG: Final = re.compile(
    r"(?:<(?P<priority>\d+)>)?(?:1 )?\[?(?:"
    r"(?P<month>\w{3}| ?\d[月월]|[^\W\d]{3,5}\.?) +(?P<day>\d+) (?P<clock>\d\d:\d\d:\d\d)"
    r"(?:\.(?P<part>\d+))?"
    r"|(?:\w{3} )?(?P<date>\d{4}-\d\d-\d\d)[T ](?P<time>\d\d:\d\d:\d\d)(?:[.,](?P<fraction>\d+))?"
    r"(?: ?(?P<zone>Z|UTC|[A-Z]{2,5}|[+-]\d\d:?\d\d))?"
    r"|(?P<unix>\d{9,10}\.\d+)"
    # RFC 3164, or RFC 5424
    r")\]? (?:(?P<host>[\w.-]+) |(?=kernel: ))(?:kern\.\w+ |INFO |NOTICE |WARNING |ERR |CRIT )?"
    r"kernel(?:(?:\[\d+\])?:| \S+ \S+ (?:-|\[[^\]]*\])) "
    rf"(?:\[ *(?P<seconds>\d+\.\d+)\]{_TAG} ?)?(?P<message>.*)",
    re.DOTALL,
)
#: What syslog writes to all terminals, and a journal that was cut before the writer's name.
_BROADCAST: Final = re.compile(
    r" ?kernel: ?(?:\[ *(?P<seconds>\d+\.\d+)\] ?)?(?P<message>.*)", re.DOTALL
)
#: talosctl dmesg: `10.0.0.7: kern: warning: [2026-03-12T07:10:02.123456789Z]: `. The number of a
#: line may precede it.
_TALOS: Final = re.compile(
    r"(?:\d+:(?=[\d.]{7,15}: ))?(?P<host>[\w.:-]+): (?P<facility>\w+): *\w+: "
    r"\[(?P<date>\d{4}-\d\d-\d\d)T(?P<time>\d\d:\d\d:\d\d)"
    r"(?:\.(?P<fraction>\d+))?(?P<zone>Z|[+-]\d\d:\d\d)\]: (?P<message>.*)",
    re.DOTALL,
)
#: `host: ` of pdsh and clush, or `file:` or `file:12:` of grep, before one of the prefixes above.
_OUTER: Final = re.compile(
    r"(?P<outer>[\w./-]+):(?:\d+:)? ?(?=\[ *\d+\.\d+\]|\[\w{3} |\d+,\d+,\d+,"
    r"|<\d+>\[|\w{3} +\d+ \d\d:|\d{4}-\d\d-)"
)
_ESCAPE: Final = re.compile(r"\\x([0-9a-fA-F]{2})")
#: Year of a time stamp without one; a leap year, so that 29 February is valid.
_YEAR: Final = 2000


@dataclass(frozen=True, slots=True)
class KernelRecord:
    """One kernel message without its prefix.

    `t` is in seconds on the log's own clock (since boot, or since 1970), None if the line has no
    time. `outer_t` is the time at which another program logged the line, on that program's clock.
    """

    t: float | None
    host: str | None
    message: str
    delta: float | None = None
    outer_t: float | None = None


def split_record(
    line: str, *, bare: bool = False, user_records: bool = False
) -> KernelRecord | None:
    """Split the prefix off a line; return None if the kernel did not write the line.

    Args:
        line: one line, without its newline.
        bare: accept lines without any prefix (`dmesg -t`) if they are not indented.
        user_records: accept records that a process wrote to /dev/kmsg (facility 1); for end-to-end
            tests.
    """
    first = line[:1]
    if first == "{" and not line[1:2].isdigit():  # `{1}` numbers a record of the firmware
        return _journal_json(line, user_records)
    if outer := _OUTER.match(line):
        inner = split_record(line[outer.end() :], user_records=user_records)
        name = outer["outer"]  # a file, a host, or only a line number
        host = None if "/" in name or "." in name or name.isdecimal() else name
        return inner and KernelRecord(inner.t, inner.host or host, inner.message, inner.delta)
    for pattern, read in _FORMS:
        if match := pattern.match(line):
            return read(match, user_records)
    if bare and (match := _BROADCAST.match(line)):
        seconds = float(match["seconds"]) if match["seconds"] else None
        return KernelRecord(seconds, None, match["message"])
    return KernelRecord(None, None, line) if bare and first not in (" ", "\t", "") else None


def _is_kernel(priority: str | None, facility: str | None, user_records: bool) -> bool:
    """Return whether the facility is the kernel's, which is 0.

    The priority is facility * 8 + level.
    """
    if facility not in (None, "kern"):
        return user_records and facility == "user"
    number = int(priority) >> 3 if priority else 0
    return number == 0 or (user_records and number == 1)


def _read_dmesg(match: re.Match[str], user_records: bool) -> KernelRecord | None:
    if not _is_kernel(match["priority"], match["facility"], user_records):
        return None
    return KernelRecord(float(match["seconds"]), match["host"], match["message"])


def _read_dmesg_t(match: re.Match[str], user_records: bool) -> KernelRecord | None:
    if not _is_kernel(match["priority"], match["facility"], user_records):
        return None
    t = _epoch(int(match["year"]), match["month"], match["day"], match["clock"])
    return KernelRecord(t, match["host"], match["message"])


def _read_dmesg_h(match: re.Match[str], user_records: bool) -> KernelRecord | None:
    if not _is_kernel(match["priority"], match["facility"], user_records):
        return None
    if match["delta"]:
        return KernelRecord(None, None, match["message"], float(match["delta"]))
    return KernelRecord(
        _epoch(_YEAR, match["month"], match["day"], f"{match['clock']}:00"), None, match["message"]
    )


def _read_dmesg_iso(match: re.Match[str], user_records: bool) -> KernelRecord | None:
    if not _is_kernel(match.groupdict().get("priority"), match["facility"], user_records):
        return None
    year, month, day = match["date"].split("-")
    return KernelRecord(
        _epoch(int(year), int(month), day, match["time"], match["fraction"], match["zone"]),
        None,
        match["message"],
    )


def _read_talos(match: re.Match[str], user_records: bool) -> KernelRecord | None:
    record = _read_dmesg_iso(match, user_records)
    return record and KernelRecord(record.t, match["host"], record.message)


def _read_dmesg_x(match: re.Match[str], user_records: bool) -> KernelRecord | None:
    return (
        KernelRecord(None, None, match["message"])
        if _is_kernel(None, match["facility"], user_records)
        else None
    )


def _read_kmsg(match: re.Match[str], user_records: bool) -> KernelRecord | None:
    if not _is_kernel(match["priority"], None, user_records):
        return None
    message = _ESCAPE.sub(lambda escape: chr(int(escape[1], 16)), match["message"])
    return KernelRecord(int(match["micros"][:18]) / 1e6, None, message)


def _read_syslog(match: re.Match[str], user_records: bool) -> KernelRecord | None:
    if not _is_kernel(match["priority"], None, user_records):
        return None
    # The wall clock, not the seconds since boot that may follow it: those start again at a boot.
    t: float | None
    if match["unix"]:
        t = float(match["unix"])
    elif match["date"]:
        year, month, day = match["date"].split("-")
        t = _epoch(int(year), int(month), day, match["time"], match["fraction"], match["zone"])
    else:
        t = _epoch(_YEAR, match["month"], match["day"], match["clock"], match["part"])
    return KernelRecord(t, match["host"], match["message"])


_FORMS: Final = (
    (_DMESG, _read_dmesg),
    (_DMESG_T, _read_dmesg_t),
    (_KMSG, _read_kmsg),
    (_SYSLOG, _read_syslog),
    (_DMESG_H, _read_dmesg_h),
    (_DMESG_ISO, _read_dmesg_iso),
    (_DMESG_X, _read_dmesg_x),
    (_TALOS, _read_talos),
)
#: Forms that need not say who wrote the line.
_WITHOUT_WRITER: Final = (_DMESG, _DMESG_T, _DMESG_H, _DMESG_ISO)


def is_kernel_log(line: str) -> bool:
    """Return whether a line has the form of a kernel log; a program may have written it."""
    if line[:1] == "{":
        return '"_TRANSPORT"' in line and _journal_json(line, user_records=True) is not None
    if outer := _OUTER.match(line):
        line = line[outer.end() :]
    return any(pattern.match(line) for pattern, _ in _FORMS)


def has_unknown_writer(line: str) -> bool:
    """Return whether a line of dmesg does not say who wrote it.

    It may be a program's, written to /dev/kmsg.
    """
    match = next((match for pattern in _WITHOUT_WRITER if (match := pattern.match(line))), None)
    if match is None or match.groupdict().get("host"):
        return False
    return match["priority"] is None and match["facility"] is None


@lru_cache(maxsize=1024)  # the lines of a flood have the same time
def _epoch(
    year: int,
    month: str | int,
    day: str,
    clock: str,
    part: str | None = None,
    zone: str | None = None,
) -> float | None:
    """Return seconds since 1970, or None for a date that does not exist."""
    number = month if isinstance(month, int) else _MONTHS.get(month)
    number = number or _LOCAL_MONTHS.get(str(month).strip(" .").lower())
    hours, minutes, seconds = (int(word) for word in clock.split(":"))
    if (
        not number
        or not 1 <= number <= 12
        or not 1 <= int(day) <= 31
        or hours > 23
        or not 1970 <= year <= 9999
    ):
        return None
    t = timegm((year, number, int(day), hours, minutes, seconds, 0, 0, 0)) + (
        float(f"0.{part[:9]}") if part else 0.0
    )
    if zone and zone[0] in "+-":
        digits = zone[1:].replace(":", "")
        t -= (1 if zone[0] == "+" else -1) * (int(digits[:2]) * 3600 + int(digits[2:]) * 60)
    return t


def _journal_json(line: str, user_records: bool) -> KernelRecord | None:
    """Parse a record of `journalctl -o json`.

    The transport says that the record came through /dev/kmsg, the facility whether the kernel wrote
    it; a process can forge neither. journald takes the first word of a process's record as its
    identifier, so that word is put back.
    """
    try:
        entry = load_json(line)
    except ValueError:
        return None
    if not isinstance(entry, dict) or entry.get("_TRANSPORT", "kernel") != "kernel":
        return None
    if "_TRANSPORT" not in entry and entry.get("SYSLOG_IDENTIFIER") != "kernel":
        return None
    message = _journal_text(entry.get("MESSAGE"))
    facility = str(entry.get("SYSLOG_FACILITY", "0"))
    if message is None or not (facility == "0" or (user_records and facility == "1")):
        return None
    if facility == "1" and isinstance(name := entry.get("SYSLOG_IDENTIFIER"), str):
        message = f"{name}: {message}"
    boot = entry.get("_SOURCE_MONOTONIC_TIMESTAMP")
    real = entry.get("__REALTIME_TIMESTAMP")
    stamp = next((str(value)[:18] for value in (real, boot) if str(value or "").isdecimal()), None)
    host = entry.get("_HOSTNAME")
    return KernelRecord(
        int(stamp) / 1e6 if stamp else None, host if isinstance(host, str) else None, message
    )


def _journal_text(value: Any) -> str | None:
    """Return the text of a message.

    journald writes invalid UTF-8 as a list of byte values.
    """
    if isinstance(value, str):
        return value
    if isinstance(value, list) and all(isinstance(byte, int) and 0 <= byte < 256 for byte in value):
        return bytes(value).decode("utf-8", "replace")
    return None


#: Where one of the prefixes that `split_record` recognizes may begin.
_PREFIX: Final = re.compile(
    r"\[ *\d+\.\d|\[\w{3} ?\w{0,3} +\d+ \d\d:|\[\w{3}\d\d \d\d:|\[ *[+<] *\d|<\d{1,3}>"
    r"|\b\d{1,3},\d+,\d+,|\b(?:kern|user|daemon|syslog) *:\w+ *: "
    r"|\b[A-Z][a-z]{2} [ \d]\d \d\d:\d\d:\d\d|\b\d{4}-\d\d-\d\d[T ]\d\d:"
)
#: Positions of a line at which an inner prefix is tried.
_POSITIONS_MAX: Final = 8
#: How only messages of the kernel and its drivers begin.
_MESSAGE: Final = re.compile(
    r"NVRM: |nvidia-nvswitch\d+: SXid|nvidia_dev_xid: Xid|\bXid \((?:PCI:)?[0-9a-fA-F]{4,8}:"
    r"|\bmlx5_(?:core|ib) [0-9a-f]{4,8}:|\bpcieport [0-9a-f]{4}:|Kernel panic - not syncing"
    r"|(?:Memory cgroup out|Out) of memory: Kill|\boom-kill:constraint=|EDAC MC\d"
    r"|(?:INFO: )?task \S{1,64}:\d+ blocked for more than |watchdog: BUG: soft lockup"
    r"|BUG: (?:unable|kernel) |\bnvme nvme\d|EXT4-fs |\bXFS \(|\bnfs: server |\bLustreError: "
    r"|\bmce: \[Hardware Error\]|\bamdgpu [0-9a-f]{4}:|\binfiniband (?:efa_|rdmap)\w{1,20}: "
)
#: A program wrote the text after `train.sh[4411]: `, or after syslog's `TIME HOST PROGRAM: `.
_PROGRAM: Final = re.compile(
    r"(?:^|[\s\"'>|])(?!kernel\[)[A-Za-z_][\w./@-]{0,63}\[\d+\]: ?$"
    r"|(?:[A-Z][a-z]{2} [ \d]\d [\d:.]{8,15}|\d{4}-\d\d-\d\d[T ][\d:.,]{8,18}\S{0,6}) "
    r"[\w.-]{1,63} (?!kernel\b)[\w./@-]{1,63}: ?$"
)
#: A journal record of what a process printed.
_PRINTED: Final = re.compile(r"_TRANSPORT\W{1,6}(?!kernel)\w")
#: The rest of a quoted text, in JSON or in CSV.
_QUOTED: Final = re.compile(r'(?:[^"\\]|\\.|"")*+')


#: Reports of a fault that are relevant whatever else the line says.
_FAULT_REPORT: Final = re.compile(
    r"NVRM: *Xid|\bS?Xid \((?:PCI|[0-9a-fA-F]{4,8}:)|fallen off the bus|RmInitAdapter failed"
    r"|Kernel panic - not syncing|of memory: Kill(?:ed)? process"
)
#: Detail rows that follow the first row of an NVSwitch error.
_DETAILS: Final = re.compile(r"SXid \(.{1,40}?: ?\d+, (?:Severity \d|Data \{)")


def is_unread_report(line: str) -> bool:
    """Return whether a line that gave no signal still reports a fault.

    A line that names a program as its writer does not count.
    """
    report = _FAULT_REPORT.search(line)
    if report is None or _DETAILS.search(line):
        return False
    if is_kernel_log(line) and split_record(line) is None:
        return False  # the prefix names a program as the writer
    return not names_program(line[: report.start()])


def is_program_report(line: str) -> bool:
    """Return whether a program, not the kernel, wrote a line that reports a fault."""
    report = _FAULT_REPORT.search(line)
    return report is not None and names_program(line[: report.start()])


def split_wrapped(line: str) -> KernelRecord | None:
    """Return the kernel's record inside another program's line, or None.

    None also if a program wrote the text. Time and host are those of the inner prefix. Without an
    inner prefix, `outer_t` is the time before the text.
    """
    for start in _prefix_positions(line):
        text = _unquoted(line, start)
        if (record := split_record(text)) is not None:
            begin = _MESSAGE.search(record.message)
            if begin is None or begin.start() == 0:
                return None if names_program(line[:start]) else record
        elif is_kernel_log(text):
            return None
    begin = _MESSAGE.search(line)
    if begin is None or names_program(line[: begin.start()]):
        return None
    when = stamp(line[: begin.start()])
    message = _unquoted(line, begin.start())
    return KernelRecord(None, None, message, outer_t=when.seconds if when else None)


def begins_as_kernel_message(text: str) -> bool:
    """Return whether a text without a prefix begins as messages of the kernel do."""
    return _MESSAGE.match(text) is not None


def names_program(before: str) -> bool:
    """Return whether the text before a kernel message says that a program wrote it.

    It does if it has a tag with a process id, a rank, or a journal's transport other than the
    kernel.
    """
    return bool(_PROGRAM.search(before) or RANK_TAG.search(before) or _PRINTED.search(before))


def _prefix_positions(line: str) -> Iterator[int]:
    for count, match in enumerate(_PREFIX.finditer(line), 1):
        if match.start() > 0:
            yield match.start()
        if count == _POSITIONS_MAX:
            return


def _unquoted(line: str, start: int) -> str:
    """Return the line from `start` on; of a quoted text only the rest, unescaped."""
    text = line[start:]
    quotes = line.count('"', 0, start) - line.count('\\"', 0, start)
    if quotes % 2 == 0:
        return text
    quoted = _QUOTED.match(text)
    text = quoted[0] if quoted else text
    try:
        text = str(json.loads(f'"{text}"'))
    except ValueError:
        text = text.replace('""', '"')
    return text.partition("\n")[0]
