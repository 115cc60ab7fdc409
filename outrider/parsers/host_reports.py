"""Rules for what tools and services report of a machine, in the output of any program.

`nvidia-smi`, the CUDA runtime and frameworks on it, the fabric manager, systemd, Kubernetes and
Slurm say in fixed words that a driver, a GPU or a limit is in the way. The kernel does not write
these lines, so a witness never acts on one alone.

Sources: NVML and CUDA error strings (`nvmlErrorString`, `cudaGetErrorString`), open-gpu-kernel-
modules (`nv.c`), the fabric manager's log, TensorFlow's `cuda_diagnostics`, slurmctld.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from outrider.parsers.host_kernel_messages import VIRTUAL_INTERFACE
from outrider.parsers.prefixes import YEAR_UNKNOWN
from outrider.parsers.train_log_rule import Gate, Gates, Groups, Record, first_record, gate, rule
from outrider.signals import Signal

_PCI: Final = r"(?P<pci>[0-9a-fA-F]{4,8}:[0-9a-fA-F]{2}:[0-9a-fA-F]{2})"
#: A controller reports on the node that it names, not on its own.
_NAMED_NODE: Final = r"\b[Nn]ode(?:Name)?[ =](?P<node>[\w.-]{1,120})"
_FEWER_GPUS: Final = r"count (?:reported lower|too low)"


def _event(name: str) -> Callable[[Groups], Groups]:
    return lambda groups: groups | {"event": name}


def _switch_error(groups: Groups) -> Groups:
    """Name the severity as an SXid does."""
    return groups | {"severity": "nonfatal" if "non" in groups else "fatal"}


def _diagnosis(fault: str, literal: str, pattern: str | None = None) -> Gate:
    """Return the rule for a line in which a tool names a fault outright."""
    return gate(
        literal, rule("diagnosis", literal, pattern, convert=lambda found: found | {"kind": fault})
    )


_DIAGNOSES: Final[Gates] = (
    # nvidia-smi -q
    _diagnosis("gpu.row_remap_failed", "Remapping Failure Occurred", r"Occurred +: Yes"),
    _diagnosis("gpu.row_remap_pending", "Pending ", r"Pending(?: Page Blacklist)? +: Yes"),
    _diagnosis("gpu.thermal", " Slowdown ", r"(?:Thermal|Power Brake|HW) Slowdown +: Active"),
    _diagnosis("gpu.ecc_contained", "RAM Uncorrectable", r"Uncorrectable[\w -]{0,40}: [1-9]"),
    _diagnosis("gpu.other", "GPU Recovery Action", r"Action +: (?:Reset|Reboot|Drain)"),
    _diagnosis("node.fabric", ": In Progress", r"^\s*State {2,}: In Progress"),
    _diagnosis("node.fabric", ": Insufficient Resources", r"^\s*Status {2,}: Insufficient"),
    _diagnosis("gpu.nvlink", "all links are inActive"),
    _diagnosis("gpu.other", "infoROM is corrupted", rf"is corrupted(?: at gpu {_PCI})?"),
    _diagnosis("gpu.missing", "No devices were found"),
    _diagnosis("gpu.missing", "communicate with the NVIDIA driver"),
    _diagnosis("gpu.missing", "nvml error: driver not loaded"),
    _diagnosis("gpu.missing", "NVML: Driver Not Loaded"),
    _diagnosis("gpu.missing", "gres/gpu count", rf"{_NAMED_NODE}.{{0,80}}{_FEWER_GPUS}"),
    _diagnosis("gpu.missing", "gres/gpu count", rf"{_FEWER_GPUS}(?:.{{0,60}}{_NAMED_NODE})?"),
    _diagnosis("node.fabric", "fabric manager ", r"fabric manager .{0,120}(?:invalid|fail)"),
    _diagnosis("gpu.driver_hang", "driver error: timed out"),  # of the container toolkit
    _diagnosis("gpu.driver_hang", "driver rpc error: timed out"),
    # Of the kernel, but also true of devices that are unused on purpose: not read by agents.
    _diagnosis("gpu.missing", "NVIDIA probe routine was not called"),
    # DCGM's health checks and diagnostics
    _diagnosis("gpu.thermal", "due to thermal violation"),
    _diagnosis("gpu.thermal", "Thermal violations totaling"),
    _diagnosis("gpu.ecc_contained", "volatile double-bit ECC error"),
    _diagnosis("gpu.row_remap_failed", "row remapping failed"),
    _diagnosis("gpu.row_remap_pending", "row remappings are pending"),
    _diagnosis("gpu.nvlink", "is currently down", r"NvLink link \d+ is currently down"),
    _diagnosis("gpu.pcie", "PCIe replays per minute"),
    # ibstat, ibstatus, ibv_devinfo, ibdev2netdev
    _diagnosis("nic.down", "hysical state: ", r"hysical state: (?:Polling|Disabled)"),
    _diagnosis("nic.down", "phys state:", r"phys state:\s+\d: (?:Polling|Disabled)"),
    _diagnosis("nic.down", "PORT_DOWN (1)"),
    # /proc/mdstat, mdadm, smartd, smartctl, systemd
    _diagnosis("storage.errors", "](F)", r"^md\d+ : .{0,400}\]\(F\)"),
    _diagnosis("storage.errors", "event detected on md device", r"(?:Fail|DegradedArray) event"),
    _diagnosis("storage.errors", "Failed Devices : ", r"Failed Devices : [1-9]"),
    _diagnosis("storage.errors", "SMART Failure"),
    _diagnosis("storage.errors", "self-assessment test result: FAILED"),
    _diagnosis("storage.errors", "unreadable (pending) sectors"),
    _diagnosis("storage.errors", "Offline uncorrectable sectors"),
    _diagnosis("storage.hang", ".mount: Mounting timed out"),
    _diagnosis("storage.hang", "mount.nfs", r"mount\.nfs4?: Connection timed out"),
    # mcelog, the BMC's event log, errno
    _diagnosis("node.memory", "Uncorrected error", r"(?:^|mcelog\S* )Uncorrected error\s*$"),
    _diagnosis("node.memory", "| Uncorrectable ECC"),
    _diagnosis("node.limit", "many open files in system"),
)

HOST_GATES: Final[Gates] = (
    gate(
        "GPU is lost",
        rule(
            "gpu_report",
            "GPU is lost",
            rf"(?:{_PCI}.{{0,80}})?GPU is lost",
            convert=_event("gpu_lost"),
        ),
    ),
    *(
        gate(
            text,
            rule(
                "gpu_report",
                text,
                rf"(?:{_PCI}.{{0,80}})?{text}",
                convert=_event("gpu_reset_required"),
            ),
        )
        for text in ("GPU requires reset", "NV_ERR_RESET_REQUIRED")
    ),
    gate(
        "determine the device handle for",
        rule(
            "gpu_report",
            "Unable to",
            rf"handle for (?:GPU|gpu)(?:\d{{1,2}}: | ?)(?:{_PCI})?",
            convert=_event("gpu_lost"),
        ),
    ),
    # A row of nvidia-smi's table, or the one below it.
    gate(
        "ERR!",
        rule(
            "gpu_report",
            "ERR!",
            rf"(?:{_PCI}\.\d .{{0,60}})?\| +ERR!|^\|? *(?:ERR! +){{2}}",
            convert=_event("gpu_lost"),
        ),
    ),
    gate(
        "initialize NVML: Unknown Error",
        rule("gpu_report", "NVML", convert=_event("gpus_detached")),
    ),
    *(
        gate(text, rule("host_report", text, convert=_event("driver_mismatch")))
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
        gate(text, rule("host_report", text, convert=_event("other_cuda_library")))
        for text in (
            "SYSTEM_DRIVER_MISMATCH",
            "SystemDriverMismatch",
            "unsupported display driver / cuda driver combination",
            "forward compatibility was attempted on non",
            "CompatNotSupportedOnDevice",
        )
    ),
    *(
        gate(text, rule("host_report", text, convert=_event("fabric_not_ready")))
        for text in ("system not yet initialized", "SYSTEM_NOT_READY", "SystemNotReady")
    ),
    gate(
        "NV_WARN_NOTHING_TO_DO",
        rule("host_report", "NVSwitch", convert=_event("no_nvswitch")),
    ),
    *(
        gate(text, rule("host_report", text, convert=_event("fabric_manager_failed")))
        for text in (
            "t match with driver version",
            "aborting fabric manager",
            "from NVSwitch driver failed",
            "Failed to start NVIDIA fabric manager",
            "Failed to start nvidia-fabricmanager",
        )
    ),
    gate(
        "nvidia-fabricmanager.service",
        rule(
            "host_report",
            "service",
            r"service failed|Failed with result|code=exited, status=[1-9]",
            convert=_event("fabric_manager_failed"),
        ),
    ),
    gate(
        "detected NVSwitch ",
        rule(
            "switch_report",
            "atal error",
            r"detected NVSwitch (?P<non>non-)?fatal error (?P<code>\d{1,6}) .{0,80}?pci bus id "
            rf"{_PCI}.{{0,60}}?port (?P<link>\d{{1,3}})",
            convert=_switch_error,
        ),
    ),
    gate(
        "XidCriticalError",  # of Kubernetes' device plugin
        rule(
            "xid_report", "Xid=", r"Xid=(?P<code>\d{1,3})(?: on \w+=(?P<key>GPU-[\da-f-]{8,40}))?"
        ),
    ),
    gate(
        ": Lost carrier",
        rule(
            "carrier_report",
            "Lost carrier",
            rf"(?<![\w.-])(?!{VIRTUAL_INTERFACE})(?P<nic>[\w.-]{{2,15}}): Lost carrier",
        ),
    ),
    *(
        gate(text, rule("host_report", "systemd", convert=_event("shutdown")))
        for text in ("System is rebooting", "System is powering down", "Syncing filesystems and")
    ),
    gate(
        "setup failure on node",
        rule(
            "host_report",
            "rolog",
            r"[Pp]rolog.{0,60}failure on node (?P<node>[\w.-]{1,120})",
            convert=_event("check_failed"),
        ),
    ),
    *_DIAGNOSES,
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
    if record.what == "switch_report":
        return msgspec.structs.replace(
            signal,
            kind="sxid",
            node=None,
            pci=details.pci,
            link=details.link,
            value=details.code,
            data={"severity": details.severity},
        )
    if record.what == "xid_report":
        return msgspec.structs.replace(signal, kind="xid", uuid=details.key, value=details.code)
    if record.what == "diagnosis":
        data = {"event": "diagnosis", "name": details.kind}
        return msgspec.structs.replace(signal, pci=details.pci, data=data)
    if record.what == "carrier_report":
        return msgspec.structs.replace(signal, kind="link", nic=details.nic, data={"state": "down"})
    return msgspec.structs.replace(signal, pci=details.pci, data={"event": details.event})
