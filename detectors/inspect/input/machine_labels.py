"""Assign kernel lines without a host name to machines, using shell prompts, file names and tags."""

import re
from bisect import bisect
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import takewhile
from typing import Final, NamedTuple

from detectors.inspect.input.sources import Source
from outrider.base.host_names import HostNames
from outrider.parsers.text.kernel_log_prefix import begins_as_kernel_message, is_kernel_log

#: A shell's prompt with its command, what `head` and `tail` print above each file, or a title
#: that ends in a numbered name, such as `=== gpu1 ===` or `On node 2:`; or the title of a report.
_HEADING: Final = re.compile(
    rb"\n(?:(?:\([\w.-]{1,40}\) )?\[?[\w.-]{1,32}+@(?P<host>[\w.-]{1,253})"
    rb"(?:[: ][^\n$#%]{0,200})?[$#%] ?(?P<command>.{0,200})|==> (?P<file>\S{1,300}) <=="
    rb"|[=#*> -]{0,80}+(?P<title>(?:[A-Za-z]{1,12} ){0,3}[A-Za-z][A-Za-z._-]{0,60} ?\d[\w.-]{0,60})"
    rb"[:=#*< -]{0,80}+\r?(?=\n)"
    rb"|[=| ]{0,80}+(?P<tool>NVSMI LOG(?==)|NVIDIA-SMI(?= \d)))"
)
#: Any other prompt, command or sentence that may show whose lines follow, in lower case.
_MACHINE_HINT_PATTERN: Final = re.compile(
    r"(?<![a-z_/=-])(?:dmesg|journalctl|kern(?:el)?[. ]log|syslog|ssh|node|host(?:name)?|machine"
    r"|server|box)(?![a-z_])|节点|机器|服务器"
    r"|\b(?:on|from|of|for|at) (?!cuda|rank|step|epoch)[a-z][a-z._-]{0,60}\d"
    r"|^\W{0,8}[a-z][a-z._-]{0,60}\d[\w.-]{0,60}(?::\S{0,80} ?)?[$#%>] "
    r"|^\D{0,80}[a-z]-?\d\D{0,80}:$"
    r"|^[=#*-]{2,80} ?[a-z][\w.-]{0,60} ?[=#*-]{0,80}$"
)
#: Lines above a report in which such words are looked for, and the longest line that may have them.
_LINES_ABOVE: Final = 200
_SENTENCE_CHARS_MAX: Final = 160
#: A program's own line: it has a time or a rank, or is a part of a traceback.
_PROGRAM_LINE_PATTERN: Final = re.compile(
    r"^\W{0,9}(?:\d|rank|file |kern +:|srun:|slurmstepd)|^[\s{]|\d:\d\d:\d|nccl |error|warning|numa"
)
_TRAINING_TERM_PATTERN: Final = re.compile(
    r"(?i)(?<![a-z])(?:epoch|step|iter\w*|fold|stage|phase|trial) ?\d"
)
_SSH: Final = re.compile(r"\bssh (?:-[tqTn]+ )*(?:[\w.-]+@)?(\w[\w.-]*) ")
_READS_OWN_LOG: Final = re.compile(
    r"(?:sudo )?(?:dmesg|journalctl|\w+-smi|ib(?:stat|v_|dev)|dcgmi (?!.*--host)"
    r"|(?:cat|tail|z?grep) .*/var/log/(?:kern|syslog|messages|dmesg))"
)
_TAG: Final = re.compile(r"\[?([\w./-]{1,300}+)\]?(?::(?:\d{1,9}:)?\s*|\s+\|\s*|\s+)")
_KERNEL_LINE_PATTERN: Final = re.compile(
    r"kernel: |[\w-]{1,30} [0-9a-f]{4}:[0-9a-f]{2}:[0-9a-f]{2}\.\d: "
)
#: The parts of a file's name that describe what it holds, and how it was rotated and packed.
_GENERIC_LOG_NAME_PATTERN: Final = re.compile(
    r"(?:^|[._-])(?:dmesg|kern|kernel|kmsg|syslog|messages|journal|log|txt|out|gz|xz)"
    r"(?:[.-]?\d+)*(?![a-z])"
)
_HOST: Final = re.compile(r"[A-Za-z][\w.-]*\d[\w.-]*|\d{1,3}(?:\.\d{1,3}){3}")
#: Syslog's host after a date in any language, and what is between the cells of a table.
_AFTER_ANY_DATE: Final = re.compile(
    r"\d:\d\d:\d\d (?![AP]M |[A-Z]{3,4} )([A-Za-z][\w.-]*) kernel: "
)
_BETWEEN_CELLS: Final = re.compile(r'"? *[;,|\t] *"?')
_PREFIX_CHARS_MAX: Final = 300
#: After so many reports, fewer lines above each are searched.
_FLOOD: Final = 200
_LINES_IN_A_FLOOD: Final = 3
_SAME_DIGITS: Final = bytes.maketrans(b"023456789", b"111111111")
_LABELS_SHOWN: Final = 4
#: What any machine may call itself.
NO_NAMES: Final = frozenset({"localhost", "localhost.localdomain", "(none)", "127.0.0.1", "[::1]"})


class MachineLabel(NamedTuple):
    """Where a line comes from, and the machine that this names, if any."""

    text: str
    host: str | None


class Spellings:
    """Gives each machine the name by which it was first seen."""

    def __init__(self, known: Iterable[str] = ()) -> None:
        self._hosts = HostNames()
        self._by_spelling: dict[str, str] = {}
        #: A machine -> its name with a domain, in lower case; another domain is another machine.
        self._full_names: dict[str, str] = {}
        for name in known:
            self._hosts.add(name)
            self._by_spelling.setdefault(name.casefold(), name)
            if "." in name:
                self._full_names[name] = name.casefold()

    def host(self, name: str) -> str:
        """Return the machine that a name means, whatever its case and domain."""
        folded = name.casefold()
        if folded not in self._by_spelling:
            host = self._hosts.find(name) or name
            if "." in name and self._full_names.setdefault(host, folded) != folded:
                host = name
                self._full_names[name] = folded
            self._hosts.add(host)
            self._by_spelling[folded] = host
        return self._by_spelling[folded]

    def full_names(self) -> dict[str, str]:
        """Return a name with a domain for each machine whose short name fits another one too."""
        return {
            host: self._full_names[host]
            for short in self._ambiguous()
            if (host := self._by_spelling[short]) in self._full_names and "." not in host
        }

    def notes(self) -> list[str]:
        """Return which machine was taken for each name that fits several."""
        return [
            f"{short!r} fits machines of several domains, and is taken for "
            f"{self._full_names.get(self._by_spelling[short], 'one more machine')}"
            for short in self._ambiguous()[:_LABELS_SHOWN]
        ]

    def _ambiguous(self) -> list[str]:
        """Return the names without a domain that were also seen with several."""
        counts = Counter(name.partition(".")[0] for name in self._full_names.values())
        return [short for short in counts if counts[short] > 1 and short in self._by_spelling]


class MachineLabels:
    """The labels of the lines of kernel logs, which are read block by block."""

    def __init__(self) -> None:
        self._numbers = [0]
        self._headings = [MachineLabel("", None)]
        #: Searching for titles is slow, so it ends with a file's first block if that has none.
        self._may_have_titles = True
        #: The machines that labels have named.
        self.hosts: dict[str, None] = {}
        self._unnamed: dict[str, None] = {}
        self.spellings = Spellings()
        #: The current block, its lines once they are needed, and the number of the first.
        self._block = b""
        self._lines: list[bytes] = []
        self._first = 1
        #: The last line above which a sentence was looked for, and the newest such with its line.
        self._searched = 0
        self._sentence = (0, "")
        self._reports = 0
        #: The titles of the reports in this file; a second one may be of another machine.
        self._tools: set[str] = set()

    def begin_file(self, name: str, host: str | None = None) -> None:
        """Forget the headings of the file before."""
        self._headings = [MachineLabel(name, host)]
        self._may_have_titles = True
        self._tools = set()
        self._numbers = [0]
        self._searched = 0
        self._sentence = (0, "")

    def begin_block(self, first: int, block: bytes) -> None:
        """Find the prompts and headings of the block that begins with line `first`."""
        self._block = block
        self._lines = []
        self._first = first
        del self._numbers[:-1]
        del self._headings[:-1]
        if not (self._may_have_titles or b"@" in block or (b"<" in block and b" <==" in block)):
            return
        self._may_have_titles &= first > 1
        counted = 0
        for match in _HEADING.finditer(b"\n" + block):
            first += block.count(b"\n", counted, match.start())
            counted = match.start()
            parts = (group.decode("utf-8", "replace") for group in match.groups(b""))
            host, command, file, title, tool = parts
            if tool in self._tools:
                title = f"the report at line {first}"
            elif tool:
                self._tools.add(tool)
                continue
            elif _TRAINING_TERM_PATTERN.search(title):
                continue
            if title:  # it may as well name a run or a GPU
                self._may_have_titles = True
                label = MachineLabel(title, self._headings[-1].host)
            else:
                label = (
                    _label_from_name(file) if file else _label_from_prompt(host, command.strip())
                )
            self._numbers.append(first)
            self._headings.append(label)

    def host_of(self, number: int, line: str) -> str | None:
        """Return the machine of a line of the current block, or None if no label names one."""
        label = _in_unknown_prefix(line) or self._tag(line) or self._label_above(number)
        if label.host in NO_NAMES:
            label = self._label_above(number)
        is_named = label.host not in NO_NAMES
        label = label._replace(
            host=self.spellings.host(label.host) if label.host and is_named else None
        )
        if label.host is not None:
            self.hosts[label.host] = None
        elif len(self._unnamed) <= _LABELS_SHOWN:
            self._unnamed[label.text] = None
        return label.host

    def _label_above(self, number: int) -> MachineLabel:
        """Return the nearest heading, or a later sentence that may name another machine."""
        self._reports += 1
        self._find_sentence(number, _LINES_ABOVE if self._reports <= _FLOOD else _LINES_IN_A_FLOOD)
        index = bisect(self._numbers, number) - 1
        heading = self._headings[index]
        line, sentence = self._sentence
        if line <= self._numbers[index] or heading.host in sentence.split():
            return heading
        remote = _SSH.search(sentence)
        return MachineLabel(sentence, remote[1] if remote and "dmesg" in sentence else None)

    def _find_sentence(self, number: int, most: int) -> None:
        self._lines = self._lines or self._block.split(b"\n")
        for at in range(number - 1, max(self._searched, self._first - 1, number - most - 1), -1):
            line = self._lines[at - self._first]
            if len(line) <= _SENTENCE_CHARS_MAX and _may_name_machine(line.translate(_SAME_DIGITS)):
                self._sentence = (at, line.decode("utf-8", "replace").strip())
                break
        self._searched = number

    def _tag(self, line: str) -> MachineLabel | None:
        tag = _TAG.match(line)
        if tag is None or tag[1] in ("NVRM", "kernel", "kern", "INFO"):
            return None
        if tag[1][0].isdigit() and not _HOST.match(tag[1]):
            return None  # a time, or the number of a line
        label = _label_from_name(tag[1])
        rest = line[tag.end() :]
        is_kernels = (
            _KERNEL_LINE_PATTERN.match(rest)
            or begins_as_kernel_message(rest)
            or is_kernel_log(rest)
        )
        return label if is_kernels or label.host in self.hosts else None

    def notes(self, *, is_node_known: bool) -> list[str]:
        """Return what was assumed about lines with different labels."""
        notes = self.spellings.notes()
        if len(self.hosts) > 1:
            notes.append(f"machines are named by prompts, tags or files: {listed(self.hosts)}")
        if len(self._unnamed) > 1 and not is_node_known:
            notes.append(
                f"the lines of {listed(self._unnamed)} name no machine, and are taken for "
                "one machine's: if they are of several, inspect each by itself"
            )
        return notes


def _in_unknown_prefix(line: str) -> MachineLabel | None:
    """Return the host after an unknown date, or the cells that may be one in an unknown table."""
    if syslog := _AFTER_ANY_DATE.search(line, 0, _PREFIX_CHARS_MAX):
        return MachineLabel(syslog[1], syslog[1])
    cells = _BETWEEN_CELLS.split(line[:_PREFIX_CHARS_MAX].lstrip('"'))
    for at, cell in enumerate(cells[2:], 2):  # a single cell before the message is a tag
        if (
            _KERNEL_LINE_PATTERN.match(cell)
            or begins_as_kernel_message(cell)
            or is_kernel_log(cell)
        ):
            names = " ".join(filter(_HOST.fullmatch, cells[:at]))
            return MachineLabel(names, None) if names else None
    return None


@lru_cache(maxsize=1024)
def _may_name_machine(line: bytes) -> bool:
    text = line.decode("utf-8", "replace").rstrip()
    if _PROGRAM_LINE_PATTERN.search(text.lower()) or not _MACHINE_HINT_PATTERN.search(text.lower()):
        return False
    return not (
        _KERNEL_LINE_PATTERN.match(text) or begins_as_kernel_message(text) or is_kernel_log(text)
    )


def listed(names: dict[str, None]) -> str:
    """Return the first few labels in quotes."""
    return ", ".join(map(repr, list(names)[:_LABELS_SHOWN])) + " .." * (len(names) > _LABELS_SHOWN)


def file_names(sources: Sequence[Source]) -> dict[Source, str]:
    """Return a name for the machine of each file: its stem, or its path if others share that."""
    stems = {source: source.path.stem if source.path else "stdin" for source in sources}
    counts = Counter(stems.values())
    return {source: stem if counts[stem] == 1 else source.name for source, stem in stems.items()}


def hosts_of_files(names: Sequence[str]) -> dict[str, str | None]:
    """Return the machines of three or more files that are named like `n1.log` or `n1/dmesg`."""
    parts = [name.split("/") for name in names]
    shared = len(list(takewhile(lambda level: len(set(level)) == 1, zip(*parts, strict=False))))
    hosts = {name: _label_from_name(name.split("/", shared)[-1]).host for name in names}
    return hosts if len(set(hosts.values()) - {None}) == len(names) > 2 else {}


def _label_from_prompt(host: str, command: str) -> MachineLabel:
    """Return the label of a command's output; a saved file may be of any machine."""
    remote = _SSH.search(command)
    own = host if _READS_OWN_LOG.match(command) else None
    return MachineLabel(f"{host}: {command}", remote[1] if remote else own)


@lru_cache(maxsize=1024)
def _label_from_name(name: str) -> MachineLabel:
    """Return the label of a tag or a path, which names a machine if one part has a number."""
    parts = (_GENERIC_LOG_NAME_PATTERN.sub("", part).strip("._-") for part in name.split("/"))
    hosts = set(filter(_HOST.fullmatch, parts))
    return MachineLabel(name, hosts.pop() if len(hosts) == 1 and name[:4] != "pod/" else None)
