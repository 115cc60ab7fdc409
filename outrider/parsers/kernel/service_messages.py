"""Parse driver, GPU and limit errors that user-space tools and services print about a machine.

`nvidia-smi`, the CUDA runtime and frameworks on it, the fabric manager, systemd, Kubernetes and
Slurm report in fixed words that a driver, a GPU or a limit is in the way. The kernel does not write
these lines, so a witness never acts on one alone. Lines whose words alone show what is wrong are
entries of `catalogue/messages/tools.toml`.

Sources: NVML and CUDA error strings (`nvmlErrorString`, `cudaGetErrorString`), open-gpu-kernel-
modules (`nv.c`), the fabric manager's log, TensorFlow's `cuda_diagnostics`, slurmctld.
"""

from typing import Final

import msgspec

from outrider.parsers.kernel.host_kernel_messages import VIRTUAL_INTERFACE
from outrider.parsers.text.prefixes import YEAR_UNKNOWN
from outrider.parsers.text.rules import (
    Gates,
    Groups,
    Record,
    adding,
    first_record,
    gate,
    gated,
    rule,
)
from outrider.signals import Signal

_PCI: Final = r"(?P<pci>[0-9a-fA-F]{4,8}:[0-9a-fA-F]{2}:[0-9a-fA-F]{2})"


def _switch_error(groups: Groups) -> Groups:
    """Name the severity as an SXid does."""
    return groups | {"severity": "nonfatal" if "non" in groups else "fatal"}


HOST_GATES: Final[Gates] = (
    gated(
        "gpu_report",
        "GPU is lost",
        rf"(?:{_PCI}.{{0,80}})?GPU is lost",
        convert=adding(event="gpu_lost"),
    ),
    # NVML's name of the error, which its bindings print
    gated(
        "gpu_report",
        "ERROR_GPU_IS_LOST",
        rf"(?:{_PCI}.{{0,80}})?(?::|(?i:error|returned|with)) "
        r"(?:NVML_)?ERROR_GPU_IS_LOST\b(?! *=)",
        convert=adding(event="gpu_lost"),
    ),
    *(
        gated(
            "gpu_report",
            text,
            rf"(?:{_PCI}.{{0,80}})?{text}",
            convert=adding(event="gpu_reset_required"),
        )
        for text in ("GPU requires reset", "NV_ERR_RESET_REQUIRED")
    ),
    gated(
        "gpu_report",
        "was successfully reset",
        rf"GPU {_PCI}\.\d was",
        convert=adding(event="gpu_was_reset"),
    ),
    gate(
        "determine the device handle for",
        rule(
            "gpu_report",
            "Unable to",
            rf"handle for (?:GPU|gpu)(?:\d{{1,2}}: | ?)(?:{_PCI})?",
            convert=adding(event="gpu_lost"),
        ),
    ),
    # A row of nvidia-smi's table, or the one below it.
    gated(
        "gpu_report",
        "ERR!",
        rf"(?:{_PCI}\.\d .{{0,60}})?\| +ERR!|^\|? *(?:ERR! +){{2}}",
        convert=adding(event="gpu_lost"),
    ),
    gate(
        "initialize NVML: Unknown Error",
        rule("gpu_report", "NVML", convert=adding(event="gpus_detached")),
    ),
    *(
        gated("host_report", text, convert=adding(event="driver_mismatch"))
        for text in (
            "river/library version mismatch",
            "NVRM: API mismatch",
            "Version mismatch: nvidia.ko",
            "does not match DSO",
            "LIB_RM_VERSION_MISMATCH",
            "LibRmVersionMismatch",
        )
    ),
    # CUDA errors 803 and 804
    *(
        gated("host_report", text, convert=adding(event="other_cuda_library"))
        for text in (
            "SYSTEM_DRIVER_MISMATCH",
            "SystemDriverMismatch",
            "unsupported display driver / cuda driver combination",
            "forward compatibility was attempted on non",
            "CompatNotSupportedOnDevice",
        )
    ),
    *(
        gated("host_report", text, convert=adding(event="fabric_not_ready"))
        for text in ("system not yet initialized", "SYSTEM_NOT_READY", "SystemNotReady")
    ),
    gate(
        "NV_WARN_NOTHING_TO_DO",
        rule("host_report", "NVSwitch", convert=adding(event="no_nvswitch")),
    ),
    *(
        gated("host_report", text, convert=adding(event="fabric_manager_failed"))
        for text in (
            "t match with driver version",
            "aborting fabric manager",
            "from NVSwitch driver failed",
            "Failed to start NVIDIA fabric manager",
            "Failed to start nvidia-fabricmanager",
        )
    ),
    gated(
        "host_report",
        "nvidia-fabricmanager.service",
        r"service failed|Failed with result|code=exited, status=[1-9]",
        convert=adding(event="fabric_manager_failed"),
    ),
    gated(
        "switch_report",
        "detected NVSwitch ",
        r"detected NVSwitch (?P<non>non-)?fatal error (?P<code>\d{1,6}) .{0,80}?pci bus id "
        rf"{_PCI}.{{0,60}}?port (?P<link>\d{{1,3}})",
        convert=_switch_error,
    ),
    # of Kubernetes' device plugin
    gated(
        "xid_report",
        "XidCriticalError",
        r"Xid=(?P<code>\d{1,3})(?: on \w+=(?P<key>GPU-[\da-f-]{8,40}))?",
    ),
    # of gpud
    gated(
        "xid_report",
        " detected on ",
        rf"\b(?:XID|Xid) (?P<code>\d{{1,3}}) ?(?:\(.{{1,120}}?\) )?"
        rf"detected on (?:GPU )?PCI:{_PCI}",
    ),
    gated(
        "carrier_report",
        ": Lost carrier",
        rf"(?<![\w.-])(?!{VIRTUAL_INTERFACE})(?P<nic>[\w.-]{{2,15}}): Lost carrier",
    ),
    *(
        gate(text, rule("host_report", "systemd", convert=adding(event="shutdown")))
        for text in ("System is rebooting", "System is powering down", "Syncing filesystems and")
    ),
    gated(
        "host_report",
        "setup failure on node",
        r"[Pp]rolog.{0,60}failure on node (?P<node>[\w.-]{1,120})",
        convert=adding(event="check_failed"),
    ),
)

#: Texts of which a line must contain one.
HOST_TEXTS: Final = tuple(literal for literal, _ in HOST_GATES)


def read_host_report(line: str) -> Signal | None:
    """Return the signal of a line that a tool or service printed about its machine, or None."""
    record = first_record(line, HOST_GATES, YEAR_UNKNOWN)
    return host_signal(record, 0.0) if record is not None else None


def host_signal(record: Record, t: float) -> Signal | None:
    """Return the signal of a record of `HOST_GATES`.

    Args:
        record: the record.
        t: when the line was read.
    """
    details = record.details
    signal = Signal(t=t, kind="kernel", node=record.node, text=record.text, source="log")
    if record.kind == "switch_report":
        return msgspec.structs.replace(
            signal,
            kind="sxid",
            node=None,
            pci=details.pci,
            link=details.link,
            value=details.code,
            data={"severity": details.severity},
        )
    if record.kind == "xid_report":
        return msgspec.structs.replace(
            signal, kind="xid", pci=details.pci, uuid=details.key, value=details.code
        )
    if record.kind == "carrier_report":
        return msgspec.structs.replace(signal, kind="link", nic=details.nic, data={"state": "down"})
    return msgspec.structs.replace(signal, pci=details.pci, data={"event": details.event})
