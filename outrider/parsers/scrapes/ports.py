"""Map the exporters' names of port, disk, memory and boot metrics to common names.

The exporters are node_exporter and Outrider's agent. `raw_lane` counts errors before correction,
which are normal on a fast link. Sources: node_exporter's collectors `infiniband`, `ethtool`,
`netdev`, `netclass`, `pcidevice`, `edac`, `filesystem`, `meminfo`, `vmstat`, `boottime`; Linux
`Documentation/ABI/stable/sysfs-class-infiniband`; mlx5 ethtool counters; the `hw_counters` of
mlx5, bnxt_re and EFA; `outrider.metrics`.
"""

import errno
import os
import re
from typing import Final

from outrider.parsers.hardware_states import TIMED_OUT

#: Kernel's name of a port counter -> measure. Errors of the port's own physical layer are separate
#: from errors that the port only receives.
_COUNTERS: Final[dict[str, str]] = {
    "symbol_error": "symbol",
    "link_error_recovery": "recovery",
    "local_link_integrity_errors": "integrity",
    "excessive_buffer_overrun_errors": "overrun",
    "port_rcv_errors": "receive_errors",
    "port_errors_received": "receive_errors",
    "port_rcv_remote_physical_errors": "remote_errors",
    "port_receive_remote_physical_errors": "remote_errors",
    "link_downed": "downed",
    "port_xmit_discards": "discards",
    "port_discards_transmitted": "discards",
    "port_xmit_wait": "wait",
    "port_transmit_wait": "wait",
    "port_xmit_data": "sent",
    "port_data_transmitted_bytes": "sent",
    "port_rcv_data": "received",
    "port_data_received_bytes": "received",
    "local_ack_timeout_err": "ack_timeouts",
    "to_retransmits": "ack_timeouts",
    "retrans_timeout_events": "ack_timeouts",
    "packet_seq_err": "sequence_errors",
    "implied_nak_seq_err": "sequence_errors",
    "roce_adp_retrans": "sequence_errors",
    "packet_sequence_errors": "sequence_errors",
    "implied_nak_seq_errors": "sequence_errors",
    "roce_adp_retransmits": "sequence_errors",
    "local_ack_timeout_errors": "ack_timeouts",
    "seq_err_naks_rcvd": "sequence_errors",
    "out_of_sequence": "reordered",  # adaptive routing does that on purpose
    "rnr_nak_retry_err": "not_ready",
    "rnr_naks_rcvd": "not_ready",
    "req_transport_retries_exceeded": "failed_requests",
    "req_cqe_error": "failed_requests",
    "max_retry_exceeded": "failed_requests",
    "rdma_read_wr_err": "failed_requests",
    "rdma_write_wr_err": "failed_requests",
    "unresponsive_remote_events": "bad_connections",
    "impaired_remote_conn_events": "bad_connections",
    "rx_drops": "receive_discards",
    "rx_roce_discards": "receive_discards",
    "rx_roce_errors": "receive_errors",
    "np_cnp_packets_sent": "cnp_sent",
    "rp_cnp_handled": "cnp_handled",
    "carrier_changes": "carrier_changes",
}
_IB_GAUGES: Final[dict[str, str]] = {
    "node_infiniband_state_id": "state",
    "node_infiniband_physical_state_id": "physical_state",
    "node_infiniband_rate_bytes_per_second": "rate_bytes",
}
#: Driver statistics, with the driver's names (`rx_`, `tx_`) or node_exporter's (`received_`,
#: `transmitted_`).
_ETHTOOL: Final[tuple[tuple[re.Pattern[str], str], ...]] = (
    (
        re.compile(r"(?:transmitted|tx)_(?:(?:prio\d+_)?(?:global_)?pause|pause_ctrl_phy)$"),
        "pause_sent",
    ),
    (
        re.compile(r"(?:received|rx)_(?:(?:prio\d+_)?(?:global_)?pause|pause_ctrl_phy)$"),
        "pause_received",
    ),
    (re.compile(r"(?:received|rx)_discards_phy$"), "receive_discards"),
    (re.compile(r"(?:received|rx)_(?:symbol_err|pcs_symbol_err)_phy$"), "symbol"),
    (re.compile(r"(?:received|rx)_crc_errors_phy$"), "crc"),
    (re.compile(r"(?:received_|rx_)?(?:\w+_)?fec_uncorrect\w*_blocks?$"), "uncorrectable"),
    (re.compile(r"(?:received|rx)_err_lane_\d+_phy$"), "raw_lane"),
    (re.compile(r"(?:link_down_events|link_down_events_phy)$"), "downed"),
    (re.compile(r"(?:received|rx)_out_of_buffer$|out_of_buffer$"), "out_of_buffer"),
)
_NETWORK: Final[dict[str, str]] = {
    "node_network_carrier_down_changes_total": "downed",
    "node_network_carrier": "carrier",
    "node_network_up": "operational",
    "node_network_receive_errs_total": "receive_errors",
    "node_network_speed_bytes": "rate_bytes",
    "outrider_port_up": "up",
    "outrider_port_rate_bytes_per_second": "rate_bytes",
    "outrider_port_carrier_changes_total": "carrier_changes",
    "outrider_module_flag": "flag",
}
_PCI: Final[dict[str, str]] = {
    "node_pcidevice_current_link_width": "pci_width",
    "node_pcidevice_max_link_width": "pci_width_max",
    "node_pcidevice_current_link_transfers_per_second": "pci_speed",
    "node_pcidevice_max_link_transfers_per_second": "pci_speed_max",
}
_HOST: Final[dict[str, str]] = {
    "node_edac_correctable_errors_total": "memory_corrected",
    "node_edac_uncorrectable_errors_total": "memory_uncorrected",
    "node_filesystem_avail_bytes": "disk_free",
    "node_filesystem_size_bytes": "disk_size",
    "node_filesystem_files_free": "inodes_free",
    "node_filesystem_files": "inodes",
    "node_filesystem_readonly": "disk_readonly",
    "node_filesystem_device_error": "statfs_error",
    "node_memory_memavailable_bytes": "memory_available",
    "node_memory_memtotal_bytes": "memory_total",
    "node_vmstat_oom_kill": "oom_kills",
    "node_boot_time_seconds": "boot_time",
    "outrider_host_oom_kills_total": "oom_kills",
    "outrider_host_disk_free_ratio": "disk_free_ratio",
    "outrider_storage_probe_ok": "storage_ok",
    "outrider_gpus": "gpus",
    "outrider_gpus_expected": "gpus_expected",
    "up": "scrape_up",
}
#: Values of node_exporter's label `device_error` -> the error as the agent names it.
_STATFS_ERRORS: Final = {
    **{os.strerror(code).lower(): name for code, name in errno.errorcode.items()},
    "mountpoint timeout": TIMED_OUT,
}
#: Virtual network interfaces, which carry no training traffic.
VIRTUAL: Final = re.compile(
    r"(?:lo|docker|veth|cali|cilium|flannel|cni|virbr|tunl|kube|br-|dummy|tap|ovs)"
)
#: File systems that are normally full or read-only.
NO_DISK: Final = frozenset(
    {
        "tmpfs",
        "squashfs",
        "overlay",
        "ramfs",
        "devtmpfs",
        "iso9660",
        "proc",
        "sysfs",
        "fuse.lxcfs",
        "nsfs",
        "cgroup",
        "cgroup2",
        "efivarfs",
    }
)


def port_measure(name: str, labels: dict[str, str]) -> str | None:
    """Return the measure of a network port's series (label `device`), or None."""
    if measure := _IB_GAUGES.get(name):
        return measure
    if name.startswith("node_infiniband_"):
        return _COUNTERS.get(name.removeprefix("node_infiniband_").removesuffix("_total"))
    if name.startswith("node_ethtool_"):
        return _statistic(name.removeprefix("node_ethtool_").removesuffix("_total"))
    if name == "outrider_port_events_total":
        return counter_measure(labels.get("counter", ""))
    if name == "outrider_port_fec_events_total":
        return "uncorrectable_lane" if labels.get("kind") == "uncorrectable_blocks" else None
    if name in _NETWORK:
        device = labels.get("device") or labels.get("nic") or ""
        return None if VIRTUAL.match(device) else _NETWORK[name]
    return None


def port_part(name: str, labels: dict[str, str]) -> str:
    """Return what distinguishes series of one port and measure.

    That is a module's flag, else the series' name and counter, with the lane last.
    """
    return labels.get("flag") or name + labels.get("counter", "") + labels.get("lane", "")


def counter_measure(name: str) -> str | None:
    """Return the measure of a port counter by its kernel or driver name.

    None: no rule uses the counter.
    """
    if measure := _COUNTERS.get(name) or _statistic(name):
        return measure
    if "uncorrect" in name.partition("fec")[2]:  # names differ between drivers
        return "uncorrectable"
    if "pause" in name and "duration" not in name and "transition" not in name:
        return "pause_sent" if "tx" in name else "pause_received" if "rx" in name else None
    return None


def _statistic(name: str) -> str | None:
    return next((measure for pattern, measure in _ETHTOOL if pattern.match(name)), None)


def pci_measure(name: str) -> str | None:
    """Return the measure of a PCIe device's series, or None."""
    return _PCI.get(name)


def pci_address(labels: dict[str, str]) -> str:
    """Return `dddd:bb:dd.f` from node_exporter's four labels."""
    return (
        f"{labels.get('segment', '0000')}:{labels.get('bus', '00')}:"
        f"{labels.get('device', '00')}.{labels.get('function', '0')}"
    )


def statfs_error(labels: dict[str, str]) -> str:
    """Return the error of a series of the measure `statfs_error`; empty: it names none."""
    text = labels.get("device_error", "").lower()
    return _STATFS_ERRORS.get(text, text)


def host_measure(name: str, labels: dict[str, str]) -> tuple[str, str] | None:
    """Return (measure, part) of a series about the machine itself, or None.

    `part` is a memory controller, a mount point or a scraped job.
    """
    measure = _HOST.get(name.lower())
    if measure is None:
        if name == "outrider_host_edac_errors_total":
            return f"memory_{labels.get('kind', '')}", labels.get("controller", "")
        if name == "outrider_host_memory_bytes":
            return f"memory_{labels.get('kind', '')}", ""
        return None
    if measure.startswith(("disk", "inodes", "statfs")) and labels.get("fstype") in NO_DISK:
        return None
    if measure == "scrape_up":
        return measure, f"{labels.get('job', '')} {labels.get('instance', '')}".strip()
    return measure, labels.get("mountpoint") or labels.get("mount") or labels.get(
        "controller"
    ) or ""
