"""The ways in which collectors, terminals, exports and people write the lines of a log.

`AROUND_LINES` puts text around the lines of any log; `KERNEL_FORMS` writes kernel messages as the
tools that print them. Hosts, names and times are invented.
"""

import csv
import io
import json
import re
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

#: When the first line of a log was written.
START: Final = 1_773_000_000.0
HOST: Final = "gn-3"

Lines = list[str]


def moment(number: int) -> datetime:
    """Return the time at which a collector stored line `number`."""
    return datetime.fromtimestamp(START + number * 0.25, UTC)


def iso(number: int, digits: int = 9) -> str:
    return moment(number).strftime("%Y-%m-%dT%H:%M:%S.%f") + "0" * (digits - 6) + "Z"


def as_json(**fields: object) -> str:
    """Return one JSON object per line, with `<`, `>` and `&` escaped as by Go's encoder."""
    text = json.dumps(fields)
    for sign in "<>&":
        text = text.replace(sign, f"\\u{ord(sign):04x}")
    return text


def each(form: Callable[[int, str], str]) -> Callable[[Lines], str]:
    """Return a function that writes each line by itself."""
    return lambda lines: "".join(f"{form(number, line)}\n" for number, line in enumerate(lines))


def as_csv(lines: Lines) -> str:
    page = io.StringIO()
    writer = csv.writer(page, quoting=csv.QUOTE_ALL, lineterminator="\n")
    writer.writerow(["timestamp", "host", "message"])
    writer.writerows(
        [moment(number).strftime("%Y-%m-%d %H:%M:%S"), HOST, line]
        for number, line in enumerate(lines)
    )
    return page.getvalue()


def as_cloudwatch_events(lines: Lines) -> str:
    events = [
        {"timestamp": int(moment(number).timestamp() * 1000), "message": line, "ingestionTime": 1}
        for number, line in enumerate(lines)
    ]
    return json.dumps({"events": events, "nextForwardToken": "f/1"}, indent=4) + "\n"


#: Text around the lines of any log.
AROUND_LINES: Final[dict[str, Callable[[Lines], str]]] = {
    "kubectl logs --timestamps": each(lambda n, line: f"{iso(n)} {line}"),
    "kubectl logs --prefix": each(lambda n, line: f"[pod/{HOST}-logs/reader] {line}"),
    "containerd": each(lambda n, line: f"{iso(n)} stdout F {line}"),
    "docker": each(lambda n, line: as_json(log=line + "\n", stream="stderr", time=iso(n))),
    "docker compose": each(lambda n, line: f"reader-1  | {line}"),
    "fluent-bit": each(
        lambda n, line: as_json(
            date=moment(n).timestamp(), log=line, kubernetes={"host": HOST, "pod_name": "reader"}
        )
    ),
    "fluentd": each(
        lambda n, line: f"{iso(n, 6)}\tnode.log\t" + json.dumps({"message": line, "host": HOST})
    ),
    "Loki, text": each(lambda n, line: f'{iso(n)} {{job="node", host="{HOST}"}} {line}'),
    "Loki, JSON": each(
        lambda n, line: json.dumps({"labels": {"host": HOST}, "line": line, "timestamp": iso(n)})
    ),
    "CloudWatch, tail": each(lambda n, line: f"{iso(n, 6)} {HOST}/messages {line}"),
    "CloudWatch, events": as_cloudwatch_events,
    "Elasticsearch": each(
        lambda n, line: json.dumps(
            {"_index": "logs", "_source": {"@timestamp": iso(n), "message": line, "host": HOST}}
        )
    ),
    "Google Cloud": each(
        lambda n, line: json.dumps(
            {"insertId": f"a{n}", "severity": "INFO", "textPayload": line, "timestamp": iso(n)}
        )
    ),
    "Splunk": each(lambda n, line: json.dumps({"preview": False, "result": {"_raw": line}})),
    "CSV": as_csv,
    "quoted": each(lambda n, line: f"> {line}"),
    "quoted twice": each(lambda n, line: f">> > {line}"),
    "indented": each(lambda n, line: f"    {line}"),
    "in a code block": lambda lines: "```text\n" + "".join(f"{line}\n" for line in lines) + "```\n",
    "a list": each(lambda n, line: f"- `{line}`"),
    "a table": each(lambda n, line: f"| {HOST} | {line} |"),
    "a terminal's frame": each(lambda n, line: f"\u2502{line}\u2502"),
    "HTML": each(
        lambda n, line: line.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    ),
    "CRLF": each(lambda n, line: f"{line}\r"),
    "byte order mark": lambda lines: "\ufeff" + "".join(f"{line}\n" for line in lines),
    "colours": each(lambda n, line: f"\x1b[31m{line}\x1b[0m"),
    "grep -n": each(lambda n, line: f"{n + 12}:{line}"),
    "grep -H": each(lambda n, line: f"/var/log/node.log:{line}"),
    "pdsh": each(lambda n, line: f"{HOST}: {line}"),
    "Ansible": lambda lines: (
        json.dumps({"stdout_lines": lines}, indent=4).replace("\n]", "\n    ]") + "\n"
    ),
    "after a chat": lambda lines: (
        "hi, it died again this night, can you have a look?\n\n"
        + "".join(f"{line}\n" for line in lines)
        + "\nthanks a lot\n"
    ),
}


def syslog_time(t: float) -> str:
    return datetime.fromtimestamp(START + t, UTC).strftime("%b %e %H:%M:%S")


def wall(t: float) -> str:
    return datetime.fromtimestamp(START + t, UTC).isoformat(timespec="microseconds")[:-6]


def micros(t: float) -> int:
    return round((START + t) * 1e6)


def journal(t: float, text: str) -> dict[str, str]:
    return {
        "__REALTIME_TIMESTAMP": str(micros(t)),
        "_HOSTNAME": HOST,
        "_TRANSPORT": "kernel",
        "SYSLOG_FACILITY": "0",
        "SYSLOG_IDENTIFIER": "kernel",
        "PRIORITY": "4",
        "MESSAGE": text,
    }


def export(t: float, text: str) -> str:
    return "".join(f"{key}={value}\n" for key, value in journal(t, text).items())


def verbose(t: float, text: str) -> str:
    fields = "".join(f"    {key}={value}\n" for key, value in journal(t, text).items())
    stamp = datetime.fromtimestamp(START + t, UTC).strftime("%a %Y-%m-%d %H:%M:%S.%f UTC")
    return f"{stamp} [s=1a;i=2;b=3;m=4;t=5;x=6]\n{fields.rstrip()}"


def dated(t: float) -> str:
    return datetime.fromtimestamp(START + t, UTC).strftime("%a %b %e %H:%M:%S %Y")


#: Kernel messages as tools print them: seconds since the first line and the message -> a record.
KERNEL_FORMS: Final[dict[str, Callable[[float, str], str]]] = {
    "dmesg": lambda t, text: f"[{t:12.6f}] {text}",
    "dmesg -T": lambda t, text: f"[{dated(t)}] {text}",
    "dmesg -T of a host": lambda t, text: f"[{dated(t)}] {HOST} kernel: {text}",
    "dmesg -t": lambda t, text: text,
    "dmesg -x": lambda t, text: f"kern  :warn  : [{t:12.6f}] {text}",
    "dmesg -r": lambda t, text: f"<4>[{t:12.6f}] {text}",
    "dmesg --time-format iso": lambda t, text: f"{wall(t).replace('.', ',')}+00:00 {text}",
    "dmesg --json": lambda t, text: (
        "      {\n"
        f'         "pri": 4,\n         "time": {t:.6f},\n         "msg": {json.dumps(text)}\n'
        "      },"
    ),
    "/dev/kmsg": lambda t, text: f"4,{int(t * 10)},{int(t * 1e6)},-;{text}",
    "syslog": lambda t, text: f"{syslog_time(t)} {HOST} kernel: [{t:12.6f}] {text}",
    "RFC 5424": lambda t, text: f"<4>1 {wall(t)}Z {HOST} kernel - - - {text}",
    "RFC 5424 with data": lambda t, text: (
        f'<4>1 {wall(t)}+00:00 {HOST} kernel - - [meta sequenceId="7"] {text}'
    ),
    "journalctl": lambda t, text: f"{syslog_time(t)} {HOST} kernel: {text}",
    "journalctl -o short-iso": lambda t, text: f"{wall(t)[:19]}+0000 {HOST} kernel: {text}",
    "journalctl -o short-full": lambda t, text: (
        f"{datetime.fromtimestamp(START + t, UTC).strftime('%a %Y-%m-%d %H:%M:%S UTC')}"
        f" {HOST} kernel: {text}"
    ),
    "journalctl -o short-monotonic": lambda t, text: f"[{t:12.6f}] {HOST} kernel: {text}",
    "journalctl -o short-unix": lambda t, text: f"{START + t:.6f} {HOST} kernel: {text}",
    "journalctl -o json": lambda t, text: json.dumps(journal(t, text)),
    "journalctl -o json-pretty": lambda t, text: json.dumps(journal(t, text), indent=8),
    "journalctl -o export": lambda t, text: export(t, text),
    "journalctl -o verbose": verbose,
    "talosctl dmesg": lambda t, text: f"10.0.0.7: kern: warning: [{wall(t)}Z]: {text}",
}

_MESSAGE: Final = re.compile(r"\[ *(\d+(?:\.\d+)?)\] (.*)", re.DOTALL)


def in_kernel_form(text: str, form: Callable[[float, str], str]) -> str:
    """Return a log of `[seconds] message` lines in another form."""
    records = []
    for line in text.splitlines():
        match = _MESSAGE.fullmatch(line)
        records.append(form(float(match[1]), match[2]) if match else line)
    return "".join(f"{record}\n" for record in records)
