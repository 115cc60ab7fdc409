"""Parse the reports of `nvidia-smi -q [-x]`, `dcgmi diag -j`, `sinfo` and `sacct` into fields.

Of `ibstat` and of the tables of `nvidia-smi` and `dcgmi diag`, only a form without any complaint is
a report. The others are read line by line, as they are inside a log
(`catalogue/messages/tools.toml`).

A field becomes a line `TOOL NAME: VALUE`. What it means is in `catalogue/messages/reports.toml`.

Sources: nvsmi_device_v12.dtd and nvidia-smi(1); DCGM 2 to 4 (`dcgmi/Diag.cpp`); sinfo(1), sacct(1);
ibstat(8).
"""

import csv
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple
from xml.parsers import expat

from outrider.base.system.nesting import (
    NESTING_MAX,
    TOO_DEEP,
    TooDeepError,
    load_json_at,
)
from outrider.parsers.text.parallel_shell import outputs_by_host, text_of
from outrider.parsers.text.tables import delimiter_of


class Field(NamedTuple):
    """One value of a report, the number of its line, and what it is about.

    `title_line` is where its report begins, for `nvidia-smi -q`; otherwise 0.
    """

    text: str
    line: int
    node: str | None = None
    gpu: int | None = None
    pci: str | None = None
    job: str | None = None
    title_line: int = 0


class ReportError(ValueError):
    """A report is cut off or damaged, or says that its tool did not run."""


Reader = Callable[[str], Iterator[Field]]

#: Begins the field with the number of GPUs that the driver has.
ATTACHED_GPUS: Final = "nvidia-smi attached_gpus: "

_XML: Final = re.compile(r"\A(?:.*\n){0,6}?\s*(?:<\?xml.*|<!DOCTYPE.*)?<nvidia_smi_log>")
_QUERY: Final = re.compile(r"\A(?:.*\n){0,3}?=+NVSMI LOG=+")
#: How a query begins whose title was not copied.
_FIRST_GPU: Final = re.compile(r"\s*GPU [\dA-Fa-f]{8}:\S+ *\n +\w")
_QUERY_LINE: Final = re.compile(r"\s|$|GPU [\dA-Fa-f]{4,8}:|[A-Z][\w ]{1,40} {2,}: |=+NVSMI")
#: What comes between the reports of several machines: the command, a ruler or a name in one.
_BETWEEN_QUERIES: Final = re.compile(
    r".{0,200}[$#%] (?:ssh \S+ )?(?:sudo )?nvidia-smi -[qa]|[-=#*]{2,200}+ ?[\w.-]{0,64}+ ?[-=#*]*"
)
_DCGM: Final = re.compile(r'\A(?:.*\n){0,3}?\s*\{[\s\S]{0,20000}?"DCGM (?:GPU )?Diagnostic"\s*:')
_PCI: Final = re.compile(r"([\dA-Fa-f]{4,8}):([\dA-Fa-f]{2}:[\dA-Fa-f]{2})\.\d")
_SEVERAL: Final = "has several reports, of which only the first was read: save each in its own file"
_NO_PART: Final = "line {} is no part of the report, and was not read: save it apart: {!r}"
#: An empty prompt, or a fence of Markdown.
_AFTER_REPORT: Final = re.compile(r"|`{3}|\S{0,200}(?: \S{1,200})? ?[$#%]")
_WORD: Final = re.compile(r"\S+")
_NODE_COLUMNS: Final = ("NODELIST", "HOSTNAMES")
#: Neither a year, as at the end of a date, nor a column of `squeue`.
_NODE_LIST: Final = re.compile(r"(?!\d+\W*$)[^()]*$")
_CELLS: Final = {
    "TIMESTAMP": re.compile(r"\d[-:/.]\d|^\d{4}|^(?:Unknown|None|N/A)?$"),
    "NODES": re.compile(r"^\d"),
    "STATE": re.compile(r"^(?:[A-Za-z]|$)"),
}
#: The states of sinfo(1) but for `unknown`, by their first letters. `*` marks a silent node.
_KNOWN_STATE: Final = re.compile(
    r"(?i)alloc|block|boot|cloud|comp|down|dra?i?n|fail|fut|idle|inval|maint|mix|no_?t?_?resp|npc"
    r"|perf|pla?n|pow|reboot|res|\w+\*"
)
#: Who cancelled a job, perhaps cut to the width of the column.
_CANCELLED_BY: Final = re.compile(r"(?<=CANCELLED) (?:by \S+|(?:by?)?\+)")
#: Lines that may precede a table: the command, and the date that `sinfo -l` prints.
_LINES_BEFORE_MAX: Final = 3
#: Slurm's names of columns, as people write them again: `Job ID`, `exit_code`.
_SPACED_NAME: Final = re.compile(r"\b(JOB|EXIT|NODE)[ _](ID|NAME|CODE|LIST)\b")
#: What people put between the columns of `sinfo -o` and `sacct --delimiter`.
_SEPARATOR: Final = re.compile(r"[|;,]")
#: Columns that only describe nodes.
_INVENTORY_COLUMNS: Final = frozenset({"CPUS", "MEMORY", "GRES", "PARTITION"})
IBSTAT_LINE: Final = re.compile(
    r"CA '[\w.-]{1,64}'|Port \d{1,3}:|State: Active|Physical state: LinkUp"
    r"|(?:CA type|Number of ports|(?:Firm|Hard)ware version|(?:Node|System image|Port) GUID|Rate"
    r"|(?:Base|SM) lid|LMC|Capability mask|Link layer):.{0,40}"
)
#: The bars at the ends of a row may have been removed, as those of any pasted table are.
DCGM_TABLE_LINE: Final = re.compile(
    r"Successfully ran diagnostic for group\.|[+|]? ?[-=]{3}.{0,200}"
    r"|(?:\| )?(?:Diagnostic +\| Result"
    r"|(?:DCGM Version|Driver Version Detected|[GC]PU Device IDs Detected) +\|.{0,200}"
    r"|[\w /]{0,40}\| (?:GPU\d{1,2}: )?(?:Pass|Skip)(?: - (?:All|GPUs?: [\d, ]{1,80}))?"
    r")(?: *\|)?"
)
#: The first row of a GPU in the table of nvidia-smi, which ends with its uncorrectable errors.
_SMI_GPU_ROW: Final = re.compile(
    rf"\| *{_PCI.pattern} +(?:On|Off|N/A) *\| *(?P<ecc>[^|\n]{{0,30}})"
)
_SMI_TEMPERATURE: Final = re.compile(r" (\d{1,3})C +P\d")
#: A border, the date above the table, a prompt, or a row without a complaint.
SMI_TABLE_LINE: Final = re.compile(
    r"[+|]?[-=]{3}[-=+|]{0,200}|[A-Z][a-z]{2} [A-Z][a-z]{2} +\d\d? [\d:]{8} \d{4}|[^|]{0,200}[$#]"
    r"|(?!.*(?:ERR!|Error|GPU is lost|requires reset|iB +\| +\d+ +[1-9]\d* \|))"
    r"(?:.{0,200}\|.{0,200}|NVIDIA-SMI \d.{0,200}|(?:Processes|MIG devices):(?: +GPU Memory)?"
    r"|(?:GPU +(?:GI|PID)|ID +ID) .{0,200}|No (?:running processes|MIG devices) found"
    r"|\d{1,2} .{0,200}(?:\dMiB|N/A|Not Supported))"
)


def reader_of(head: str) -> Reader | None:
    """Return the reader of the report that a file begins with; None if it is not one report."""
    if "<nvidia_smi_log>" in head and _XML.match(head):
        return _read_xml
    if "NVSMI LOG" in head and (title := _QUERY.match(head)):
        rest = head[title.end() :].split("\n")[:-1]
        return _read_whole_query if all(map(_is_query_line, rest)) else None
    if _FIRST_GPU.match(head) and all(map(_is_query_line, head.split("\n")[:-1])):
        return _read_whole_query
    if ' Diagnostic"' in head and _DCGM.match(head):
        return _read_dcgm
    for line in head.split("\n", _LINES_BEFORE_MAX)[:_LINES_BEFORE_MAX]:
        if _is_header(line):
            return _read_table
    if "State: Active" in head and _has_only(head, IBSTAT_LINE):
        return _read_ibstat
    if "| Result" in head and _has_only(head, DCGM_TABLE_LINE):
        return _read_dcgm_table
    if "NVIDIA-SMI " in head and _is_plain_smi_table(head):
        return _read_smi_table
    return _refuse_inventory if _is_inventory(head) else None


def _is_query_line(line: str) -> bool:
    return bool(_QUERY_LINE.match(line) or _BETWEEN_QUERIES.fullmatch(line.rstrip()))


def is_of_hosts(head: str) -> bool:
    """Return whether a text has reports by machine that cannot be read line by line."""
    if not any(
        title in head for title in ("<nvidia_smi_log>", "NVSMI LOG", ' Diagnostic"', "-SMI ")
    ):
        return False
    readers = {reader_of(text_of(lines)) for host, lines in outputs_by_host(head).items() if host}
    return readers == {_read_smi_table} or bool(
        readers & {_read_xml, _read_whole_query, _read_dcgm}
    )


def _has_only(text: str, form: re.Pattern[str]) -> bool:
    """Return whether all lines have a form, but for a command in the first one."""
    first, *rest = filter(None, map(str.strip, text.split("\n")))
    is_command = (
        re.search(
            r"(?:^|[$#] )(?:sudo )?(?:ibstat|dcgmi diag)\b|^(?:.*[$#%>!] ?)?(?:sudo )?nvidia-smi$",
            first,
        )
        is not None
    )
    return all(map(form.fullmatch, rest if is_command else (first, *rest)))


def _read_ibstat(text: str) -> Iterator[Field]:
    if not _has_only(text, IBSTAT_LINE) or len(re.findall(r"Port \d", text)) > text.count("State"):
        raise ReportError("is cut off, or has other lines than those of active ports")
    for number, line in enumerate(text.split("\n"), 1):
        if "State: " in line:
            yield Field(f"ibstat {line.strip()}", number)


def _read_dcgm_table(text: str) -> Iterator[Field]:
    if not _has_only(text, DCGM_TABLE_LINE) or not re.search(r"\+-+\+-+\+$", text.rstrip()[-200:]):
        raise ReportError(
            "is cut off, or has other lines than those of passed tests: "
            "give the whole table, down to its last border"
        )
    for number, line in enumerate(text.split("\n"), 1):
        if "Pass" in line:
            yield Field(f"dcgmi {line.strip('| ').partition('|')[0].strip()}: Pass", number)


def _is_plain_smi_table(text: str) -> bool:
    counts = [row["ecc"].strip() for row in _SMI_GPU_ROW.finditer(text)]
    is_plain = bool(counts) and set(counts) <= {"0", "N/A", "Off", "On", "Off*", "On*", "0*"}
    return is_plain and _has_only(text, SMI_TABLE_LINE)


def _read_smi_table(text: str) -> Iterator[Field]:
    rows = list(_SMI_GPU_ROW.finditer(text))
    if not _is_plain_smi_table(text) or "---" not in text[rows[-1].end() :]:
        raise ReportError("is cut off, or has other lines than those of GPUs without an error")
    yield from smi_table_fields(text)


def smi_table_fields(text: str) -> Iterator[Field]:
    """Yield the uncorrectable errors and the temperature of each GPU in nvidia-smi's table."""
    pci = None
    for number, line in enumerate(text.split("\n"), 1):
        if row := _SMI_GPU_ROW.search(line):
            pci = address(line)
            message = f"nvidia-smi table/volatile_uncorr_ecc: {row['ecc'].strip()}"
            yield Field(message, number, pci=pci)
        elif heat := _SMI_TEMPERATURE.search(line):
            yield Field(f"nvidia-smi temperature/gpu_temp: {heat[1]} C", number, pci=pci)


def _is_inventory(head: str) -> bool:
    """Return whether a text is a table of `sinfo` that does not have the nodes' states."""
    header, _, rest = head.partition("\n")
    names = _names(header)
    if not (
        header.isupper() and set(names) & set(_NODE_COLUMNS) and set(names) & _INVENTORY_COLUMNS
    ):
        return False
    return all(_cells(header, "", line) for line in rest.split("\n")[:-1] if line.strip())


def _refuse_inventory(_text: str) -> Iterator[Field]:
    raise ReportError("is a table of sinfo without the column STATE: add %T to its format")


def address(text: str) -> str | None:
    """Return the first PCI address in a text as `dddd:bb:dd`."""
    match = _PCI.search(text)
    return match and f"{int(match[1], 16):04x}:{match[2].lower()}"


def _read_xml(text: str) -> Iterator[Field]:
    start = text.index("<nvidia_smi_log>")  # without the prologue, no entity can be declared
    lines_before = text.count("\n", 0, start)
    parser = expat.ParserCreate()
    parser.buffer_text = True
    fields: list[Field] = []
    path: list[str] = []
    gpus: list[str | None] = []

    def begin(name: str, attributes: dict[str, str]) -> None:
        path.append(name)
        if len(path) > NESTING_MAX:
            raise ReportError(TOO_DEEP)
        if len(path) == 2 and name == "gpu":
            gpus.append(address(attributes.get("id", "")))

    def value(data: str) -> None:
        is_of_gpu = len(path) > 2 and path[1] == "gpu"
        if data.strip() and (is_of_gpu or path[1:] == ["attached_gpus"]):
            message = f"nvidia-smi {'/'.join(path[2:] or path[1:])}: {data.strip()}"
            line = lines_before + parser.CurrentLineNumber
            pci = gpus[-1] if is_of_gpu else None
            fields.append(Field(message, line, pci=pci, title_line=lines_before + 1))

    parser.StartElementHandler = begin
    parser.EndElementHandler = lambda _name: path.pop()
    parser.CharacterDataHandler = value
    body, end, rest = text[start:].partition("</nvidia_smi_log>")
    try:
        parser.Parse(body + end, True)
    except expat.ExpatError as error:
        yield from fields
        where = lines_before + error.lineno
        raise ReportError(f"its XML is cut off or damaged in line {where}") from None
    yield from fields
    if "<nvidia_smi_log>" in rest:
        raise ReportError(_SEVERAL)
    _check_rest(text, len(text) - len(rest))


def _check_rest(text: str, end: int) -> None:
    """Refuse to pass over anything but prompts and fences after the end of a report."""
    for number, line in enumerate(text[end:].split("\n"), text.count("\n", 0, end) + 1):
        if not _AFTER_REPORT.fullmatch(line.strip()):
            raise ReportError(_NO_PART.format(number, line.strip()[:200]))


def _read_whole_query(text: str) -> Iterator[Field]:
    yield from read_query(text)
    start = max(text.find("NVSMI LOG"), 0)
    for number, line in enumerate(text[start:].split("\n")[1:], text.count("\n", 0, start) + 2):
        if not (_is_query_line(line) or _AFTER_REPORT.fullmatch(line.strip())):
            raise ReportError(_NO_PART.format(number, line.strip()[:200]))
    # Only a report without `-d` has the BIOS's version, and it ends each GPU with its processes.
    for report in text.split("NVSMI LOG"):
        _, is_full, last = report.rpartition("VBIOS Version")
        if is_full and "Processes" not in last:
            raise ReportError("is cut off: give the whole output of nvidia-smi -q")


def read_query(text: str) -> Iterator[Field]:
    """Yield the fields of the GPUs in the output of `nvidia-smi -q`."""
    pci = None
    title = 1
    headings: list[tuple[int, str]] = []
    for number, line in enumerate(text.split("\n"), 1):
        if "=NVSMI LOG=" in line:
            title = number
        elif line.startswith("Attached GPUs"):
            yield Field(ATTACHED_GPUS + line.partition(":")[2].strip(), number, title_line=title)
        elif line.startswith("GPU "):
            pci = address(line)
            headings.clear()
        if pci is None or not line[:1].isspace() or not line.strip():
            continue
        indent = len(line) - len(line.lstrip())
        headings = [heading for heading in headings if heading[0] < indent]
        if len(headings) >= NESTING_MAX:
            raise ReportError(TOO_DEEP)
        name, has_value, value = " ".join(line.split()).partition(" : ")
        headings.append((indent, "_".join(name.lower().split())))
        if has_value:
            path = "/".join(heading for _, heading in headings)
            yield Field(f"nvidia-smi {path}: {value.strip()}", number, pci=pci, title_line=title)


def _read_dcgm(text: str) -> Iterator[Field]:
    try:
        whole, end = load_json_at(text, text.index("{"))
        report = whole.get("DCGM Diagnostic") or whole.get("DCGM GPU Diagnostic") or {}
        statuses = (
            text.count("\n", 0, match.start()) + 1 for match in re.finditer('"status"', text)
        )
        for category in report.get("test_categories") or ():
            for test in category["tests"]:
                yield from _dcgm_results(test, statuses)
        if error := report.get("runtime_error"):
            raise ReportError(f"the diagnostic did not run to its end: {str(error)[:200]}")
        if ' Diagnostic"' in text[end:]:
            raise ReportError(_SEVERAL)
        _check_rest(text, end)
    except ReportError:
        raise
    except TooDeepError:
        raise ReportError(TOO_DEEP) from None
    except ValueError, LookupError, AttributeError, TypeError:
        raise ReportError("its JSON is cut off, or not that of `dcgmi diag -j`") from None


def _dcgm_results(test: dict[str, Any], lines: Iterator[int]) -> Iterator[Field]:
    """Yield the results of one test; its summary only if no GPU's result has the same status."""
    results = test.get("results") or []
    summary = [test["test_summary"]] if "test_summary" in test else []
    for result in results + summary:
        line = next(lines, 1)
        status = str(result["status"])
        is_repeated = result in summary and any(result["status"] == status for result in results)
        if is_repeated or status.lower().startswith(("skip", "not run")):
            continue
        warnings = result.get("warnings") or []
        messages = [
            str(warning.get("warning", "") if isinstance(warning, dict) else warning)
            for warning in (warnings if isinstance(warnings, list) else [warnings])
        ]
        number = next(
            (result[key] for key in ("entity_id", "gpu_id", "gpu_ids") if key in result), ""
        )
        is_gpu = result.get("entity_group", "GPU") == "GPU" and str(number).isdecimal()
        text = " ".join(f"dcgmi {test['name']}: {status}: {' '.join(messages)}".split()).rstrip(":")
        yield Field(text, line, gpu=int(number) if is_gpu else None)


def _names(header: str) -> list[str]:
    plain = _SPACED_NAME.sub(r"\1\2", header.upper().replace('"', ""))
    return _SEPARATOR.sub(" ", plain).split()


def _is_header(line: str) -> bool:
    if not re.fullmatch(r'[A-Za-z_:/()|;,"\t ]+', line.strip()):
        return False
    names = set(_names(line))
    is_of_nodes = bool(names & set(_NODE_COLUMNS)) and bool(names & {"STATE", "REASON"})
    is_queue = "JOBID" in names and not names & {"EXITCODE", "ELAPSED"}
    return not is_queue and (is_of_nodes or {"JOBID", "STATE"} <= names)


def _read_table(text: str) -> Iterator[Field]:
    lines = text.split("\n")
    first = next(number for number, line in enumerate(lines) if _is_header(line))
    header = lines[first]
    ruler = lines[first + 1] if "".join(lines[first + 1 : first + 2]).startswith("--") else ""
    caveat = None
    for number, line in enumerate(lines[first + 1 + bool(ruler) :], first + 2 + bool(ruler)):
        if not line.strip():
            continue
        if not ruler and _is_header(line):
            header = line
            continue
        row = _cells(header, ruler, line)
        job = row.get("JOBID")
        node = next((row[name] for name in _NODE_COLUMNS if row.get(name)), None)
        if job is not None:
            if not (job[:1].isdecimal() and re.match(r"[A-Z_]{5}", row.get("STATE", ""))):
                raise ReportError(f"line {number} is not a row of its table")
            state = row["STATE"].split()[0].rstrip("+")
            lost = node if state == "NODE_FAIL" and re.fullmatch(r"[\w.-]+", node or "") else None
            message = f"sacct {state}: {row.get('EXITCODE', '')}"
            yield Field(message, number, node=lost, job=job.split(".")[0])
        elif node is not None and _is_row_of_nodes(row, node):
            reason = row.get("REASON", "none")
            message = f"sinfo {row.get('STATE') or 'down'}"  # `sinfo -R` lists only such nodes
            yield Field(message if reason == "none" else f"{message}: {reason}", number, node=node)
            if not (caveat or _KNOWN_STATE.match(row.get("STATE") or "down")):
                caveat = f"line {number} gives {node} the state {row['STATE']!r}: no sign of health"
        elif row.get("NODES") != "0":
            raise ReportError(f"line {number} is not a row of its table")
    if caveat:
        raise ReportError(caveat)


def _is_row_of_nodes(row: dict[str, str], node: str) -> bool:
    """Return whether cells have their columns' forms; with a reason, any line has enough words."""
    forms = ((_CELLS[name], row[name].strip()) for name in _CELLS.keys() & row)
    return bool(_NODE_LIST.match(node)) and all(form.search(cell) for form, cell in forms)


def _cells(header: str, ruler: str, line: str) -> dict[str, str]:
    """Return a row by the names of its columns. Only a reason and a state may contain blanks."""
    names = _names(header)
    if "|" in header:
        cells = [cell.strip().strip('"') for cell in line.split("|")]
        return dict(zip(names, cells, strict=False))
    if separator := delimiter_of(header):
        # A list of nodes has commas in its brackets, and a reason at the end may have anything.
        most = len(names) - 1 if names[-1:] == ["REASON"] else 0
        cells = re.split(rf"{separator}(?![\d,-]{{1,400}}\])", line, maxsplit=most)
        if f'{separator}"' in f"{separator}{line}":  # a spreadsheet has quoted its cells
            with suppress(csv.Error):
                cells = next(csv.reader([line], delimiter=separator))
        if not "".join(cells[len(names) :]).strip():  # `sacct -p` ends a row with a separator
            del cells[len(names) :]
        is_whole = len(cells) == len(names)
        return dict(zip(names, map(str.strip, cells), strict=True)) if is_whole else {}
    if ruler:
        spans = (word.span() for word in _WORD.finditer(ruler))
        return {name: line[a:b].strip() for name, (a, b) in zip(names, spans, strict=False)}
    words = _CANCELLED_BY.sub("", line).split()
    extra = len(words) - len(names)
    if "REASON" in names and extra > 0:
        at = names.index("REASON")
        words[at : at + extra + 1] = [" ".join(words[at : at + extra + 1])]
    is_whole = len(words) == len(names) or (len(words) == len(names) - 1 and "0" in words)
    return dict(zip(names, words, strict=False)) if is_whole else {}
