"""Attribute PCIe errors to a device, and detect excessive rates of corrected errors.

A port reports its own errors and those of its link, which affect the devices below it: a fatal
error of the port above a GPU is a fault of the GPU's path, not of a network device.
"""

from collections.abc import Mapping
from typing import Final, Protocol

from msgspec import structs

from detectors.core.cluster.gpu_index import GpuIndex
from detectors.core.cluster.table_quotas import TableReserve
from detectors.core.rules.base import Handler, Rule, RuleContext
from outrider.incidents import DISK_LINK, confirmation
from outrider.signals import PciePayload, Signal, Subject

#: The kernel's driver of ports.
PORT_DRIVER: Final = "pcieport"
#: In place of a driver: the bus itself reports a device, of any kind, when it finds it.
BUS: Final = "pci"
#: Drivers of devices that no job needs, some of them on the card of a GPU.
NO_PART: Final = frozenset(
    {"snd_hda_intel", "xhci_hcd", "ucsi_ccg", "i2c_nvidia_gpu", "thunderbolt"}
)
#: Drivers of disks: their errors on the bus are the node's, not those of a network card.
DISK_DRIVERS: Final = frozenset({"nvme", "ahci", "mpt3sas", "megaraid_sas", "smartpqi"})
#: Corrected errors of one device within `BURST_SECONDS` that are shown: a healthy link has a few a
#: day. From `CORRECTED_MANY` within an hour on, the slot or cable needs a look.
BURST: Final = 3
BURST_SECONDS: Final = 10.0
CORRECTED_MANY: Final = 1000
WINDOW_SECONDS: Final = 3600.0
#: Ports kept, and devices whose errors are counted.
PORTS_MAX: Final = 100_000
#: Suspicions end after this unless they are renewed.
LASTS_SECONDS: Final = 3600.0


class CorrectedErrors:
    """Counts errors that the bus corrected, by device."""

    def __init__(self) -> None:
        #: Device -> beginning of its hour, errors since; beginning of its burst, errors since.
        self._counts: dict[tuple[str, str], tuple[float, int, float, int]] = {}
        self._reserve = TableReserve(PORTS_MAX)

    def add(self, node: str, device: str, count: int, now: float) -> tuple[str | None, int]:
        """Return the response to the errors of a device so far, and how many they are.

        None: so few are normal.
        """
        key = (node, device)
        if key not in self._counts and not self._reserve.admits(node, key, len(self._counts)):
            return None, count
        since, total, began, burst = self._counts.get(key, (now, 0, now, 0))
        if now - since > WINDOW_SECONDS:
            since, total = now, 0
        if now - began > BURST_SECONDS:
            began, burst = now, 0
        total += count
        burst += count
        self._counts[key] = (since, total, began, burst)
        if total >= CORRECTED_MANY:
            return "page", total
        return ("watch" if burst >= BURST else None), total


class NetworkDevices(Protocol):
    """The rule for network devices, as far as their PCIe links are concerned."""

    def addresses(self, node: str) -> list[str]:
        """Return the addresses of a node's network devices that are known."""

    def has_device(self, signal: Signal) -> bool:
        """Return whether a signal's address is that of a known network device."""

    def pcie(self, signal: Signal, payload: PciePayload, now: float) -> None:
        """Handle what the bus reports of a network device."""


class PciePortRule(Rule):
    """Detects errors of PCIe ports, for one witness, and passes on those of devices.

    Args:
        gpus: the GPUs that are known.
        of_gpu: handles what the bus reports of a GPU.
        nics: the rule for network devices.
    """

    def __init__(
        self, context: RuleContext, gpus: GpuIndex, of_gpu: Handler, nics: NetworkDevices
    ) -> None:
        super().__init__(context)
        self._gpus = gpus
        self._of_gpu = of_gpu
        self._nics = nics
        self._corrected = CorrectedErrors()
        #: node -> port -> the first and the last bus below it.
        self._buses: dict[str, dict[str, tuple[int, int]]] = {}
        self._count = 0

    def reads(self) -> Mapping[str, Handler]:
        return {"pcie": self._pcie}

    def _pcie(self, signal: Signal, payload: PciePayload, now: float) -> None:
        """Pass a report of the PCIe bus to the rule for the device that it concerns."""
        if payload.bus_first is not None:
            self._learn(signal, payload)
            return
        if payload.driver in NO_PART:
            return
        if payload.driver in DISK_DRIVERS:
            self._error(signal, payload, now)
            return
        is_known_gpu = self._gpus.has_address(signal.node, str(signal.pci))
        if payload.driver == PORT_DRIVER and signal.node is not None and not is_known_gpu:
            below = self._below(signal.node, str(signal.pci))
            if len(below) != 1:
                self._error(signal, payload, now)
                return
            signal = structs.replace(signal, pci=below[0])
        is_gpu = signal.gpu is not None or signal.uuid is not None or signal.pci is None
        is_gpu = is_gpu or payload.driver == "nvidia"
        if is_gpu or self._gpus.has_address(signal.node, str(signal.pci)):
            self._of_gpu(signal, payload, now)
        elif payload.driver != BUS or self._nics.has_device(signal):
            self._nics.pcie(signal, payload, now)
        elif payload.aer == "link_down":  # a device without a driver is gone
            self._error(signal, payload, now)

    def _learn(self, signal: Signal, payload: PciePayload) -> None:
        """Note which buses are below a port."""
        node, port = signal.node, signal.pci
        if node is None or port is None or payload.bus_first is None:
            return
        known = self._buses.setdefault(node, {})
        if port not in known and self._count < PORTS_MAX:
            self._count += 1
            known[port] = (payload.bus_first, payload.bus_last or payload.bus_first)

    def _below(self, node: str, port: str) -> list[str]:
        """Return the addresses of the known GPUs and network devices below a port."""
        first, last = self._buses.get(node, {}).get(port, (1, 0))
        if first > last:
            return []
        domain = int(port.partition(":")[0], 16)
        found = []
        for address in (*self._gpus.addresses(node), *self._nics.addresses(node)):
            parts = address.split(":")
            if int(parts[0], 16) == domain and first <= int(parts[1], 16) <= last:
                found.append(address)
        return found

    def _error(self, signal: Signal, payload: PciePayload, now: float) -> None:
        """Handle an error of a port below which there is no single known GPU."""
        node, port = signal.node, str(signal.pci)
        if node is None or node not in self.cluster.row:
            self.cluster.count("PCIe port of an unknown node")
            return
        below = self._below(node, port)
        what = f"the PCIe port {port} of {node}"
        what += f", above {', '.join(below)}," if below else ""
        match payload.aer:
            case "fatal" | "link_down" | "not_recovered":
                response, text = "page", f"{what} reported a fatal error"
            case "nonfatal":
                response, text = "watch", f"{what} reported an uncorrected error"
            case "corrected":
                found, count = self._corrected.add(node, port, payload.count, now)
                if found is None:
                    return
                response, text = found, f"{what} corrected {count} errors"
            case _:
                return
        piece = confirmation(now, "pcie", signal.subject(), signal.text or text)
        subject = Subject(node=node, pci=port)
        is_of_disk = payload.driver in DISK_DRIVERS
        self.suspicions.suspect(
            "node.pcie",
            subject,
            now=now,
            evidence=(piece,),
            reason=text,
            reason_code=f"{DISK_LINK if is_of_disk else 'pcie'}_{payload.aer}",
            response=response,
            decisive=False,
            lasts=LASTS_SECONDS,
        )
