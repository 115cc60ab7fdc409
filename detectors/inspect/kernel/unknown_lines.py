"""Find kernel lines that look like errors but match no rule and no catalogue entry.

They identify no fault. They prevent a healthy verdict, and are quoted for the reader. All patterns
expect lines in lower case.
"""

import re
from collections.abc import Sequence
from itertools import chain, islice
from typing import Final

from detectors.inspect.findings import EvidenceLine
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unknown_lines import different_lines
from outrider.catalogue.message_book import MessageBook
from outrider.parsers.kernel.kernel_log import BUG_REPORT, KernelLog, has_prefixes
from outrider.parsers.text.kernel_log_prefix import (
    KernelRecord,
    is_program_report,
    split_record,
    split_wrapped,
)
from outrider.parsers.text.mentions import without_mentions
from outrider.parsers.text.prefixes import stamp
from outrider.parsers.training.scanner import parse_line
from outrider.parsers.training.trailing_errors import (
    is_only_a_notice,
    reports_fatal_end,
    reports_tool_error,
)

#: Different lines that are read at the end of a log, besides one line of each form before.
LAST_LINES_MAX: Final = 2000
#: Drivers try many things that fail in the first seconds after a boot.
PROBING_SECONDS: Final = 60.0
#: A boot alone prints several hundred lines, so a shorter text is somebody's choice of lines.
EXCERPT_LINES_MAX: Final = 100

_BOOT: Final = "Linux version "
#: Accelerators, RDMA cards and NVMe.
_MAIN_DEVICE: Final = (
    r"nvrm|nvidia|nvswitch|amdgpu|\bkfd|ascend|devdrv|habana|\baccel\d|neuron|\bmlx\d|\bib[_\d]"
    r"|infiniband|\bhfi1|\befa\b|\bcxi|\bnvme"
)
#: Parts whose errors count during a boot too: those devices, and shared storage.
_MAIN_PART: Final = re.compile(rf"{_MAIN_DEVICE}|lustre|\blnet|gpfs|mmfs|beegfs|weka|\[error\]")
#: What a command's error is about, unless it is in a path or in `No space left on device`.
_DEVICE: Final = re.compile(
    rf"(?<![\w/.-])(?:{_MAIN_DEVICE}|(?<!left on )(?:device|adapter|hca|gpu)s?\b)"
)
#: Any device on the PCI bus, and the layers for disks, networks and memory.
_OTHER_PART: Final = re.compile(
    r"\b[0-9a-f]{4}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]|\[drm|bnxt|rdma|\b(?:bond|eth|en[ops]|md|ata)\d"
    r"|raid|multipath|\bnfs|rpc|ceph|cifs|\bnmi\b|\bmce\b|\bedac|\baer\b|\bdmar|amd-vi|iommu|smmu"
    r"|^sd \d|scsi|\dsas|btrfs|\bxfs|ext4|\bzfs|jbd2|memory|\bcpu|thermal"
)
#: Plain searches, which are many times faster than a pattern, choose the lines for `_TROUBLE`.
_STEMS: Final = (
    *("err", "fail", "fault", "not", "n't", "unable", "time", "lost", "hang", "hung", "stuck"),
    *("corr", "abort", "reset", "bad", "broken", "dead", "crit", "exce", "assert", "fatal", "kill"),
    *("panic", "unrec", "unhealthy", "abnormal", "illegal", "malicious", "degraded", "out", "nmi"),
    *("fffffff", "nvrm", "+0x", "bug", "warning", "[#", "call trace", "(first)", "aer_", "oom"),
    *("no usable", "no available", "core dumped"),
)
_TROUBLE: Final = re.compile(
    r"errors?\b|(?<![a-z])(?:err\b|fail(?:ed|ure|ing|s)?\b|fault|could ?n[o']t|can(?:no|')t"
    r"|unable to|timed? ?out|lost\b|h[au]ng\b|stuck|corrupt|uncorrect|abort|resett|bad\b|broken"
    r"|dead\b|critical|exceeded|exception|assert|fatal|kill(?:ed|ing)|unrecover|unhealthy|abnormal"
    r"|illegal|malicious|degraded|not (?:ready|respond|set in)|out of memory|oom\b|sending nmi"
    r"|(?:gpu|engine|to|hard|chip) reset|without any active|response:0xf{8})|\(first\)|aer_status"
    r"|\bno (?:usable|available)"
)
#: Trouble whatever part it is of. NVIDIA's driver is silent after its start, and the kernel prints
#: its frames only with a fault. `RIP` is where a warning or an oops happened.
_ALWAYS: Final = re.compile(
    r"^nvrm: (?!.*(?:loading|serial number|persistence|received event|gpu at |vga|console))"
    r"|\+0x\w+/0x\w+ \[nvidia|^rip: .{0,200} \[(?:amdgpu|mlx5_|ib_|efa|lustre|lnet)"
    r"|^bug: |\[hardware error\]|error records from previous boot"
)
_STACK: Final = re.compile(r"^warning: cpu: |^call trace:|^rip: |\w\+0x\w+/0x")
#: Settings, names of features, devices that training does not use, and what healthy drivers try.
_HARMLESS: Final = re.compile(
    r"harmless|ignor(?:ed|ing)|fall(?:ing|s)? ?back|deprecat|command line:|taint|optional"
    r"|(?:\bno (?:\w+ ){0,2}|(?:^| )0 (?:\w+ ){0,2}|without )(?:error|failure)|rc = -2$"
    r"|error (?:handl|report|record |injec|containment cap)|errors=|timeout(?:\s*=|\s+:| set| pol)"
    r"|\bacpi\b|firmware bug|apparmor|\baudit\b|\busb|hci\b|hci_|bluetooth|wifi|\bwl|\bsnd_|\bhid"
    r"|i2c|ucsi|edid|hdmi|backlight|crtc|regulatory|\beisa\b|^systemd|aspm|oom killer (?:en|dis)"
    r"|\bdev(?:ice)? (?:fd|sr|loop)\d|\(loop\d|write_(?:zeroes|same)|\(discard\)|pat configur"
    r"|failed to assign \[io|\[io .*assign|derive routing|tsc calibration|\(con state open\)"
    r"|^\((?:ii|ww|--|==|\*\*)\) "  # the X server, whose stamps look like the kernel's
)
#: Further lines of a report of the bus or the memory, whose first line a rule has judged.
_REPORT_CONTINUATION_PATTERN: Final = re.compile(
    r"\[hardware error\]|\bedac\b|\baer\b|aer_|error status/mask|: +\[ ?\d+\] \w|error of this ag"
    r"|pcie bus error"
)
_CORRECTED: Final = re.compile(r"(?<!un)correct(?:ed|able)|\bce\b|machine check events")
_NOT_CORRECTED: Final = re.compile(r"fatal|uncorr|recoverable|deferred|failed")
#: A shell's prompt. By convention, a command begins its errors with its own name.
_PROMPT: Final = re.compile(r"(?:.{0,40}\w@.{1,160}?)?[$#] (?:sudo )?(?P<command>[\w./-]+)")
#: Tables and counters have the words of errors as their names.
_COUNTER: Final = re.compile(r"\||  : |[ .]{3}\d+$")


def is_excerpt(source: Source) -> bool:
    """Return whether a kernel log is a few chosen lines, and not that of a whole boot."""
    text = source.head_text
    return text.count("\n") <= EXCERPT_LINES_MAX and _BOOT not in text


def unknown_of_kernel(
    source: Source, forms: Sequence[EvidenceLine], book: MessageBook
) -> list[EvidenceLine]:
    """Return the unknown trouble of the kernel itself and of the parts that training needs."""
    is_bare = not has_prefixes(source.head_text)
    is_chosen = is_excerpt(source)
    # NVIDIA's bug report has the output of many programs, and the kernel's lines with a prefix.
    takes_any_line = is_bare and BUG_REPORT not in source.head_text
    rules = KernelLog(bare=is_bare, book=book)
    boot_t: float | None = None
    has_corrected = False
    found = []
    for line in _sampled_lines(source, forms):
        text = line.text
        if _BOOT not in text and not any(map(text.lower().__contains__, _STEMS)):
            continue
        record = (
            split_record(text) or split_wrapped(text) or split_record(text, bare=takes_any_line)
        )
        if record is None or is_program_report(text):
            continue
        if record.message.startswith(_BOOT):
            boot_t = record.t or 0.0
        message = without_mentions(record.message).lower().strip()
        if _REPORT_CONTINUATION_PATTERN.search(message) and not _NOT_CORRECTED.search(message):
            has_corrected |= _CORRECTED.search(message) is not None
        if not _is_trouble(message, is_chosen=is_chosen, is_probing=_is_probing(record, boot_t)):
            continue
        is_excused = "xid" in message or _HARMLESS.search(message)
        if not (is_excused or rules.feed(text) or book.find("kernel", record.message)):
            found.append((message, line))
    return [
        line
        for message, line in found
        if not (has_corrected and _REPORT_CONTINUATION_PATTERN.search(message))
        or _NOT_CORRECTED.search(message)
    ]


def errors_of_tools(
    source: Source, forms: Sequence[EvidenceLine], book: MessageBook
) -> list[EvidenceLine]:
    """Return the lines of a terminal session in which a command, not the kernel, reports an error.

    A journal's services and the many probes of a bug report fail on healthy machines too.
    """
    if BUG_REPORT in source.head_text or not has_prefixes(source.head_text):
        return []
    errors: list[EvidenceLine] = []
    command = None
    for line in _sampled_lines(source, forms):
        text = line.text
        if prompt := _PROMPT.match(text):
            command = prompt["command"]
        elif split_record(text) or stamp(text) or split_wrapped(text):
            continue
        elif (record := parse_line(text, book=book)) and record.kind in ("step", "progress"):
            errors.clear()  # a training has run since
        elif reports_tool_error(text) or "NCCL WARN" in text or text.startswith(f"{command}: "):
            is_known = (record and record.kind == "harmless") or book.find("kernel", text)
            is_harmless = (
                is_known or _COUNTER.search(text) or is_only_a_notice(text, has_finished=False)
            )
            if reports_fatal_end(text) or not is_harmless:
                errors.append(line)
    return errors


def is_about_device(line: EvidenceLine) -> bool:
    """Return whether a command's error is evidence about the machine's hardware."""
    return _DEVICE.search(line.text.lower()) is not None


def _sampled_lines(source: Source, forms: Sequence[EvidenceLine]) -> list[EvidenceLine]:
    """Return one line of each form, and the last different lines, in their order."""
    last = islice(different_lines(source), LAST_LINES_MAX)
    lines = {line.line: line for line in chain(forms, last)}
    return [lines[number] for number in sorted(lines)]


def _is_probing(record: KernelRecord, boot_t: float | None) -> bool:
    if record.t is None:
        return boot_t is not None
    return record.t - (boot_t or 0.0) < PROBING_SECONDS


def _is_trouble(message: str, *, is_chosen: bool, is_probing: bool) -> bool:
    if _ALWAYS.search(message):
        return True
    if not _TROUBLE.search(message):
        return (is_chosen or not is_probing) and bool(
            _STACK.search(message) or reports_fatal_end(message)
        )
    if is_chosen or _MAIN_PART.search(message):
        return True
    return not is_probing and bool(_OTHER_PART.search(message) or reports_fatal_end(message))
