"""Detect NIC faults from driver and PCIe messages in the kernel log."""

from typing import Final

from detectors.core.rules.network.port_table import Port, PortTable
from detectors.core.rules.pcie import CorrectedErrors
from outrider.signals import KernelPayload, PciePayload, Signal, SignalData

#: Commands that ask a device for a register: a device that lacks it refuses them, and is well.
_READS_REGISTER: Final = "ACCESS_REG"


class NicEvents:
    """Detects faults in what the kernel log reports of network devices, for one witness.

    Args:
        table: the ports.
    """

    def __init__(self, table: PortTable) -> None:
        self._table = table
        self._corrected = CorrectedErrors()

    def event(
        self, event: str, port: Port, signal: Signal, payload: KernelPayload, now: float
    ) -> None:
        """Handle a driver's report: `nic_weak`, `nic_power` or `nic_command`."""
        words = (signal.text or event).rpartition(": ")[2][:120]
        match event:
            case "nic_weak":
                self._table.note(port, signal, now, words)
                text = f"{port.nic} of {port.node} warns: {words}"
                self._table.degrade(port, now, text, "warning")
            case "nic_power":
                self._table.note(port, signal, now, words)
                text = f"the slot gives {port.nic} of {port.node} less power than it asks for"
                self._table.degrade(port, now, text, "slot_power", response="watch")
            case "nic_command" if not _is_expected_rejection(payload.command, payload.status):
                self._table.note(port, signal, now, words)
                text = f"{port.nic} of {port.node} refused the command {payload.command}"
                self._table.degrade(port, now, text, "refused_command", response="watch")
            case _:
                pass

    def pcie(self, port: Port, signal: Signal, payload: PciePayload, now: float) -> None:
        """Handle a report of the bus: a narrow or slow link, or errors."""
        name = f"{port.nic} of {port.node}"
        if (narrow := _narrow_link(payload)) is not None:
            self._table.note(port, signal, now, narrow)
            text = f"{name} has {narrow}: reseat it or check its riser"
            self._table.degrade(port, now, text, "pcie_link")
            return
        match payload.aer:
            case "fatal" | "link_down" | "not_recovered":
                text, response = f"the bus reported a fatal error of {name}", "page"
            case "nonfatal":
                text, response = f"the bus reported an uncorrected error of {name}", "watch"
            case "corrected":
                found, count = self._corrected.add(port.node, port.nic, payload.count, now)
                if found is None:
                    return
                text, response = f"the bus corrected {count} errors of {name}", found
            case _:
                return
        self._table.note(port, signal, now, text)
        self._table.degrade(port, now, text, f"pcie_{payload.aer}", response=response)


def is_legitimate_refusal(data: SignalData) -> bool:
    """Return whether a device refused a command that was wrong, so that the device is healthy."""
    return _is_expected_rejection(data.get("command"), data.get("status"))


def _is_expected_rejection(command: object, status: object) -> bool:
    return _READS_REGISTER in str(command) or str(status).startswith("bad")


def _narrow_link(payload: PciePayload) -> str | None:
    """Return what is wrong with a PCIe link of less width or speed than its device could have."""
    width, width_max = payload.width, payload.width_max
    if width is not None and width_max is not None and 0 < width < width_max:
        return f"{width} of {width_max} PCIe lanes"
    rate, rate_max = payload.gbps, payload.gbps_max
    if rate is not None and rate_max is not None and 0 < rate < rate_max:
        return f"{rate:g} of {rate_max:g} Gb/s on the PCIe bus"
    return None
