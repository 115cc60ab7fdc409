"""Kernel messages other than NVIDIA's: memory, processes, network devices, PCIe, storage.

Each `read_*` function parses one family of messages; `RULES` lists them by a literal that is
searched first. A plain search costs a twentieth of a pattern, and most lines contain no literal.

Sources: Linux `drivers/edac`, `drivers/acpi/apei`, `mm/memory-failure.c`, `mm/oom_kill.c`,
`kernel/hung_task.c`, `kernel/watchdog.c`, `drivers/net/ethernet/mellanox/mlx5/core`,
`drivers/net/bonding`, `net/sched/sch_generic.c`, `drivers/pci/pcie`, `drivers/nvme/host`,
`block/blk-core.c`, `fs/ext4`, `fs/xfs`, `net/sunrpc/clnt.c`, `net/ceph`; Lustre `ptlrpc/import.c`.
"""

import re
from collections.abc import Callable
from typing import Any, Final

import msgspec

from outrider.signals import Signal, SignalData

Reader = Callable[[str], Signal | None]


def make_signal(
    kind: str,
    text: str,
    value: float | int | str | None = None,
    *,
    data: SignalData,
    **keys: Any,
) -> Signal:
    """Return a signal of the kernel log; the caller sets `t`."""
    return Signal(t=0.0, kind=kind, value=value, data=data, text=text, source="kernel_log", **keys)


def kernel_signal(event: str, text: str, *, data: SignalData | None = None, **keys: Any) -> Signal:
    """Return a signal of kind `kernel`."""
    return make_signal("kernel", text, data={"event": event, **(data or {})}, **keys)


_EDAC: Final = re.compile(r"EDAC (?:MC|sbridge MC)(\d+): (\d+) (CE|UE) (.*)")
_GHES: Final = re.compile(
    r"\[Hardware Error\]:\s+(?:Error \d+, type|event severity): (corrected|recoverable|fatal|info)"
)
_GHES_PART: Final = re.compile(
    r"section.type: (?!PCIe)| device_id: (?P<device>[0-9a-f:]{10,}\.[0-7])"
)
_AMD_STATUS: Final = re.compile(r"MC\d+_STATUS\[(?:Over|-)\|(CE|UE)\|")
_FAILED_PAGE: Final = re.compile(r"(?:Memory failure: (0x)?[0-9a-f]+|MCE): (.*)")
_KILLED_BY_PAGE: Final = re.compile(
    r"(?:Killing|Sending SIGBUS to) (\S+?):(\d+) (?:due to )?hardware memory corruption"
)


def read_edac(text: str) -> Signal | None:
    """Parse `EDAC MC0: 1 CE memory read error on CPU_SrcID#0_MC#0_Chan#0_DIMM#0 (..)`."""
    match = _EDAC.search(text)
    if not match:
        return None
    event = "memory_corrected" if match[3] == "CE" else "memory_uncorrected"
    location = " on ".join(match[4].split(" on ")[1:]).split(" (")[0] or match[4][:60]
    return kernel_signal(
        event,
        text,
        data={"count": int(match[2]), "controller": int(match[1]), "place": location},
        value=int(match[2]),
    )


class FirmwareRecord:
    """An error record of the firmware (GHES), whose severity comes before what it is about."""

    def __init__(self) -> None:
        self._severity = "info"

    def read(self, text: str) -> Signal | None:
        """Return the signal that a `[Hardware Error]` line completes, or None."""
        if severity := _GHES.search(text):
            self._severity = severity[1]
            return None
        if not (part := _GHES_PART.search(text)):
            return read_machine_check(text)
        known, self._severity = self._severity, "info"
        if known == "info":
            return None
        if part["device"]:
            aer = "nonfatal" if known == "recoverable" else known
            data = {"aer": aer, "driver": "pcieport"}  # the record does not name the driver
            return make_signal("pcie", text, data=data, pci=part["device"])
        event = "memory_corrected" if known == "corrected" else "machine_check"
        return kernel_signal(event, text, data={"severity": known, "count": 1})


def read_machine_check(text: str) -> Signal | None:
    """Parse lines of machine checks."""
    if status := _AMD_STATUS.search(text):
        if status[1] == "CE":
            return kernel_signal("memory_corrected", text, data={"count": 1})
        return kernel_signal("machine_check", text, data={"severity": "recoverable"})
    is_corrected = "corrected" in text.lower().replace("uncorrected", "") and "by h/w" not in text
    if is_corrected or "Machine check events logged" in text:
        return kernel_signal("memory_corrected", text, data={"count": 1, "severity": "corrected"})
    if "Uncorrected" in text or "Machine Check Exception" in text or "Machine Check: " in text:
        return kernel_signal("machine_check", text, data={"severity": "recoverable"})
    return None


def read_memory_failure(text: str) -> Signal | None:
    """Parse `Memory failure: 0x1234: Killing python3:123 due to ..`."""
    match = _FAILED_PAGE.search(text)
    if not match:
        return None
    killed = _KILLED_BY_PAGE.search(match[2])
    data = {"killed": killed[1], "pid": int(killed[2])} if killed else {}
    return kernel_signal("memory_uncorrected", text, data=data)


_OOM: Final = re.compile(
    r"(?:(?P<cgroup>Memory cgroup out|Out) of memory: |^)Kill(?:ed)? process (?P<pid>\d+),? "
    r"(?:UID \d+, )?\(?(?P<name>[^),]+)"
)
_REAPED: Final = re.compile(
    r"oom_reaper: (?:reaped process |unable to reap pid:)(?P<pid>\d+) \((?P<name>[^)]+)"
)
_OOM_KILL: Final = re.compile(
    r"oom-kill:constraint=(?P<constraint>\w+).*?task=(?P<name>[^,]+),pid=(?P<pid>\d+)"
)
_HUNG: Final = re.compile(
    r"(?:INFO: )?task (?P<name>.+?):(?P<pid>\d+)(?: <\S+>)? blocked for more than "
    r"(?P<seconds>\d+) seconds"
)
_LOCKUP: Final = re.compile(r"soft lockup - CPU#(\d+) stuck for (\d+)s!(?: \[(.+?):(\d+)\])?")
_FRAME: Final = re.compile(
    r"(?:\[<[0-9a-f]*>\] |\? )?\s*([a-zA-Z_][\w.]*)\+0x[0-9a-f]+/0x[0-9a-f]+(?: \[(\w+)\])?"
)


def read_oom(text: str) -> Signal | None:
    if match := _OOM.search(text):
        where = "cgroup" if match["cgroup"] == "Memory cgroup out" else "host"
        return kernel_signal(
            "oom", text, data={"pid": int(match["pid"]), "name": match["name"], "where": where}
        )
    if match := _OOM_KILL.search(text):
        where = "cgroup" if match["constraint"] == "CONSTRAINT_MEMCG" else "host"
        return kernel_signal(
            "oom", text, data={"pid": int(match["pid"]), "name": match["name"], "where": where}
        )
    if match := _REAPED.search(text):
        return kernel_signal("oom", text, data={"pid": int(match["pid"]), "name": match["name"]})
    return None


def read_hung_task(text: str) -> Signal | None:
    match = _HUNG.search(text)
    if not match:
        return None
    data = {"pid": int(match["pid"]), "name": match["name"], "seconds": int(match["seconds"])}
    return kernel_signal("hung_task", text, data=data, process=int(match["pid"]))


def read_lockup(text: str) -> Signal | None:
    if match := _LOCKUP.search(text):
        data = {"cpu": int(match[1]), "seconds": int(match[2]), "name": match[3]}
        return kernel_signal("soft_lockup", text, data=data)
    return None


def read_frame(text: str) -> Signal | None:
    """Parse one frame of a kernel stack; it belongs to the event above it."""
    match = _FRAME.search(text[:200])
    return match and kernel_signal("frame", text, data={"function": match[1], "module": match[2]})


#: What a blocked task waits for, by the modules and functions in its stack, the most specific
#: first. The order matters: waiting for a page of a remote file system uses functions that local
#: disks use too.
_STORAGE_MODULES: Final = frozenset(
    {"nfs", "nfsv3", "nfsv4", "sunrpc", "rpcrdma", "lustre", "ptlrpc", "osc", "mdc", "lov"}
    | {"ceph", "libceph", "fuse", "mmfs26", "mmfslinux", "beegfs", "cifs", "wekafsio"}
)
_DRIVER_MODULES: Final = frozenset({"nvidia", "nvidia_uvm", "nvidia_modeset", "nvidia_peermem"})
_STORAGE_FUNCTIONS: Final = re.compile(
    r"nfs|rpc_wait|ptlrpc|ll_file|ceph_|fuse_|request_wait_answer|cifs_|gpfs|lustre"
)
_DRIVER_FUNCTIONS: Final = re.compile(r"\b(?:_nv0|nv_|nvidia_|uvm_)")
_DISK_FUNCTIONS: Final = re.compile(
    r"jbd2|xfs_|ext4_|btrfs|nvme_|blk_|io_schedule|wait_on_page|txg_|zio_|zil_"
)
WAITS: Final = ("storage", "driver", "disk")


def awaited_resource(function: str, module: str | None = None) -> str | None:
    """Return what a kernel function waits for, or None.

    One of `WAITS`: remote storage, the GPU driver, a local disk.
    """
    if module in _STORAGE_MODULES or _STORAGE_FUNCTIONS.search(function):
        return "storage"
    if module in _DRIVER_MODULES or _DRIVER_FUNCTIONS.search(function):
        return "driver"
    return "disk" if _DISK_FUNCTIONS.search(function) else None


class BlockedTask:
    """The last task that the kernel reported as blocked, while its stack is printed."""

    def __init__(self) -> None:
        self._task: Signal | None = None
        self._awaited: str | None = None

    def add(self, signal: Signal) -> Signal | None:
        """Return the signal to pass on, or None.

        A stack frame is passed on only if it shows more precisely what the task waits for, and then
        as the task's own event with `waits_for`. Consumers need no memory of stacks, and a flood of
        frames stays cheap.
        """
        event = signal.data.get("event")
        if event != "frame":
            self._task = signal if event == "hung_task" else None
            self._awaited = None
            return signal
        function = str(signal.data["function"])
        module = signal.data["module"]
        if self._task is None or (found := awaited_resource(function, module)) is None:
            return None
        if self._awaited is not None and WAITS.index(found) >= WAITS.index(self._awaited):
            return None
        self._awaited = found
        frame = f"{function} [{module}]" if module else function
        return msgspec.structs.replace(
            self._task,
            value=found,
            data={**self._task.data, "waits_for": found},
            text=f"{self._task.text} (in {frame})",
        )


def read_stall(text: str) -> Signal | None:
    is_stall = "rcu" in text.lower() and "stall warning" not in text  # a setting, printed at boot
    return kernel_signal("cpu_stall", text) if is_stall else None


def read_trap(text: str) -> Signal | None:
    """Parse a general protection fault.

    With a process it is a bug of that program; without one it is the kernel's own.
    """
    if text.startswith("traps: ") or " ip:" in text:
        return read_segfault(text) or kernel_signal("user_fault", text)
    return kernel_signal("oops", text)


_SEGFAULT: Final = re.compile(
    r"(?:traps: )?(?P<name>.{1,15})\[(?P<pid>\d+)\]"
    r"(?:: segfault at | (?:trap [\w ]{3,24}|general protection(?: fault)?) r?ip:|: unhandled )"
)


def read_segfault(text: str) -> Signal | None:
    match = _SEGFAULT.match(text)
    return match and kernel_signal(
        "user_fault", text, data={"name": match["name"], "pid": int(match["pid"])}
    )


_MLX5: Final = re.compile(
    r"(?:mlx5_core|mlx5_ib) (?P<pci>[0-9a-f]{4,8}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7])"
    r"(?: (?P<name>\w[\w-]*)(?: \([^)]*\))?)?: (?P<rest>.*)"
)
_COMMAND: Final = re.compile(
    r"mlx5_cmd_(?:out_err|check):\d+:\(pid (\d+)\): (\w+)\((?:0x)?\w+\).*? failed"
    r"(?:, status ([^(]+))?"
)
_LINK_STATE: Final = re.compile(
    r"(?:Port: (\d+) )?(?:NIC )?Link(?: is)? (?P<state>UP|DOWN|ACTIVE|Up|Down|up|down|INIT|ARMED)"
    r"\b",
    re.IGNORECASE,
)
_MODULE: Final = re.compile(r"Port module event(?:\[error\])?: module (\d+), (.*)")
_NIC_BROKEN: Final = re.compile(
    r"device's health compromised|health compromised|[Ff]atal (?:error|failure)"
    r"|firmware internal error|unrecoverable|FW fatal|handle_fatal|health recovery "
    r"(?:failed|flow aborted)|new health works are not permitted|timeout\. Will cause a leak"
    r"|Failed to recover|device is in error state|pci_err_detected"
    r"|cannot (?:re-?)?enable PCI device|mlx5_(?:load|init)_one failed|PCI slot is unavailable"
    r"|in (?:pre-)?initializing state, aborting"
)
_NIC_WEAK: Final = re.compile(
    r"[Hh]igh [Tt]emperature|temperature .*exceed|power budget exceeded|[Bb]us stuck"
    r"|enforcement|[Uu]nsupported (?:module|cable)|TX timeout|syndrome.*timeout"
)
_SLOT_POWER: Final = re.compile(r"insufficient power on the PCIe slot")


def read_nic(text: str) -> Signal | None:
    """Parse a line of an mlx5 driver about one device."""
    match = _MLX5.match(text)
    if not match:
        return None
    rest: str = match["rest"]
    keys: SignalData = {"pci": match["pci"], "nic": match["name"]}
    if command := _COMMAND.search(rest):
        status = (command[3] or "").strip()
        data = {"pid": int(command[1]), "command": command[2], "status": status}
        return kernel_signal("nic_command", text, data=data, **keys)
    if module := _MODULE.search(rest):
        return _read_module(module, text, keys)
    if "link" in rest.lower() and (link := _LINK_STATE.search(rest)):
        up = link["state"].lower() in ("up", "active")
        if link["state"].lower() in ("init", "armed"):
            return None
        return make_signal(
            "link",
            text,
            data={"state": "up" if up else "down"},
            port=int(link[1]) if link[1] else None,
            **keys,
        )
    if _NIC_BROKEN.search(rest):
        return kernel_signal("nic_broken", text, **keys)
    if _NIC_WEAK.search(rest):
        return kernel_signal("nic_weak", text, **keys)
    if _SLOT_POWER.search(rest):
        return kernel_signal("nic_power", text, **keys)
    return read_bandwidth(text)


def _read_module(module: re.Match[str], text: str, keys: SignalData) -> Signal | None:
    """Parse a cable or module event, such as `Cable unplugged`."""
    what = module[2].strip()
    if "error" in what.lower() or "error" in module[0].lower():
        return kernel_signal(
            "nic_weak", text, data={"module": int(module[1]), "what": what}, **keys
        )
    if "unplugged" in what:
        return make_signal("link", text, data={"state": "down", "module": int(module[1])}, **keys)
    return None


_BANDWIDTH: Final = re.compile(
    r"(?:(?P<driver>[\w-]+) )?"
    r"(?P<pci>[0-9a-f]{4,8}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]).{0,40}?: "
    r"(?P<have>\d+(?:\.\d+)?) Gb/s available PCIe bandwidth, limited by .*?"
    r"x(?P<width>\d+) link at (?P<at>\S+) \(capable of (?P<can>\d+(?:\.\d+)?) Gb/s"
    r"(?: with .*?x(?P<width_max>\d+))?"
)


def read_bandwidth(text: str) -> Signal | None:
    """Parse the message about a device in a narrow or slow PCIe slot.

    Example: `63.008 Gb/s available PCIe bandwidth, limited by 8.0 GT/s PCIe x8 link at ..`.
    """
    match = _BANDWIDTH.search(text)
    if not match:
        return None
    data: SignalData = {
        "width": int(match["width"]),
        "gbps": float(match["have"]),
        "gbps_max": float(match["can"]),
        "driver": match["driver"],
    }
    if match["width_max"]:
        data["width_max"] = int(match["width_max"])
    return make_signal("pcie", text, data=data, pci=match["pci"])


#: How names of interfaces begin that containers and tunnels make and remove all day.
VIRTUAL_INTERFACE: Final = r"veth|cali|lxc|cni|docker|br-|virbr|vnet|tun|tap|wg|flannel|cilium|wl"
#: A network driver's name, then the device's address, its interface, or both.
_NETDEV: Final = re.compile(
    r"(?:(?P<driver>[\w-]+):? )??"
    r"(?:(?:(?P<pci>[0-9a-f:]{10,}\.[0-7])|\w+\.(?:ethernet|switch)|virtio\d+):? )?"
    r"(?:(?P<name>(?!NIC )[a-zA-Z][\w.-]{1,15}):? )?(?:\w+: (?P=name) )?"
    r"(?P<rest>(?:NIC (?:Copper )?)?[Ll]ink is |(?<=\d: )link (?=up|down)"
    r"|NETDEV WATCHDOG: CPU|Detected \w+ Unit Hang"
    r"|(?i:tx[ _]timeout|transmit time(?:d )?out)|Found a Tx that wasn't completed"
    r"|Keep alive watchdog timeout|PCIe link lost|Adapter removed)"
)
_BOND: Final = re.compile(
    r"(?:bonding: )?\w+: (?:\(slave (?P<name>[\w.-]+)\): )?link status (?:definitely )?"
    r"(?P<state>down|up)(?(name)| for (?:active |backup )?interface (?P<old_name>[\w.-]*\w))"
)
_WATCHDOG: Final = re.compile(r"NETDEV WATCHDOG: (?P<name>[\w.-]+)(?: \([\w-]*\))?: transmit ")
#: Drivers of the network cards of servers.
_NIC_DRIVERS: Final = r"mlx[45]_\w+|i40e|ice|igb|igc|ixgbe|e1000e?|bnx\w+|tg3|ena|efa|gve|hfi1|qede"
_NIC_NOT_STARTED: Final = re.compile(
    rf"(?:{_NIC_DRIVERS})(?:: probe of)? (?P<pci>[0-9a-f:]{{10,}}\.[0-7])"
    r"(?:: probe with driver \w+)? failed with error"
)


def read_netdev(text: str) -> Signal | None:
    """Parse the messages common to all network drivers, such as `ens3f0np0: NIC Link is Down`."""
    if old := _WATCHDOG.search(text):  # before Linux 6.10
        return kernel_signal("nic_weak", text, nic=old["name"])
    match = _NETDEV.match(text)
    if not match or not (match["name"] or match["pci"]):
        return None
    keys: SignalData = {"nic": match["name"], "pci": match["pci"]}
    if not match["rest"].endswith(("ink is ", "ink ")):
        is_gone = match["rest"].endswith(("lost", "removed"))
        return kernel_signal("nic_broken" if is_gone else "nic_weak", text, **keys)
    if match["rest"] == "link " and not (match["name"] or "").startswith(("eth", "en", "ib")):
        return None  # disks have links too
    remainder = text[match.end() :].lower()
    state = next((word for word in ("up", "down") if remainder.startswith(word)), None)
    if state is None or not match["name"] or re.match(VIRTUAL_INTERFACE, match["name"]):
        return None
    return make_signal("link", text, data={"state": state}, **keys)


def read_bond(text: str) -> Signal | None:
    """Parse bonding's `link status definitely down`."""
    match = _BOND.match(text)
    return match and make_signal(
        "link", text, data={"state": match["state"]}, nic=match["name"] or match["old_name"]
    )


def read_failed_probe(text: str) -> Signal | None:
    """Parse a network card that its driver could not start."""
    match = _NIC_NOT_STARTED.match(text)
    return match and kernel_signal("nic_broken", text, pci=match["pci"])


_PCI: Final = r"[0-9a-f]{4,8}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]"
#: Only at the start of a word: a search would try a long one again from each of its letters.
_DRIVER: Final = r"(?<![\w-])(?P<driver>[\w-]+)"
_AER: Final = re.compile(
    rf"(?:{_DRIVER} )?(?P<port>{_PCI}): (?:AER|PCIe Bus Error): .*?"
    rf"(?P<severity>Correct(?:ed|able)|Uncorrect(?:ed|able))(?: (?P<fatal>\((?:Non-)?Fatal\)))?"
    rf"(?: error(?: message)? received)?(?:(?: from|:) (?P<device>{_PCI}))?(?:[ ,:]|$)"
)
_BUS_ERROR: Final = re.compile(
    rf"(?:{_DRIVER} )?(?P<device>{_PCI}): PCIe Bus Error: "
    rf"severity=(?P<severity>Correct(?:ed|able)|Uncorrect(?:ed|able)) ?"
    rf"(?P<fatal>\(Fatal\)|\(Non-Fatal\))?"
)
#: The address of a report whose sender is not known.
_NO_DEVICE: Final = "0000:00:00.0"
#: The driver of a device below a port with an error cannot bring the device back.
_NOT_RECOVERED: Final = re.compile(
    rf"{_DRIVER} (?P<device>{_PCI}): "
    rf"(?:AER: can't recover|device has no AER-aware driver|can't recover \()"
)
_DPC: Final = re.compile(
    rf"(?:{_DRIVER} )?(?P<device>{_PCI})(?::pcie\d+)?: (?:DPC: containment event"
    r"|Unable to change power state from \w+ to D0, device inaccessible"
    rf"|(?:pciehp: )?[Ss]lot\(\S+\): (?:Link Down|Card not present))"
)
_BRIDGE: Final = re.compile(
    rf"pci (?P<port>{_PCI}): PCI bridge to \[bus (?P<first>[0-9a-f]{{2}})"
    rf"(?:-(?P<last>[0-9a-f]{{2}}))?\]"
)


def read_aer(text: str) -> Signal | None:
    """Parse what the kernel reports of an error on the PCIe bus."""
    if lost := _NOT_RECOVERED.search(text):
        data = {"aer": "not_recovered", "driver": lost["driver"]}
        return make_signal("pcie", text, data=data, pci=lost["device"])
    match = _BUS_ERROR.search(text) or _AER.search(text)
    if not match:
        return None
    corrected = match["severity"].startswith("Correct")
    severity = "corrected" if corrected else "fatal" if match["fatal"] == "(Fatal)" else "nonfatal"
    port = match.groupdict().get("port")
    device = match["device"]
    if device == _NO_DEVICE:
        device = port
    # A port reports its own errors, and those of the device below it.
    driver = match["driver"] if device in (None, port) or port is None else None
    if driver == "vfio-pci":  # it passes devices of any kind to virtual machines
        driver = "pcieport"
    return make_signal("pcie", text, data={"aer": severity, "driver": driver}, pci=device or port)


def read_dpc(text: str) -> Signal | None:
    match = _DPC.search(text)
    if not match:
        return None
    if "power state" in text and match["driver"] not in ("pci", "vfio-pci", "nvme", "mlx5_core"):
        return None
    driver = "pcieport" if match["driver"] in ("pciehp", "dpc", "vfio-pci") else match["driver"]
    data = {"aer": "link_down", "driver": driver}
    return make_signal("pcie", text, data=data, pci=match["device"])


def read_bridge(text: str) -> Signal | None:
    """Parse which buses are below a port."""
    match = _BRIDGE.search(text)
    if not match:
        return None
    first = int(match["first"], 16)
    data = {"bus_first": first, "bus_last": int(match["last"] or match["first"], 16)}
    return make_signal("pcie", text, data=data, pci=match["port"])


_NVME: Final = re.compile(
    r"nvme (?P<pci>[0-9a-f:]{10,}\.[0-7] )?(?P<name>nvme\d+)?(?:n\d+)?:? ?(?P<rest>.*)"
)
_NVME_LATE: Final = re.compile(r"timeout, |timed out|\btimeout$")
_NVME_GONE: Final = re.compile(
    r"Removing after probe failure|Device not ready|controller is down; will reset"
    r"|Disabling device|resetting failed|Device unusable|failed to (?:mark controller|reset)"
    r"|Abort(?:ing)? .*failed|critical.*warning"
)
_DISK: Final = re.compile(
    r"(?:dev|device|block|on dev) \(?(?P<name>(?:nvme|sd|vd|md|dm-)[\w-]+)"
    r"|Disk failure on (?P<member>[\w-]+)"
)
#: The file system or array on the disk can no longer be used.
_DISK_GONE: Final = re.compile(r"no available path - failing I/O|failing array")
#: A disk refuses a command that it need not have, a mount is refused, it is not a disk, or a
#: program has printed the line.
_NOT_DAMAGE: Final = re.compile(
    r"critical target error.*\((?:WRITE_ZEROES|WRITE_SAME|DISCARD)\)"
    r"|\bdev(?:ice)? (?:fd|sr|loop)\d|\(os error \d|^\w*(?:Error|: error): "
    r"|BTRFS (?!.*(?:errs: |corrupt|csum|checksum|verify failed|IO failure|bad tree))"
)
_NFS: Final = re.compile(r"nfs: server (?P<server>\S+) (?P<what>not responding|OK|timed out)")
_LUSTRE_LOST: Final = re.compile(
    r"(?P<target>[\w.-]{1,40}-(?:OST|MDT)[0-9a-f]{4})[\w-]{0,60}: "
    r"(?:Connection to .*? was lost|operation \w+ to node \S+ failed: rc = -1(?:07|10)\b)"
)
#: A request to connect (operations 8, 38 and 250) without an answer; others are sent again.
_LUSTRE_SILENT: Final = re.compile(
    r"Request sent has (?:timed out|failed).{0,200}? o(?:8|38|250)->"
    r"(?P<target>[\w.-]{1,40}-(?:OST|MDT)[0-9a-f]{4}|MGC[\d.]{7,15})"
)
_LUSTRE_BACK: Final = re.compile(
    r"(?P<target>[\w.-]{1,40}-(?:OST|MDT)[0-9a-f]{4}|MGC[\d.]{7,15})[\w@-]{0,60}: "
    r"Connection restored"
)
_LUSTRE_EVICTED: Final = re.compile(
    r"(?P<target>[\w.-]{1,40}-(?:OST|MDT)[0-9a-f]{4})[\w-]{0,60}: This client was evicted"
)
_CIFS: Final = re.compile(r"CIFS:? VFS: (?:Server |\\\\)(?P<server>\S+) has not responded")
_CEPH: Final = re.compile(
    r"(?:libceph|ceph): (?P<server>(?:mds|osd|mon)\d+).*?"
    r"(?P<what>hung|down|socket closed|recover|came back|session (?:lost|established))"
)


def _storage(text: str, ok: bool, **keys: Any) -> Signal:
    names = ("error", "disk", "gone", "operation", "event")
    data = {"ok": ok} | {key: keys.pop(key) for key in names if key in keys}
    return make_signal("storage", text, data=data, **keys)


def read_nvme(text: str) -> Signal | None:
    match = _NVME.match(text)
    if not match or not (_NVME_LATE.search(text) or _NVME_GONE.search(text)):
        return None
    gone = bool(_NVME_GONE.search(text))
    return _storage(
        text,
        False,
        disk=match["name"] or (match["pci"] or "").strip(),
        error="gone" if gone else "timeout",
        gone=gone,
        event="nvme_gone" if gone else "nvme_late",
    )


def read_disk_error(text: str) -> Signal | None:
    if _NOT_DAMAGE.search(text):
        return None
    match = _DISK.search(text)
    disk = (match["name"] or match["member"]) if match else "unknown"
    gone = _DISK_GONE.search(text) is not None
    return _storage(text, False, disk=disk, error="i/o", gone=gone)


def read_superblock(text: str) -> Signal | None:
    """Parse a file system that cannot write its own records."""
    disk_match = _FS_DISK.search(text)
    disk = (
        next((part for part in disk_match.groups() if part), "unknown") if disk_match else "unknown"
    )
    return _storage(text, False, disk=disk, error="i/o")


def read_lost_locks(text: str) -> Signal | None:
    """Parse an NFS client that lost its locks while the server was away."""
    return _storage(text, False, server="NFS", error="locks lost")


_FS_DISK: Final = re.compile(
    r"(?:EXT4-fs(?: error| warning)? ?\(device (\S+?)\)|XFS \(([^)]+)\)|EXT4-fs \(([^)]+)\))"
)
_XFS_BAD: Final = re.compile(
    r"[Cc]orruption|[Ss]hut(?:ting )?down|metadata I/O error|log I/O error"
)


def read_file_system(text: str) -> Signal | None:
    """Parse errors of a local file system: damage, or a remount as read-only."""
    if re.search(r"[( ]loop\d+(?:p\d+)?\)", text):  # an image in a file, not a disk
        return None
    read_only = "Remounting filesystem read-only" in text
    if text.startswith("XFS (") and ("User initiated" in text or not _XFS_BAD.search(text)):
        return None
    disk_match = _FS_DISK.search(text)
    disk = (
        next((part for part in disk_match.groups() if part), "unknown") if disk_match else "unknown"
    )
    error = "read_only" if read_only else "file_system"
    return _storage(text, False, disk=disk, error=error, gone=read_only, event=error)


def read_nfs(text: str) -> Signal | None:
    match = _NFS.search(text)
    return match and _storage(
        text, match["what"] == "OK", server=match["server"], error=match["what"]
    )


def read_cifs(text: str) -> Signal | None:
    match = _CIFS.match(text)
    return match and _storage(text, False, server=match["server"], error="not responding")


def read_lustre(text: str) -> Signal | None:
    if lost := _LUSTRE_LOST.search(text):
        return _storage(text, False, server=lost["target"], error="connection lost")
    if silent := _LUSTRE_SILENT.search(text):
        return _storage(text, False, server=silent["target"], error="not responding")
    if evicted := _LUSTRE_EVICTED.search(text):
        return _storage(text, False, server=evicted["target"], error="evicted")
    if back := _LUSTRE_BACK.search(text):
        return _storage(text, True, server=back["target"], error="restored")
    return None


def read_ceph(text: str) -> Signal | None:
    match = _CEPH.search(text)
    if not match or "(con state OPEN)" in text:  # a server closes an idle connection
        return None
    ok = match["what"] in ("recover", "came back", "session established")
    server = "monitors" if match["server"].startswith("mon") else match["server"]  # any one serves
    return _storage(text, ok, server=server, error=match["what"])


def _event(event: str, **data: Any) -> Reader:
    """Return a reader for lines whose literal is enough to identify the event."""
    return lambda text: kernel_signal(event, text, data=data)


#: Literal -> reader. The first reader whose literal is in the message and that returns a signal
#: wins.
RULES: Final[tuple[tuple[str, Reader], ...]] = (
    ("mlx5_", read_nic),
    ("available PCIe bandwidth", read_bandwidth),
    *(
        (text, read_netdev)
        for text in (
            "ink is ",
            ": link up",
            ": link down",
            "NETDEV WATCHDOG",
            " Unit Hang",
            "TX timeout",
            "tx_timeout",
            "transmit time",
            "PCIe link lost",
            "Adapter removed",
            "completed on time",
            "Keep alive watchdog",
        )
    ),
    (": link status ", read_bond),
    (" failed with error", read_failed_probe),
    ("EDAC MC", read_edac),
    ("Machine Check Exception", read_machine_check),
    ("Uncorrected hardware memory", read_machine_check),
    ("Memory failure: ", read_memory_failure),
    ("MCE: Killing ", read_memory_failure),
    ("of memory: Kill", read_oom),
    (") total-vm:", read_oom),
    ("oom-kill:constraint", read_oom),
    ("oom_reaper: ", read_oom),
    # The process that these lines name has asked for memory, and need not be the one that dies.
    (" invoked oom-killer", _event("oom")),
    ("killed as a result of limit of", _event("oom")),
    ("killed due to memory.oom.group", _event("oom")),
    (" blocked for more than ", read_hung_task),
    ("soft lockup - CPU#", read_lockup),
    ("hard LOCKUP", _event("hard_lockup")),
    ("Kernel panic - not syncing", _event("panic")),
    ("memory and no killable processes", _event("oom")),
    ("BUG: unable to handle", _event("oops")),
    ("BUG: kernel NULL pointer", _event("oops")),
    ("kernel BUG at ", _event("oops")),
    ("Unable to handle kernel ", _event("oops")),
    ("Oops: ", _event("oops")),
    ("general protection fault", read_trap),
    ("segfault at ", read_segfault),
    ("] trap ", read_segfault),
    ("] general protection ", read_segfault),
    ("]: unhandled ", read_segfault),
    ("potentially unexpected fatal signal", _event("user_fault")),
    (" [#1] SMP", _event("oops")),
    (" [#1] PREEMPT", _event("oops")),
    (" stall", read_stall),
    ("critical temperature reached", _event("thermal_shutdown")),
    ("Linux version ", _event("boot")),
    ("reboot: ", _event("shutdown")),
    ("systemd-shutdown", _event("shutdown")),
    ("nvme ", read_nvme),
    ("I/O error while writing superblock", read_superblock),
    ("I/O error", read_disk_error),
    ("no available path - failing I/O", read_disk_error),
    ("Disk failure on ", read_disk_error),
    ("access beyond end of device", read_disk_error),
    ("critical medium error", read_disk_error),
    ("critical target error", read_disk_error),
    ("Unrecovered read error", read_disk_error),
    ("Unrecovered Read Error", read_disk_error),
    ("rejecting I/O to offline device", read_disk_error),
    ("failed command: READ", read_disk_error),
    ("failed command: WRITE", read_disk_error),
    ("Aborting journal on device", read_disk_error),
    ("BTRFS error (device", read_disk_error),
    ("BTRFS critical (device", read_disk_error),
    ("EXT4-fs error", read_file_system),
    ("Remounting filesystem read-only", read_file_system),
    ("XFS (", read_file_system),
    ("nfs: server ", read_nfs),
    ("Lock reclaim failed", read_lost_locks),
    ("conntrack: table full", _event("limit", name="tracked connections")),
    ("table overflow", _event("limit", name="neighbours (ARP)")),
    ("TCP: out of memory", _event("limit", name="memory for TCP")),
    ("has not responded in", read_cifs),
    ("file-max limit", _event("limit", name="open files")),
    ("Lustre", read_lustre),
    ("ceph: ", read_ceph),
    ("AER: ", read_aer),
    ("PCIe Bus Error: ", read_aer),
    ("no AER-aware driver", read_aer),
    ("PCI bridge to [bus ", read_bridge),
    (": DPC: containment", read_dpc),
    ("device inaccessible", read_dpc),
    ("pciehp", read_dpc),
    ("+0x", read_frame),
)
