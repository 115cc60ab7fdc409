"""Keep modules that have moved importable, and runnable, under their names in earlier releases."""

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any, Final

#: The package of a release and the present one -> the modules.
_MOVES: Final = {
    ("detectors.witness", "detectors"): "ledger",
    ("outrider", "outrider.system"): "clock linux pod_api safe_paths site_commands tls",
    ("outrider", "outrider.protocol"): "credentials wire",
    ("outrider.sdk", "outrider.protocol"): "area cells copy_wire progress_page",
    ("outrider.sdk", "outrider.sdk.state"): (
        "master_weights optimizers randomness sharding state_check training_state"
    ),
    ("outrider.sdk", "outrider.sdk.devices"): "device",
    ("outrider.sdk", "outrider.sdk.watch"): "failures progress",
    ("outrider.sdk", "outrider.sdk.save"): (
        "archiver copier lost_rank periodic snapshotter step_copier writer"
    ),
    ("outrider.sdk", "outrider.sdk.restore"): "resume_check",
    ("detectors.witness", "detectors.ledger"): "incident_record views",
    ("detectors.witness", "detectors.operators"): "commands doctor terminal_output up",
    ("detectors.witness", "detectors.witness.local_state"): (
        "engine_memory_files journal kept_commands"
    ),
    ("collectors.agent", "collectors.agent.base"): ("loop metrics metrics_server slots state"),
    ("collectors.agent", "collectors.agent.uplink"): (
        "heartbeats launcher_keys outgoing quiet_ports rank_locations settled_counters spool"
        " transport"
    ),
    ("collectors.agent", "collectors.agent.copies"): (
        "partner partner_copies partner_messages partner_sender partner_store"
    ),
    ("collectors.agent", "collectors.agent.jobs"): (
        "job_metrics job_owners local_socket lost_ranks rank_stacks ranks snapshot_progress"
    ),
    ("detectors.witness", "detectors.witness.intake"): (
        "heartbeat_receiver job_descriptions job_membership job_reports node_rights routine_queue"
    ),
    ("detectors.witness", "detectors.witness.sources"): (
        "bmc_sensors power prometheus_watch redfish"
    ),
    ("detectors.witness", "detectors.witness.leading"): ("leader ledger_writes snapshot_waits"),
    ("detectors.witness", "detectors.witness.status"): (
        "chart_data fleet_coverage metrics node_states recent_state"
    ),
    ("detectors.core", "detectors.core.cluster"): (
        "engine_memory exit_keys job_starts job_stops state table_quotas thresholds topology window"
    ),
    ("detectors.core", "detectors.core.leader"): (
        "council crash_loops node_checks operator_commands scheduler_view"
    ),
    ("detectors.core", "detectors.core.leader.incidents"): ("causality incident_store quorum"),
    ("detectors.core", "detectors.core.leader.jobs"): (
        "job_controller job_states node_suspects outages restart_plans"
    ),
    ("detectors.core", "detectors.core.leader.nodes"): ("repairs"),
    ("detectors.core", "detectors.core.leader.orders"): ("action_limits"),
    ("detectors.core", "detectors.core.rules.analysis"): (
        "collective_waits common_cause device_positions ended_ranks job_step_time loss_flatness"
        " loss_trend rank_positions rerun_comparison"
    ),
    ("detectors.core", "detectors.core.rules"): ("suspicions"),
    ("detectors.core", "detectors.core.witness"): ("engine rule_list rulebook witness_views"),
    ("detectors.core.rules", "detectors.core.rules.gpus"): (
        "gpu_driver_hangs gpu_health gpu_program_errors gpu_xid_cases gpu_xids"
    ),
    ("detectors.core.rules", "detectors.core.rules.network"): (
        "nic_events port_counters port_flapping port_links port_table shared_ports"
    ),
    ("detectors.core.rules", "detectors.core.rules.hosts"): (
        "domains host node_reports silent_nodes storage unstable_nodes"
    ),
    ("detectors.core.rules", "detectors.core.rules.jobs"): (
        "exits hang loss resume steps stragglers"
    ),
    ("drills.simulate", "testbed.hangs"): "stalled_cluster stalled_jobs",
    ("drills.drill", "drills.harness"): "processes",
    ("drills.drill", "drills.harness.training"): "cluster nodes records scheduler site",
    ("drills.drill.campaign", "drills.harness.training"): "monitoring",
    ("outrider.parsers", "outrider.parsers.text"): (
        "kernel_log_prefix line_filter mentions prefixes shell_reports wrappers"
    ),
    ("outrider.parsers", "outrider.parsers.kernel"): ("host_kernel_messages kernel_log sxid xid"),
    ("outrider.parsers", "outrider.parsers.tools"): ("ras rocm_smi"),
    ("outrider.parsers", "outrider.parsers.dumps"): ("flight stack_activity stacks"),
    ("outrider.parsers", "outrider.parsers.training"): (
        "job_messages loss_history loss_names survived_errors tensorboard_events"
    ),
    ("detectors.inspect", "detectors.inspect.input"): ("kinds sources unknown_lines unread"),
    ("detectors.inspect", "detectors.inspect.kernel"): (
        "nvlink_echoes oops_traces program_xids unused_links"
    ),
    ("detectors.inspect", "detectors.inspect.reports"): ("burn_in"),
    ("detectors.inspect", "detectors.inspect.output"): ("terminal_text"),
    ("detectors.inspect", "detectors.inspect.train_log"): ("loss_history"),
}
#: Name in a release -> present name.
MOVED: Final = {
    f"{old}.{name}": f"{new}.{name}"
    for (old, new), names in _MOVES.items()
    for name in names.split()
} | {
    "detectors.core.consequences": "detectors.core.leader.incidents.causality",
    "outrider.integrations.lightning_callbacks": "outrider.integrations.lightning_checkpoints",
    "outrider.parsers.train_log_rule": "outrider.parsers.text.rules",
    "outrider.parsers.train_log": "outrider.parsers.training.scanner",
    "outrider.parsers.train_log_errors": "outrider.parsers.training.error_rules",
    "outrider.parsers.train_log_job_end": "outrider.parsers.training.scheduler_rules",
    "outrider.parsers.train_log_launchers": "outrider.parsers.training.launcher_rules",
    "outrider.parsers.train_log_progress": "outrider.parsers.training.progress_rules",
    "outrider.parsers.train_log_torch": "outrider.parsers.training.torch_rules",
    "outrider.parsers.nccl": "outrider.parsers.training.nccl_rules",
    "outrider.parsers.last_words": "outrider.parsers.training.trailing_errors",
    "outrider.parsers.own_reasons": "outrider.parsers.training.multiline_errors",
    "detectors.inspect.mixed": "detectors.inspect.input.mixed_kinds",
    "detectors.inspect.results": "detectors.inspect.input.result_lines",
    "detectors.inspect.kmsg": "detectors.inspect.kernel.analysis",
    "detectors.inspect.gpu_reports": "detectors.inspect.kernel.gpu_faults",
    "detectors.inspect.kernel_advice": "detectors.inspect.kernel.advice",
    "detectors.inspect.kernel_lines": "detectors.inspect.kernel.embedded_lines",
    "detectors.inspect.kernel_signs": "detectors.inspect.kernel.warning_signs",
    "detectors.inspect.unknown_kernel_lines": "detectors.inspect.kernel.unknown_lines",
    "detectors.inspect.report": "detectors.inspect.reports.analysis",
    "detectors.inspect.report_machines": "detectors.inspect.reports.machines",
    "detectors.inspect.train_log.last_words": "detectors.inspect.train_log.trailing_errors",
    "detectors.inspect.train_log.setbacks": "detectors.inspect.train_log.loss_regressions",
    "detectors.core.standstills": "detectors.core.leader.jobs.outages",
    "collectors.agent.rank_places": "collectors.agent.uplink.rank_locations",
    "dashboards.console.pages": "dashboards.console.routes",
    "dashboards.report.page": "dashboards.report.html_document",
    "detectors.core.job_pace": "detectors.core.rules.analysis.job_step_time",
    "detectors.core.loss_course": "detectors.core.rules.analysis.loss_trend",
    "detectors.core.replay_comparison": "detectors.core.rules.analysis.rerun_comparison",
    "detectors.core.rules.jobs.replays": "detectors.core.rules.jobs.reruns",
    "detectors.core.table_shares": "detectors.core.cluster.table_quotas",
    "detectors.inspect.captures": "detectors.inspect.reports.nvidia_smi_sections",
    "detectors.inspect.history.pieces": "detectors.inspect.history.query_chunks",
    "detectors.inspect.history.trial": "detectors.inspect.history.command",
    "detectors.inspect.machine_labels": "detectors.inspect.input.machine_labels",
    "detectors.inspect.metrics": "detectors.inspect.scrapes.analysis",
    "detectors.inspect.metrics_signals": "detectors.inspect.scrapes.signals",
    "detectors.inspect.metrics_table": "detectors.inspect.scrapes.series_table",
    "detectors.inspect.replayed": "detectors.inspect.signal_replay",
    "detectors.inspect.train_log.figures": "detectors.inspect.train_log.step_metrics",
    "detectors.prometheus.screens": "detectors.prometheus.screening_queries",
    "detectors.witness.api.turns": "detectors.witness.api.batch_scheduler",
    "detectors.witness.history.of_leader": "detectors.witness.history.leader_history",
    "drills.chaos.standstill": "drills.chaos.outage",
    "outrider.parsers.dcgm": "outrider.parsers.scrapes.dcgm",
    "outrider.parsers.exposition": "outrider.parsers.scrapes.exposition",
    "outrider.parsers.host_outputs": "outrider.parsers.text.parallel_shell",
    "outrider.parsers.host_reports": "outrider.parsers.kernel.service_messages",
    "outrider.parsers.hostlist": "outrider.parsers.text.hostlist",
    "outrider.parsers.ports": "outrider.parsers.scrapes.ports",
    "outrider.parsers.reports": "outrider.parsers.tools.report_fields",
    "outrider.parsers.stack_places": "outrider.parsers.dumps.stack_locations",
    "outrider.parsers.tool_outputs": "outrider.parsers.tools.tool_detection",
    "outrider.protocol.device_place": "outrider.protocol.device_position",
    "outrider.sdk.restore.replays": "outrider.sdk.restore.reruns",
    "outrider.sdk.restore.restoring": "outrider.sdk.restore.state_finder",
    "outrider.sdk.restore.resuming": "outrider.sdk.restore.resumer",
    "outrider.sdk.restoring": "outrider.sdk.restore.state_finder",
    "outrider.sdk.watch.odd_steps": "outrider.sdk.watch.anomalous_steps",
    "outrider.sdk.watch.own_work": "outrider.sdk.watch.compute_timer",
    "outrider.sdk.watch.work_marks": "outrider.sdk.watch.compute_events",
    "outrider.snapshots.going_back": "outrider.snapshots.rollback_history",
    "outrider.snapshots.soundness": "outrider.snapshots.validation",
    "outrider.snapshots.turns": "outrider.snapshots.work_lease",
    "outrider.standstill_text": "outrider.outage_text",
    "outrider.system.gzip_pages": "outrider.system.gzip_responses",
    "drills.cluster": "drills.harness",
    "drills.drill.campaign.pods": "testbed.pods",
    "drills.simulate.hangs": "testbed.hangs.model",
    "drills.drill.slurm": "drills.harness.training.slurm_scheduler",
    "drills.drill.campaign.cluster": "drills.harness.training.campaign_cluster",
    "drills.drill.campaign.site": "drills.harness.training.campaign_site",
    "drills.drill.campaign.kinds": "drills.faults",
}


class _Finder:
    """Finds and loads an old name as the very module that has the new one."""

    def find_spec(self, name: str, *_: Any) -> ModuleSpec | None:
        if not _present_name(name) or (present := _present_spec(name)) is None:
            return None
        # `python -m` takes `__file__` and `sys.argv[0]` from the origin.
        return ModuleSpec(name, self, origin=present.origin)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Leave that to Python."""

    def exec_module(self, module: ModuleType) -> None:
        from outrider.deprecation import warn_renamed

        name = _present_name(module.__name__)
        sys.modules[module.__name__] = importlib.import_module(name)
        warn_renamed(module.__name__, name)

    def get_code(self, name: str) -> CodeType:
        """Return the code for `python -m`: a release's running services start their children so."""
        spec: Any = _present_spec(name)
        code: CodeType = spec.loader.get_code(spec.name)
        return code


def _present_name(name: str) -> str:
    """Return the present name of a moved module, or of one in a moved package; else ""."""
    package, _, last = name.rpartition(".")
    return MOVED.get(name) or (f"{MOVED[package]}.{last}" if package in MOVED else "")


def _present_spec(name: str) -> ModuleSpec | None:
    from importlib.util import find_spec

    return find_spec(_present_name(name))


def install() -> None:
    """Let imports find the old names, before a folder that an update has left behind."""
    sys.meta_path.insert(0, _Finder())
