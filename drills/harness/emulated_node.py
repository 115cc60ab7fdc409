"""An emulated GPU node in a folder: GPUs, RDMA ports with modules, kernel log, dcgm-exporter.

The agent reads it like a real one: `settings()` belongs into
`[collectors]`, `environment()` into the agent's environment. `collectors/runtime/ethtool.py`
(`FolderEthtool`) reads the cards; `collectors/nic_sensors.py` describes their memory.
"""

import functools
import json
import shutil
import struct
import subprocess
import tempfile
import time
from pathlib import Path

from drills.harness.fake_dcgm_exporter import FakeDcgmExporter
from outrider.base.errors import OutriderError
from outrider.base.system.atomic_files import replace_file

_MODES = {"off": 49, "rs": 50, "baser": 51, "llrs": 74}


def fec_answer(
    active: str = "rs", corrected: tuple[int, ...] = (), uncorrectable: tuple[int, ...] = ()
) -> bytes:
    """Encode the attributes of an answer to FEC_GET.

    Counters are the port's, then each lane's; empty: the driver has none.
    """
    bit = _attribute(1, struct.pack("=I", _MODES[active])) + _attribute(2, active.encode() + b"\0")
    modes = (
        _attribute(1, b"")
        + _attribute(2, struct.pack("=I", 75))
        + _attribute(3, _attribute(1, bit))
    )
    counters = b"".join(
        _attribute(kind, struct.pack(f"={len(values)}Q", *values))
        for kind, values in ((2, corrected), (3, uncorrectable), (4, ()))
    )
    return (
        _attribute(2, modes)
        + _attribute(3, b"\0")
        + _attribute(4, struct.pack("=I", _MODES[active]))
        + _attribute(5, counters)
    )


def _attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


class EmulatedCard:
    """A QSFP28 module in the port of an interface, and the port's error correction.

    Args:
        sysfs: root of the emulated /sys.
        interface: its name; its folder is created if necessary.
    """

    def __init__(self, sysfs: Path, interface: str) -> None:
        self._folder = sysfs / "class/net" / interface / "ethtool"
        self._folder.mkdir(parents=True, exist_ok=True)
        self._lower = bytearray(128)
        self._upper = bytearray(128)
        self._lower[0] = self._upper[0] = 0x11
        self._upper[92] = 0x0C  # measures average received power and sent power
        for at, text in ((20, "EMULATED"), (40, "QSFP28-100G-SR4"), (68, f"SN-{interface}")):
            self._upper[at : at + 16] = text.encode().ljust(16)[:16]
        self.set(temperature=45.0)
        self.fec()

    def set(
        self,
        *,
        temperature: float,
        supply: float = 3.3,
        lanes: tuple[float, float, float] = (1e-3, 1e-3, 7e-3),
    ) -> None:
        """Set what the module measures.

        lanes: watts received, watts sent, amperes of the laser; the same on all four lanes.
        """
        struct.pack_into(">h", self._lower, 22, round(temperature * 256))
        struct.pack_into(">H", self._lower, 26, round(supply * 1e4))
        for at, value, unit in ((34, lanes[0], 1e-7), (50, lanes[1], 1e-7), (42, lanes[2], 2e-6)):
            struct.pack_into(">4H", self._lower, at, *[round(value / unit)] * 4)
        self._write("module-50-00", bytes(self._lower + self._upper))

    def set_alarms(self, *, hot: bool = False, dark: bool = False) -> None:
        """Set the module's alarms: too hot, and no light on the first lane."""
        self._lower[6] = 0x80 if hot else 0
        self._lower[9] = 0x40 if dark else 0
        self._write("module-50-00", bytes(self._lower + self._upper))

    def fec(self, corrected: int = 0, uncorrectable: int = 0) -> None:
        """Set the number of blocks since boot, all on the first of four lanes."""
        self._write(
            "fec",
            fec_answer(
                "rs", (corrected, corrected, 0, 0, 0), (uncorrectable, uncorrectable, 0, 0, 0)
            ),
        )

    def _write(self, name: str, body: bytes) -> None:
        replace_file(self._folder / name, body)


SOURCE = Path(__file__).with_name("fake_nvml.c")
#: A healthy GPU in the terms of `fake_nvml.c`, with the values of an H100 under load.
HEALTHY: dict[str, int] = {
    "temp_c": 55,
    "power_mw": 600_000,
    "power_limit_mw": 700_000,
    "sm_mhz": 1980,
    "sm_mhz_max": 1980,
    "throttle": 0,
    "util": 99,
    "memory": 85_899_345_920,
    "memory_used": 60_000_000_000,
    "nvlinks": 18,
    "pcie.replay": 0,
    "pcie.width": 16,
    "pcie.width_max": 16,
    "pcie.gen": 5,
    "pcie.gen_max": 5,
    "remap.corrected": 0,
    "remap.uncorrected": 0,
    "remap.pending": 0,
    "remap.failed": 0,
    "retired.single_bit": 0,
    "retired.double_bit": 0,
    "field230": 0,
    "field38": 0,
    "field45": 0,
    "field52": 0,
    "field59": 0,
    **{
        f"ecc.{scope}.{kind}.{where}": 0
        for scope in ("volatile", "aggregate")
        for kind in ("corrected", "uncorrected")
        for where in ("dram", "sram")
    },
}


def build_library(folder: Path) -> Path:
    """Put `libnvidia-ml.so.1` into `folder` if it is missing or older than its source.

    Raises:
        OutriderError: there is no C compiler, or it fails.
    """
    target = folder / "libnvidia-ml.so.1"
    if not target.exists() or target.stat().st_mtime < SOURCE.stat().st_mtime:
        folder.mkdir(parents=True, exist_ok=True)
        target.unlink(missing_ok=True)
        target.write_bytes(_compiled())
    return target


@functools.cache
def _compiled() -> bytes:
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        raise OutriderError("the fake NVML library needs a C compiler (cc)")
    options = ["-shared", "-fPIC", "-O1", "-Wall", "-Wl,-soname,libnvidia-ml.so.1"]
    with tempfile.TemporaryDirectory() as folder:
        target = Path(folder, "library")
        command = [compiler, *options, "-o", str(target), str(SOURCE)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            problem = done.stderr.strip()[:300]
            raise OutriderError(f"the fake NVML library cannot be built: {problem}")
        return target.read_bytes()


class FakeGpus:
    """The state of the fake library's GPUs.

    Args:
        path: the state file, which the library finds by OUTRIDER_FAKE_NVML.
        count: number of GPUs.
        node: part of their UUIDs, so that those of several nodes differ.
    """

    def __init__(self, path: Path, count: int = 8, node: int = 0) -> None:
        self.path = path
        self._values: dict[str, int] = {"count": count, "node": node} | {
            f"gpu.{name}": value for name, value in HEALTHY.items()
        }
        self._write()

    def set(self, gpu: int | None = None, **values: int) -> None:
        """Set values of one GPU, or of all (None). `__` in a name means a dot."""
        head = "gpu" if gpu is None else f"gpu{gpu}"
        self._values |= {
            f"{head}.{name.replace('__', '.')}": value for name, value in values.items()
        }
        self._write()

    def set_count(self, count: int) -> None:
        """Set how many GPUs the driver shows."""
        self._values["count"] = count
        self._write()

    def set_init(self, code: int) -> None:
        """Set the return value of nvmlInit (0: success, 9: no driver)."""
        self._values["init"] = code
        self._write()

    def xid(self, gpu: int, code: int) -> None:
        """Create one XID event."""
        self.set(gpu, xid=code, xid_serial=self._values.get(f"gpu{gpu}.xid_serial", 0) + 1)

    def _write(self) -> None:
        lines = (f"{name} {value}\n" for name, value in self._values.items())
        replace_file(self.path, "".join(lines).encode())


#: Names of an InfiniBand port's counters (the kernel's sysfs-class-infiniband) and of mlx5's own.
COUNTERS = (
    "VL15_dropped",
    "excessive_buffer_overrun_errors",
    "link_downed",
    "link_error_recovery",
    "local_link_integrity_errors",
    "multicast_rcv_packets",
    "multicast_xmit_packets",
    "port_rcv_constraint_errors",
    "port_rcv_data",
    "port_rcv_errors",
    "port_rcv_packets",
    "port_rcv_remote_physical_errors",
    "port_rcv_switch_relay_errors",
    "port_xmit_constraint_errors",
    "port_xmit_data",
    "port_xmit_discards",
    "port_xmit_packets",
    "port_xmit_wait",
    "symbol_error",
    "unicast_rcv_packets",
    "unicast_xmit_packets",
)
HW_COUNTERS = (
    "duplicate_request",
    "implied_nak_seq_err",
    "local_ack_timeout_err",
    "np_cnp_sent",
    "np_ecn_marked_roce_packets",
    "out_of_buffer",
    "out_of_sequence",
    "packet_seq_err",
    "req_cqe_error",
    "req_remote_access_errors",
    "resp_cqe_error",
    "resp_remote_access_errors",
    "rnr_nak_retry_err",
    "roce_adp_retrans",
    "roce_slow_restart",
    "rp_cnp_handled",
    "rx_atomic_requests",
    "rx_read_requests",
    "rx_write_requests",
)


class EmulatedKernelLog:
    """A file in the form of /dev/kmsg. The numbers of its records continue if it exists."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self._path = path
        self._records = path.read_bytes().count(b"\n")

    def write(self, text: str) -> None:
        """Append a message."""
        self._records += 1
        with self._path.open("a", encoding="utf-8") as file:
            file.write(f"3,{self._records},{time.monotonic_ns() // 1000},-;{text}\n")


class EmulatedNode:
    """The parts of a node, and methods that break them.

    Args:
        folder: where its files are created.
        gpus, ports: how many.
        exporter: whether a fake dcgm-exporter runs.
        number: part of the GPUs' UUIDs; different for each node of a fleet.
    """

    def __init__(
        self,
        folder: Path,
        *,
        gpus: int = 8,
        ports: int = 8,
        exporter: bool = False,
        number: int = 0,
    ) -> None:
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        self.library = build_library(folder)
        self.gpus = FakeGpus(folder / "gpus", gpus, number)
        self.sysfs = folder / "sys"
        self.kmsg = folder / "kmsg"
        self._kernel_log = EmulatedKernelLog(self.kmsg)
        #: Cards by RDMA device.
        self.cards: dict[str, EmulatedCard] = {}
        for port in range(ports):
            self._make_port(f"mlx5_{port}", f"ens{port}")
        self.memory_errors(corrected=0, uncorrected=0)
        self.exporter = FakeDcgmExporter(gpus, number) if exporter else None

    def settings(self) -> dict[str, str]:
        """Return the fields of `[collectors]`."""
        found = {
            "sysfs_root": str(self.sysfs),
            "kmsg_path": str(self.kmsg),
            "nvml_library": str(self.library),
            "journalctl": "",
        }
        return found | ({"dcgm_url": self.exporter.url} if self.exporter else {})

    def toml(self) -> str:
        """Return the lines of `[collectors]`, without its header."""
        return "".join(f"{name} = {json.dumps(value)}\n" for name, value in self.settings().items())

    def environment(self) -> dict[str, str]:
        """Return the variables that the agent needs."""
        return {"OUTRIDER_FAKE_NVML": str(self.gpus.path)}

    def kernel(self, text: str) -> None:
        """Append a message to the kernel log."""
        self._kernel_log.write(text)

    def xid(self, gpu: int, code: int) -> None:
        """Report an XID as the driver does: in the kernel log and as an event."""
        pci = f"0000:{0x1B + 0x10 * gpu:02x}:00"
        self.kernel(f"NVRM: Xid (PCI:{pci}): {code}, pid=4242, name=python, an emulated fault")
        self.gpus.xid(gpu, code)

    def link(self, nic: str, *, up: bool) -> None:
        """Set a port up or down."""
        self._write(self._port(nic) / "state", "4: ACTIVE" if up else "1: DOWN")
        self._write(self._port(nic) / "phys_state", "5: LinkUp" if up else "2: Polling")

    def count(self, nic: str, **values: int) -> None:
        """Set counters of a port."""
        for name, value in values.items():
            folder = "counters" if name in COUNTERS else "hw_counters"
            self._write(self._port(nic) / folder / name, str(value))

    def flaps(self, nic: str, changes: int) -> None:
        """Set how often the carrier of the port's interface has changed."""
        (interface,) = (self.sysfs / "class/infiniband" / nic / "device/net").iterdir()
        folder = self.sysfs / "class/net" / interface.name
        folder.mkdir(parents=True, exist_ok=True)
        self._write(folder / "carrier_changes", str(changes))

    def memory_errors(self, *, corrected: int, uncorrected: int) -> None:
        """Set the error counts of the memory controller."""
        folder = self.sysfs / "devices/system/edac/mc/mc0"
        folder.mkdir(parents=True, exist_ok=True)
        self._write(folder / "ce_count", str(corrected))
        self._write(folder / "ue_count", str(uncorrected))

    def close(self) -> None:
        """Stop the exporter."""
        if self.exporter is not None:
            self.exporter.close()

    def _port(self, nic: str) -> Path:
        return self.sysfs / "class/infiniband" / nic / "ports/1"

    def _make_port(self, nic: str, interface: str) -> None:
        (self.sysfs / "class/infiniband" / nic / "device/net" / interface).mkdir(
            parents=True, exist_ok=True
        )
        self.cards[nic] = EmulatedCard(self.sysfs, interface)
        for folder in ("counters", "hw_counters"):
            (self._port(nic) / folder).mkdir(parents=True, exist_ok=True)
        self._write(self._port(nic) / "rate", "400 Gb/sec (4X NDR)")
        self._write(self._port(nic) / "link_layer", "InfiniBand")
        self.link(nic, up=True)
        self.count(nic, **dict.fromkeys(COUNTERS + HW_COUNTERS, 0))

    @staticmethod
    def _write(path: Path, text: str) -> None:
        replace_file(path, f"{text}\n".encode())
