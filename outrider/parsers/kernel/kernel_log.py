"""Reader of one machine's kernel log: lines in, signals out.

Most lines of a kernel log are irrelevant. `relevant_lines` finds the others in large blocks of text
with plain searches; `KernelLog` parses them.
"""

import re
from collections.abc import Iterator
from typing import Final

import msgspec

from outrider.catalogue.message_book import MESSAGES, MessageBook, MessageMatch
from outrider.parsers.kernel.host_kernel_messages import (
    RULES,
    BlockedTask,
    FirmwareRecord,
    kernel_signal,
)
from outrider.parsers.kernel.service_messages import HOST_TEXTS
from outrider.parsers.kernel.sxid import parse_sxid
from outrider.parsers.kernel.xid import parse_xid
from outrider.parsers.text.kernel_log_prefix import names_program, split_record, split_wrapped
from outrider.parsers.text.line_filter import HEXADECIMAL, LineFilter
from outrider.parsers.text.mentions import without_mentions
from outrider.signals import Signal, SignalData

#: The title of what `nvidia-bug-report.sh` writes.
BUG_REPORT: Final = "NVIDIA bug report log file"
_PCI: Final = re.compile(
    r"(?:PCI:)?([0-9a-fA-F]{4,8}:[0-9a-fA-F]{2}:[0-9a-fA-F]{2})(?:\.[0-9a-fA-F])?"
)
_DEVICE: Final = re.compile(r"[\w-]{1,30} [0-9a-f:]{10,16}\.[0-7]")
_IDENTITY: Final = re.compile(
    r"NVRM: GPU at (?:PCI:)?([0-9a-fA-F:]{10,16})(?:\.[0-9a-f])?: (GPU-[0-9a-fA-F-]{8,40})"
)
#: Characters of a line that are parsed. The kernel cuts its records at 1 KiB; a journal's JSON
#: record carries other fields too.
_LINE_MAX: Final = 4096
_JSON_MAX: Final = 65_536
#: The driver reports a GPU that is lost at driver load in three records. Other records may come
#: between the first and the last: at most this many.
_LOST_GPU_RECORDS_MAX: Final = 8


def _driver_signal(event: str, text: str, pci: str | None) -> Signal:
    return Signal(
        t=0.0, kind="kernel", pci=pci, data={"event": event}, text=text, source="kernel_log"
    )


def _address(text: str) -> str | None:
    """Return the first PCI address in a text as `dddd:bb:dd`."""
    if not (match := _PCI.search(text)):
        return None
    domain, bus, device = match[1].lower().split(":")
    return f"{int(domain, 16):04x}:{bus}:{device}"


def message_signal(found: MessageMatch, text: str) -> Signal | None:
    """Return the signal of a line that a catalogue entry matches; None if it is no cause."""
    entry, parts = found
    if entry.role != "cause":
        return None
    device = _DEVICE.match(text)  # as drivers begin their messages
    return kernel_signal(
        "message",
        text,
        data={"name": entry.name},
        node=parts.get("node"),
        gpu=int(parts["gpu"]) if "gpu" in parts else None,
        pci=_address(parts.get("pci") or (device[0] if device else "")),
        nic=parts.get("nic"),
    )


def _read_identity(text: str) -> Signal | None:
    match = _IDENTITY.match(text)
    return match and msgspec.structs.replace(
        _driver_signal("gpu_identity", text, _address(match[1])), uuid=match[2]
    )


_GPU_LINES: Final = (
    re.compile(rb"pci ([0-9a-f:]{10})\.0: \[10de:\w{4}\] type 00 class 0x030[02]00"),
    re.compile(rb"vfio-pci ([0-9a-f:]{10})\.0: +device \[10de:"),
    re.compile(rb"nvidia ([0-9a-f:]{10})\.0: "),
)
#: Messages of NVIDIA's driver other than Xids: literal -> event.
_DRIVER: Final[tuple[tuple[str, str], ...]] = (
    ("NV_ERR_RESET_REQUIRED", "gpu_reset_required"),
    ("RmInitAdapter failed", "gpu_init_failed"),
    ("probe routine failed", "gpu_init_failed"),
    ("probe with driver nvidia failed", "gpu_init_failed"),
    ("rm_init_adapter failed", "gpu_init_failed"),
    ("No NVIDIA GPU found", "gpu_init_failed"),
    ("No NVIDIA graphics adapter", "gpu_init_failed"),
    ("assigned to your NVIDIA device is invalid", "gpu_init_failed"),
    ("NV_ERR_GPU_IS_LOST", "gpu_lost"),
    ("device inaccessible", "gpu_lost"),
    ("config space inaccessible", "gpu_lost"),
    ("postRxDetLinkMask failed", "nvlink_detect_failed"),
    ("disagrees about version of symbol", "driver_mismatch"),
    ("nvidia: probe of ", "gpu_init_failed"),
    ("None of the NVIDIA devices were", "gpu_init_failed"),
    ("Failed to update Rx Detect Link mask", "nvlink_detect_failed"),
    ("API mismatch", "driver_mismatch"),
    ("NVIDIA UNIX", "driver_load"),
)

#: A line without any of these is irrelevant and is skipped by a plain search.
LITERALS: Final[tuple[str, ...]] = tuple(
    dict.fromkeys(
        ["Xid ", "fallen off the bus", "NVRM: The NVIDIA GPU ", "NVRM: GPU at PCI:", "[78,86,82,77"]
        + [literal for literal, _ in _DRIVER]
        + [literal for literal, _ in RULES]
        + ["[Hardware Error]"]
        + list(HOST_TEXTS)
    )
)


class KernelLog:
    """Parser of one machine's kernel log, fed line by line.

    Args:
        bare: accept lines without a known prefix as the kernel's (`dmesg -t`, or a log inside
            another program's lines).
        user_records: accept records that a process wrote to /dev/kmsg; for end-to-end tests.
        book: the catalogue of messages, which is asked before the parsers.
    """

    def __init__(
        self, *, bare: bool = False, user_records: bool = False, book: MessageBook = MESSAGES
    ) -> None:
        self._book = book
        self._bare = bare
        self._user_records = user_records
        #: Address of a lost GPU, and how many records may still follow.
        self._lost_gpu: tuple[str, int] | None = None
        self._blocked = BlockedTask()
        self._firmware = FirmwareRecord()
        #: Time of the last line, in seconds on the log's own clock.
        self.t = 0.0
        self._has_clock = False
        self._has_sxid = False
        #: The machine that the last record named.
        self._host: str | None = None

    def feed(self, line: str) -> Signal | None:
        """Return the signal that a line gives, or None.

        `t` is in seconds on the log's own clock; a line without a time gets the last known one.
        """
        limit = _JSON_MAX if line.startswith("{") else _LINE_MAX
        record = split_record(line[:limit], user_records=self._user_records)
        if record is None and self._bare:
            unquoted = line[:limit].lstrip(" \t>")
            record = split_wrapped(line[:limit]) or split_record(unquoted, bare=True)
        if record is None:
            at = line.find("NVRM: fallen off the bus") if self._lost_gpu else -1
            if at >= 0 and not names_program(line[:at]):
                return self._with_time(self._lost_signal(line[at:].strip()), self._host)
            return None
        if record.t is not None:
            self.t = record.t
            self._has_clock = True
        elif record.delta is not None:
            self.t += record.delta
        elif record.outer_t is not None and not self._has_clock:  # do not mix two clocks in one log
            self.t = record.outer_t
        self._host = record.host
        signal = self._read(record.message[:_LINE_MAX])
        return signal and self._with_time(signal, record.host)

    def _with_time(self, signal: Signal, host: str | None) -> Signal:
        return msgspec.structs.replace(signal, t=self.t, node=host)

    def _read(self, message: str) -> Signal | None:
        if self._lost_gpu:
            pci, left = self._lost_gpu
            self._lost_gpu = (pci, left - 1) if left > 0 else None
        if (known := self._book.find("kernel", message)) is not None:
            return message_signal(known, message)
        if message.startswith(("NVRM: Xid (", "Xid (", "nvidia_dev_xid: Xid (")):
            return parse_xid(message.removeprefix("nvidia_dev_xid: "))
        if "SXid (" in message:
            # Where an excerpt begins after the error's first line, its second one says `fatal`.
            whole = message if self._has_sxid else message.replace("Severity 1 ", "Fatal, ", 1)
            signal = parse_sxid(whole)
            self._has_sxid |= signal is not None
            return signal and msgspec.structs.replace(signal, text=message)
        if message.startswith(("NVRM: ", "nvidia ", "nvidia: ")):
            signal = self._read_driver(message)
            if signal is not None:
                return signal
        if message.startswith("NVRM: "):
            return None
        if "[Hardware Error]" in message:
            return self._firmware.read(message)
        for literal, read in RULES:
            if literal in message and (signal := read(message)):
                return self._blocked.add(signal)
        return None

    def _read_driver(self, message: str) -> Signal | None:
        if "fallen off the bus" in message:
            return self._lost_signal(message)
        if message.startswith("NVRM: The NVIDIA GPU ") and (pci := _address(message)):
            self._lost_gpu = (pci, _LOST_GPU_RECORDS_MAX)
            return None
        if message.startswith("NVRM: GPU at PCI:"):
            return _read_identity(message)
        for literal, event in _DRIVER:
            if literal in message:
                return _driver_signal(event, message, _address(message))
        return None

    def _lost_signal(self, message: str) -> Signal:
        """Return Xid 79 for a lost GPU that the driver reported without an Xid.

        The GPU's address is in the same record or in the first of three records.
        """
        pci = _address(message) or (self._lost_gpu[0] if self._lost_gpu else None)
        self._lost_gpu = None
        data: SignalData = {"detail": message, "form": "no_xid"}
        return Signal(
            t=0.0, kind="xid", pci=pci, value=79, data=data, text=message, source="kernel_log"
        )


def gpu_addresses(block: bytes) -> set[str]:
    """Return the GPUs that the bus has listed or the driver has taken in a part of a log."""
    found = (match for pattern in _GPU_LINES for match in pattern.findall(block))
    return {address.decode() for address in found}


def has_prefixes(head: str) -> bool:
    """Return whether the lines carry a prefix that names their writer.

    If not, the text may be the output of `dmesg -t`.
    """
    return any(split_record(line) is not None for line in head.splitlines()[:200])


def relevant_lines(
    block: bytes, first_line: int, known: LineFilter | None = None
) -> Iterator[tuple[int, str]]:
    """Yield the lines that may contain one of `LITERALS`, with their line numbers.

    Text that only mentions a message is removed from them.

    Args:
        block: text that begins at the start of a line.
        first_line: number of its first line.
        known: what `new_filter` returned, for further blocks of one log.
    """
    for number, line in (known or new_filter()).lines(block):
        text = line.decode("utf-8", "replace").removesuffix("\r")
        yield first_line + number, without_mentions(text)


def new_filter(book: MessageBook = MESSAGES) -> LineFilter:
    """Return a filter for the blocks of one kernel log."""
    return LineFilter(LITERALS + book.literals("kernel", "service"), HEXADECIMAL)
