"""All metrics that Outrider exposes. Standard library only.

Exporters, Prometheus rules and dashboards use the names from this table. Names follow the
Prometheus conventions. Labels have bounded values: no incident ids, ranks, steps or texts. `gpu` is
the driver's index, `pci` the bus address; `counter`, `kind` and similar labels have values from a
fixed list.
"""

from dataclasses import dataclass
from typing import Final, Literal, cast

#: Name, type, labels and help text of a metric that the agent exposes.
Row = tuple[str, str, tuple[str, ...], str]
_GPU: Final = ("node", "gpu", "uuid")
_PORT: Final = ("node", "nic", "port")
_WITNESS: Final = ("node", "witness")
_JOB: Final = ("node", "job")
MetricType = Literal["counter", "gauge", "histogram"]
#: Buckets for durations, seconds: from a network round trip to a slow restart.
SECONDS: Final = (
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
    20.0,
    35.0,
    60.0,
    120.0,
    300.0,
    900.0,
)
#: Labels of an open incident. Those that do not apply are empty.
INCIDENT_LABELS: Final = ("fault", "culprit", "response", "node", "gpu", "nic", "switch", "job")
#: Labels of an alert, beside its fault.
ALERT_LABELS: Final = ("severity", "standing", "node", "gpu", "nic", "switch", "job", "owner")
#: Further labels of an alert, which are fields of `JobOwner`.
TENANT_LABELS: Final = ("namespace", "user", "account")


def _rows(labels: tuple[str, ...], helps: dict[str, str]) -> tuple[Row, ...]:
    """Return rows for metrics with the same labels; a name with `_total` is a counter."""
    return tuple(
        (name, "counter" if name.endswith("_total") else "gauge", labels, text)
        for name, text in helps.items()
    )


_AGENT: Final = (
    *_rows(
        ("node",),
        {
            "outrider_agent_heartbeats_total": "Heartbeats sent.",
            "outrider_agent_heartbeats_unsent_total": (
                "Datagrams that the kernel refused to send."
            ),
            "outrider_agent_probes_answered_total": "Probes answered.",
            "outrider_agent_datagrams_strange_total": "Datagrams received that are not probes.",
            "outrider_agent_orders_repeated_total": (
                "Duplicate orders (requests for an action) received from another witness."
            ),
            "outrider_agent_orders_stale_total": (
                "Orders (requests for an action) dropped because their fencing token was outdated."
            ),
            "outrider_agent_commands_total": "Commands sent to local ranks.",
            "outrider_agent_signals_dropped_total": "Signals lost: memory and disk were full.",
            "outrider_agent_signals_shed_total": (
                "Outdated routine signals that were dropped from a backlog."
            ),
            "outrider_agent_spool_errors_total": (
                "Failed writes to the spool, the on-disk queue of signals."
            ),
            "outrider_agent_spool_bytes": "Size of the signals on disk.",
            "outrider_agent_socket_refusals_total": "Connections refused at the local socket.",
            "outrider_agent_socket_bad_lines_total": "Invalid lines on the local socket.",
            "outrider_agent_events_dropped_total": (
                "Lines from local clients that were dropped by the rate limit."
            ),
            "outrider_agent_failures_total": "Callbacks of the agent that raised an exception.",
            "outrider_agent_lag_seconds": "Delay of the agent's event loop.",
            "outrider_agent_slots": "Slots for which the agent holds memory on this node.",
            "outrider_agent_copies_bytes": (
                "Memory used for copies of the training state of this node's ranks."
            ),
            "outrider_agent_partner_copies_bytes": (
                "Memory used for copies of training state that other nodes sent."
            ),
            "outrider_agent_copies_sent_bytes_total": (
                "Size of the copies of training state that partner nodes accepted."
            ),
            "outrider_agent_copies_failed_total": (
                "Copies of training state that could not be sent to a partner node."
            ),
            "outrider_agent_child_restarts_total": "Restarts of the collectors' worker processes.",
        },
    ),
    *_rows(
        _WITNESS,
        {
            "outrider_agent_witness_up": "1 if the latest exchange with the witness succeeded.",
            "outrider_agent_witness_errors_total": "Failed exchanges with the witness.",
            "outrider_agent_signals_sent_total": "Signals that the witness acknowledged.",
            "outrider_agent_signals_sent_bytes_total": "Size of the acknowledged signals.",
            "outrider_agent_signals_refused_total": "Signals dropped because they are invalid.",
            "outrider_agent_signals_waiting": "Signals not yet acknowledged.",
        },
    ),
    *_rows(
        ("node", "collector"),
        {
            "outrider_collector_supported": (
                "1 if the collector's data source exists on the node, else 0."
            ),
            "outrider_collector_duration_seconds": "Duration of the last reading.",
            "outrider_collector_errors_total": "Readings that failed.",
        },
    ),
)

_HOST: Final = (
    *_rows(
        ("node",),
        {
            "outrider_kernel_log_lines_total": "Records read from the kernel log.",
            "outrider_kernel_log_gaps_total": "Records overwritten before they were read.",
            "outrider_kernel_log_suppressed_total": "Signals suppressed by the rate limit.",
            "outrider_host_load": "Load average over one minute.",
            "outrider_host_oom_kills_total": "Processes killed for lack of memory since boot.",
            "outrider_host_clock_synchronized": "1 if the kernel reports a synchronized clock.",
            "outrider_host_clock_steps_total": "Sudden jumps of the wall clock.",
            "outrider_host_clock_error_seconds": "Largest clock error by the kernel's estimate.",
            "outrider_host_boot_seconds": "Time since boot.",
        },
    ),
    *_rows(
        ("node", "event"),
        {"outrider_kernel_events_total": "Relevant kernel messages, by kind of event."},
    ),
    *_rows(
        ("node", "pci", "xid"),
        {"outrider_gpu_xid_errors_total": "Xid messages of the GPU driver."},
    ),
    *_rows(
        ("node", "pci", "sxid"),
        {"outrider_nvswitch_sxid_errors_total": "SXid messages of an NVSwitch."},
    ),
    *_rows(
        ("node", "resource", "kind"),
        {"outrider_host_pressure_seconds_total": "Time in which tasks waited (PSI)."},
    ),
    *_rows(
        ("node", "kind"),
        {"outrider_host_memory_bytes": "Memory: total, available, swap_total, swap_free."},
    ),
    *_rows(
        ("node", "controller", "kind"),
        {"outrider_host_edac_errors_total": "Memory errors: corrected, uncorrected."},
    ),
    *_rows(
        ("node", "mount"),
        {
            "outrider_host_disk_free_ratio": "Free share of a local file system (0 to 1).",
            "outrider_storage_probe_seconds": "Duration of the mount's last successful probe.",
            "outrider_storage_probe_ok": "1 if the mount's last probe succeeded in time.",
        },
    ),
    *_rows(("node", "sensor"), {"outrider_host_fan_hertz": "Revolutions of a fan per second."}),
    *_rows(
        ("node", "part", "sensor"),
        {"outrider_host_sensor_alarm": "1 if the driver of a fan or power_supply has an alarm."},
    ),
    *_rows(
        ("node", "device"),
        {
            "outrider_host_nvme_wear_ratio": (
                "Fraction of an NVMe disk's rated endurance that has been used."
            ),
            "outrider_host_nvme_critical": "Critical warning bits of an NVMe disk; 0: none.",
        },
    ),
    *_rows(
        ("node", "state"),
        {
            "outrider_rank_processes": (
                "Processes of local ranks: running, disk (blocked in the kernel), stopped, zombie."
            )
        },
    ),
)

_PORTS: Final = (
    *_rows(
        _PORT,
        {
            "outrider_port_up": "1 if the port is active.",
            "outrider_port_rate_bytes_per_second": "Rate that the port runs at.",
        },
    ),
    *_rows(
        (*_PORT, "counter"),
        {
            "outrider_port_events_total": (
                "Port counters, labelled with the names that the kernel uses."
            )
        },
    ),
    *_rows(
        ("node", "nic"),
        {"outrider_port_carrier_changes_total": "Carrier changes of a network interface."},
    ),
    *_rows(
        (*_PORT, "mode"),
        {
            "outrider_port_fec_mode": (
                "1 for the forward error correction (FEC) mode in use, or for `unsupported`."
            )
        },
    ),
    *_rows(
        (*_PORT, "lane", "kind"),
        {"outrider_port_fec_events_total": "Forward error correction (FEC) events by lane."},
    ),
    *_rows(
        ("node",),
        {"outrider_port_resets_total": "Counters that went backwards (reset or wrapped)."},
    ),
    *_rows(
        _PORT,
        {
            "outrider_module_supported": "1 if the module's memory can be read, else 0.",
            "outrider_module_temperature_celsius": "Temperature of the module.",
            "outrider_module_supply_volts": "Supply voltage of the module.",
        },
    ),
    *_rows(
        (*_PORT, "kind", "vendor", "part", "serial"),
        {
            "outrider_module_info": (
                "Kind, vendor, part number and serial number of the port's transceiver or cable."
            )
        },
    ),
    *_rows(
        (*_PORT, "lane"),
        {
            "outrider_module_laser_bias_amperes": "Current of the lane's laser.",
            "outrider_module_transmit_power_watts": "Optical power that the lane sends.",
            "outrider_module_receive_power_watts": "Optical power that the lane receives.",
        },
    ),
    *_rows(
        (*_PORT, "flag"),
        {"outrider_module_flag": "1 while the module reports this alarm or warning."},
    ),
    *_rows(
        ("node", "nic", "sensor"),
        {"outrider_nic_temperature_celsius": "Temperature sensors of the network card."},
    ),
)

_GPUS: Final = (
    *_rows(
        ("node",),
        {
            "outrider_gpus": "GPUs that the driver shows.",
            "outrider_gpus_expected": "GPUs that the node should have.",
            "outrider_dcgm_gpus": "GPUs found in the scrape of dcgm-exporter.",
            "outrider_dcgm_series": "Series found in the scrape of dcgm-exporter.",
        },
    ),
    *_rows(
        _GPU,
        {
            "outrider_gpu_temperature_celsius": "Temperature of the GPU.",
            "outrider_gpu_memory_temperature_celsius": "Temperature of the GPU's memory.",
            "outrider_gpu_power_watts": "Power drawn.",
            "outrider_gpu_power_limit_watts": "Power limit in force.",
            "outrider_gpu_utilization_ratio": "Share of time with a kernel on the GPU.",
            "outrider_gpu_memory_used_bytes": "Memory in use.",
            "outrider_gpu_memory_bytes": "Total memory.",
            "outrider_gpu_sm_clock_hertz": "Clock of the multiprocessors.",
            "outrider_gpu_sm_clock_max_hertz": "Highest clock of the multiprocessors.",
            "outrider_gpu_nvlinks_down": "NVLinks that are not active.",
            "outrider_gpu_nvlink_sent_bytes_total": "Data sent over all NVLinks.",
            "outrider_gpu_pcie_replays_total": "PCIe replays.",
            "outrider_gpu_pcie_width": "PCIe lanes in use.",
            "outrider_gpu_pcie_width_max": "PCIe lanes possible.",
            "outrider_gpu_pcie_generation": "PCIe generation in use.",
            "outrider_gpu_pcie_generation_max": "PCIe generation possible.",
            "outrider_gpu_recovery_action": "NVML's recovery action; 0: none.",
            "outrider_gpu_fabric_state": "NVML's fabric state; 3: complete.",
            "outrider_gpu_fabric_healthy": "1 if NVML reports nothing wrong with the fabric.",
            "outrider_gpu_processes": "Processes that compute on the GPU.",
        },
    ),
    *_rows(
        (*_GPU, "pci"),
        {"outrider_gpu_info": "Always 1. Joins the label pci of Xids with gpu and uuid."},
    ),
    *_rows(
        (*_GPU, "reason"),
        {"outrider_gpu_throttled": "1 while the GPU's clock is throttled for this reason."},
    ),
    *_rows(
        (*_GPU, "kind", "where"),
        {
            "outrider_gpu_ecc_errors_total": "ECC errors since the driver was loaded.",
            "outrider_gpu_ecc_errors_lifetime_total": "ECC errors in the GPU's lifetime.",
        },
    ),
    *_rows(
        (*_GPU, "kind"),
        {
            "outrider_gpu_remapped_rows": (
                "Remapped memory rows by kind: corrected, uncorrected, pending, failed."
            ),
            "outrider_gpu_retired_pages": "Retired memory pages: single_bit, double_bit.",
            "outrider_gpu_nvlink_errors_total": "NVLink errors: replay, recovery, crc, down.",
        },
    ),
)

_JOBS: Final = (
    *_rows(
        ("node",),
        {
            "outrider_rank_log_lines_total": "Lines read from logs of ranks and trainers.",
            "outrider_rank_log_files": "Log files that are followed.",
            "outrider_rank_log_suppressed_total": "Log signals suppressed by the rate limit.",
        },
    ),
    *_rows(
        _JOB,
        {
            "outrider_job_attempt": "Newest attempt of the job with ranks on the node.",
            "outrider_job_step": "Last finished step; the lowest of several ranks.",
            "outrider_job_loss": "Loss of the last step, mean of local ranks; may be NaN.",
            "outrider_job_gradient_norm": (
                "Gradient norm of the last step, mean of local ranks; may be NaN."
            ),
            "outrider_job_learning_rate": "Learning rate of the last step.",
            "outrider_job_reference_loss": "Loss of the job's reference run at the last step.",
            "outrider_job_unchanged_updates": (
                "Optimizer updates since a parameter of a local rank was last observed to change."
            ),
            "outrider_job_tokens_per_second": (
                "Tokens of the last step divided by its time, sum of local ranks."
            ),
            "outrider_job_snapshot_step": "Step of the newest committed snapshot.",
            "outrider_job_overhead_ratio": (
                "Fraction of recent time spent in the SDK's code and on copying training "
                "state; maximum over local ranks."
            ),
        },
    ),
    *_rows(
        (*_JOB, "lost"),
        {
            "outrider_job_steps_at_risk": (
                "Finished steps that would have to be repeated if a `rank` or the `node` failed "
                "now; maximum over local ranks."
            )
        },
    ),
    *_rows(
        (*_JOB, "phase"),
        {
            "outrider_job_ranks": "Local ranks by phase; `stalled`: a step takes far too long.",
            "outrider_job_phase_seconds_total": "Time by phase, sum of local ranks.",
        },
    ),
    *_rows(
        (*_JOB, "outcome"),
        {
            "outrider_job_exits_total": (
                "Exits of ranks by outcome: good (status 0), bad (another status), unknown."
            )
        },
    ),
    *_rows(
        (*_JOB, "part"),
        {
            "outrider_job_step_seconds": (
                "Duration of the slowest rank's last step, by part: step, data, compute, wait."
            ),
            "outrider_job_snapshot_seconds": (
                "Duration of the latest snapshot, by part: copy, write, verify, load."
            ),
        },
    ),
    *_rows(
        (*_JOB, "state", "cause"),
        {"outrider_job_snapshots_total": "Snapshots of local ranks, by state."},
    ),
)

#: (name, type, labels, help).
AGENT_METRICS: Final[tuple[Row, ...]] = (*_AGENT, *_HOST, *_PORTS, *_GPUS, *_JOBS)


@dataclass(frozen=True, slots=True, kw_only=True)
class Metric:
    """One metric. `component`: the program that exposes it."""

    name: str
    type: MetricType
    help: str
    component: Literal["witness", "deliverer", "agent", "every"]
    labels: tuple[str, ...] = ()
    #: Upper bounds of a histogram's buckets.
    buckets: tuple[float, ...] = ()


_ALL: Final[tuple[Metric, ...]] = (
    Metric(
        name="outrider_build_info",
        type="gauge",
        component="every",
        labels=("version", "component"),
        help="Always 1. Labels: version and component of the program.",
    ),
    Metric(
        name="outrider_tls_not_before_timestamp_seconds",
        type="gauge",
        component="every",
        labels=("listener",),
        help="Start of validity of the listener's TLS certificate.",
    ),
    Metric(
        name="outrider_tls_not_after_timestamp_seconds",
        type="gauge",
        component="every",
        labels=("listener",),
        help=(
            "Earliest expiry of the listener's TLS certificate and the CA certificates in its file."
        ),
    ),
    Metric(
        name="outrider_tls_reload_failures_total",
        type="counter",
        component="every",
        labels=("part",),
        help="Replaced TLS files that could not be loaded; the previous ones stay in use.",
    ),
    # Witness
    Metric(
        name="outrider_incident_open",
        type="gauge",
        component="witness",
        labels=INCIDENT_LABELS,
        help="1 for each confirmed, unresolved incident. The series ends with the incident.",
    ),
    Metric(
        name="outrider_job_incident_open",
        type="gauge",
        component="witness",
        labels=INCIDENT_LABELS,
        help="1 for each open incident of a job, including those of its nodes, GPUs and switches.",
    ),
    Metric(
        name="outrider_incidents_total",
        type="counter",
        component="witness",
        labels=("fault", "event"),
        help="State changes of incidents: suspected, confirmed, refuted, resolved, false_alarm.",
    ),
    Metric(
        name="outrider_actions_total",
        type="counter",
        component="witness",
        labels=("action", "outcome"),
        help="Actions of the leader by outcome: asked, done, failed, timed_out, refused, dry_run.",
    ),
    Metric(
        name="outrider_refusals_total",
        type="counter",
        component="witness",
        labels=("reason",),
        help=(
            "Actions refused because of the operating mode, a rate limit or a circuit breaker, by "
            "reason code."
        ),
    ),
    Metric(
        name="outrider_replay_verdicts_total",
        type="counter",
        component="witness",
        labels=("cause", "sure"),
        help=(
            "Results of rerunning steps after a NaN or a loss spike, by cause (hardware or data) "
            "and by whether the result is certain (`sure`: true or false)."
        ),
    ),
    Metric(
        name="outrider_votes_total",
        type="counter",
        component="witness",
        labels=("verdict",),
        help="Votes of this witness.",
    ),
    Metric(
        name="outrider_signals_total",
        type="counter",
        component="witness",
        labels=("kind",),
        help="Signals received by this witness.",
    ),
    Metric(
        name="outrider_heartbeats_total",
        type="counter",
        component="witness",
        labels=("result",),
        help=(
            "Heartbeats by result: good, late (after a newer one), replayed (of an earlier boot or"
            " agent), forged."
        ),
    ),
    Metric(
        name="outrider_nodes",
        type="gauge",
        component="witness",
        labels=("state",),
        help=(
            "Nodes by state, as the console shows them: lost, quarantined, fault, recovering, "
            "maintenance, suspect, unstable, silent, unknown, agentless, spare, healthy."
        ),
    ),
    Metric(
        name="outrider_node_state",
        type="gauge",
        component="witness",
        labels=("node", "state", "fault", "removal"),
        help=(
            "1 for each node that is broken, suspect or takes no_new_jobs. `removal`: how far a "
            "broken one is taken out of service."
        ),
    ),
    Metric(
        name="outrider_coverage_nodes",
        type="gauge",
        component="witness",
        labels=("kind", "state"),
        help=(
            "Nodes by the coverage of each kind of signal (heartbeats, kernel_log, gpus, network, "
            "disks, jobs): watched, blind, or no_source."
        ),
    ),
    Metric(
        name="outrider_checked_nodes",
        type="gauge",
        component="witness",
        labels=("result",),
        help=(
            "Nodes that are tested while idle, by the state of their latest test: due, running, "
            "passed, failed, unknown."
        ),
    ),
    Metric(
        name="outrider_spares_free",
        type="gauge",
        component="witness",
        help="Spare nodes that are unused, healthy and sending heartbeats.",
    ),
    Metric(
        name="outrider_heartbeat_age_seconds",
        type="gauge",
        component="witness",
        labels=("node",),
        help=(
            "Age of the latest heartbeat that the leader received from a node. Exported for at "
            "most 2,000 nodes, those with the oldest heartbeats."
        ),
    ),
    Metric(
        name="outrider_training_gpus",
        type="gauge",
        component="witness",
        labels=("state",),
        help="GPUs of running jobs (running), and of jobs that are down or restarting (idle).",
    ),
    Metric(
        name="outrider_training_state",
        type="gauge",
        component="witness",
        labels=("job", "state"),
        help="1 for the state of each job that has its own line in `outrider status`.",
    ),
    Metric(
        name="outrider_sweep_jobs",
        type="gauge",
        component="witness",
        labels=("sweep", "user", "state"),
        help="Jobs of an array or a sweep. They have no series of their own.",
    ),
    Metric(
        name="outrider_training_goodput_ratio",
        type="gauge",
        component="witness",
        labels=("job",),
        help="Fraction of a job's GPU time since its start that was spent on new training steps.",
    ),
    Metric(
        name="outrider_training_collective_timeouts_total",
        type="counter",
        component="witness",
        labels=("job", "node"),
        help="NCCL time-outs that the ranks of a job on a node have reported.",
    ),
    Metric(
        name="outrider_training_loader_stalls",
        type="gauge",
        component="witness",
        labels=("job",),
        help="Confirmed stalls of a job's data loader, among the newest 5,000 incidents.",
    ),
    Metric(
        name="outrider_training_outage_seconds",
        type="gauge",
        component="witness",
        labels=("job", "fault", "node", "restarted_by"),
        help="Length of a job's newest outage with an incident, as its record has it.",
    ),
    Metric(
        name="outrider_training_outage_gpu_seconds",
        type="gauge",
        component="witness",
        labels=("job", "fault", "node", "restarted_by"),
        help="GPU time that this outage has cost, with the steps that were repeated.",
    ),
    Metric(
        name="outrider_witness_leader",
        type="gauge",
        component="witness",
        help="1 if this witness is the leader.",
    ),
    Metric(
        name="outrider_witness_lag_seconds",
        type="gauge",
        component="witness",
        help="Delay of this witness's event loop.",
    ),
    Metric(
        name="outrider_witness_signals_kept",
        type="gauge",
        component="witness",
        help=(
            "Acknowledged events kept on disk so that this witness can reload them after a "
            "restart; at most 100,000."
        ),
    ),
    Metric(
        name="outrider_witness_signals_shed_total",
        type="counter",
        component="witness",
        help=(
            "Step reports and readings dropped in favour of newer ones because this witness was "
            "overloaded."
        ),
    ),
    Metric(
        name="outrider_witness_votes_unwritable",
        type="gauge",
        component="witness",
        help="1 while the ledger takes no votes of this witness.",
    ),
    Metric(
        name="outrider_witness_writes_set_aside_total",
        type="counter",
        component="witness",
        help="Votes, orders and jobs that the ledger can never take, such as too large ones.",
    ),
    Metric(
        name="outrider_alert_undelivered",
        type="gauge",
        component="witness",
        labels=("fault", *ALERT_LABELS, *TENANT_LABELS),
        help="1 for each alert that no pager gets from the deliverer. The alerting rules send it.",
    ),
    Metric(
        name="outrider_site_health",
        type="gauge",
        component="witness",
        labels=("check",),
        help="The leader's verdict by check: 0 healthy, 1 degraded, 2 failing. The highest counts.",
    ),
    Metric(
        name="outrider_spares",
        type="gauge",
        component="witness",
        help="Spare nodes in the configuration.",
    ),
    Metric(
        name="outrider_brake",
        type="gauge",
        component="witness",
        labels=("brake",),
        help=(
            "1 while all actions are suspended, by reason: mass (mass failure), blind (too little "
            "monitoring data), paused (by an operator)."
        ),
    ),
    Metric(
        name="outrider_detection_seconds",
        type="histogram",
        component="witness",
        labels=("part",),
        buckets=SECONDS,
        help="Time from fault to confirmation, by part: heartbeat, timeout, quorum, total.",
    ),
    Metric(
        name="outrider_recovery_seconds",
        type="histogram",
        component="witness",
        labels=("part",),
        buckets=SECONDS,
        help="Time from restart to the first step, by part: load, rebuild, verify, total.",
    ),
    Metric(
        name="outrider_restart_seconds",
        type="histogram",
        component="witness",
        labels=("phase",),
        buckets=SECONDS,
        help="Time from fault to first step under `outrider run`, by phase: detection, saving, "
        "start, imports, setup, restore, first_step, total.",
    ),
    # Deliverer
    Metric(
        name="outrider_outbox_rows",
        type="gauge",
        component="deliverer",
        labels=("state",),
        help="Rows in the outbox by state: pending, sent, failed, dead.",
    ),
    Metric(
        name="outrider_deliveries_total",
        type="counter",
        component="deliverer",
        labels=("target", "outcome"),
        help="Delivery attempts by outcome: accepted, retry, refused, gone.",
    ),
    Metric(
        name="outrider_delivery_seconds",
        type="histogram",
        component="deliverer",
        labels=("target",),
        buckets=SECONDS,
        help="Duration of a delivery attempt.",
    ),
    Metric(
        name="outrider_target_breaker_open",
        type="gauge",
        component="deliverer",
        labels=("target",),
        help="1 while a target is paused after failures, or disabled after HTTP 410.",
    ),
    # Agent; the metrics of its collectors are in agent_metrics.py
    Metric(
        name="outrider_collector_success",
        type="gauge",
        component="agent",
        labels=("collector",),
        help=(
            "1 if the collector's last reading succeeded; absent if its data source does not exist "
            "on the node."
        ),
    ),
    Metric(
        name="outrider_collector_age_seconds",
        type="gauge",
        component="agent",
        labels=("collector",),
        help="Age of the collector's last successful reading.",
    ),
)

#: Every metric by its name.
METRICS: Final[dict[str, Metric]] = {metric.name: metric for metric in _ALL} | {
    name: Metric(
        name=name, type=cast(MetricType, kind), labels=labels, help=text, component="agent"
    )
    for name, kind, labels, text in AGENT_METRICS
}


def metric(name: str) -> Metric:
    """Return a metric by name. A KeyError means that nothing exposes it."""
    return METRICS[name]
