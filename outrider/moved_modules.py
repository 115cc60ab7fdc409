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
    ("outrider.sdk", "outrider.sdk.restore"): "restoring resume_check",
    ("detectors.witness", "detectors.ledger"): "incident_record views",
    ("detectors.witness", "detectors.operators"): "commands doctor terminal_output up",
    ("detectors.witness", "detectors.witness.local_state"): (
        "engine_memory_files journal kept_commands"
    ),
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
    ("drills.drill", "drills.harness"): "processes",
    ("drills.drill", "drills.harness.training"): "cluster nodes records scheduler site",
    ("drills.drill.campaign", "drills.harness.training"): "monitoring",
    ("outrider.parsers", "outrider.parsers.text"): (
        "host_outputs kernel_log_prefix line_filter mentions prefixes shell_reports wrappers"
    ),
    ("outrider.parsers", "outrider.parsers.kernel"): (
        "host_kernel_messages host_reports kernel_log sxid xid"
    ),
    ("outrider.parsers", "outrider.parsers.tools"): ("ras reports rocm_smi tool_outputs"),
    ("outrider.parsers", "outrider.parsers.dumps"): ("flight stack_activity stack_places stacks"),
    ("outrider.parsers", "outrider.parsers.training"): (
        "job_messages loss_history loss_names survived_errors tensorboard_events"
    ),
    ("detectors.inspect", "detectors.inspect.input"): ("kinds sources unknown_lines unread"),
    ("detectors.inspect", "detectors.inspect.kernel"): (
        "address_ranges nvlink_echoes oops_traces program_xids unused_links"
    ),
    ("detectors.inspect", "detectors.inspect.reports"): ("burn_in captures"),
    ("detectors.inspect", "detectors.inspect.output"): ("terminal_text"),
    ("detectors.inspect", "detectors.inspect.train_log"): ("loss_history"),
}
#: Name in a release -> present name.
MOVED: Final = {
    f"{old}.{name}": f"{new}.{name}"
    for (old, new), names in _MOVES.items()
    for name in names.split()
} | {
    "detectors.core.consequences": "detectors.core.causality",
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
    "detectors.core.standstills": "detectors.core.outages",
    "drills.cluster": "drills.harness",
    "drills.drill.slurm": "drills.harness.training.slurm_scheduler",
    "drills.drill.campaign.cluster": "drills.harness.training.campaign_cluster",
    "drills.drill.campaign.site": "drills.harness.training.campaign_site",
    "drills.drill.campaign.kinds": "drills.faults",
}


class _Finder:
    """Finds and loads an old name as the very module that has the new one."""

    def find_spec(self, name: str, *_: Any) -> ModuleSpec | None:
        return ModuleSpec(name, self) if _present_name(name) else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Leave that to Python."""

    def exec_module(self, module: ModuleType) -> None:
        from outrider.deprecation import warn_renamed

        name = _present_name(module.__name__)
        sys.modules[module.__name__] = importlib.import_module(name)
        warn_renamed(module.__name__, name)

    def get_code(self, name: str) -> CodeType:
        """Return the code for `python -m`: a release's running services start their children so."""
        from importlib.util import find_spec

        spec: Any = find_spec(_present_name(name))
        code: CodeType = spec.loader.get_code(spec.name)
        return code


def _present_name(name: str) -> str:
    """Return the present name of a moved module, or of one in a moved package; else ""."""
    package, _, last = name.rpartition(".")
    return MOVED.get(name) or (f"{MOVED[package]}.{last}" if package in MOVED else "")


def install() -> None:
    """Let imports find the old names, before a folder that an update has left behind."""
    sys.meta_path.insert(0, _Finder())
