"""Construct the detection rules of a witness, and define the order in which they run.

A new rule is a subclass of `Rule` in `detectors.core.rules`, and one entry in the list below.
"""

from collections.abc import Callable

from detectors.core.cluster.window import Arrivals
from detectors.core.rules.analysis.common_cause import CommonCause, common_causes
from detectors.core.rules.base import RuleContext
from detectors.core.rules.gpus.gpu_driver_hangs import GpuDriverRule
from detectors.core.rules.gpus.gpu_health import GpuHealthRule
from detectors.core.rules.gpus.gpu_status import GpuStatusRule
from detectors.core.rules.gpus.gpu_xids import GpuXidRule
from detectors.core.rules.hosts.domains import DomainRule
from detectors.core.rules.hosts.heartbeats import HeartbeatRule
from detectors.core.rules.hosts.host import HostRule
from detectors.core.rules.hosts.inventory import InventoryRule
from detectors.core.rules.hosts.messages import KernelMessageRule
from detectors.core.rules.hosts.node_checks import NodeCheckRule
from detectors.core.rules.hosts.node_reports import NodeReportRule
from detectors.core.rules.hosts.released_nodes import ReleasedNodeRule
from detectors.core.rules.hosts.sensors import SensorRule
from detectors.core.rules.hosts.silent_nodes import SilenceRule
from detectors.core.rules.hosts.storage import StorageRule
from detectors.core.rules.hosts.unstable_nodes import UnstableNodeRule
from detectors.core.rules.jobs.exits import ExitRule
from detectors.core.rules.jobs.hang import HangRule
from detectors.core.rules.jobs.job_progress import JobProgressRule
from detectors.core.rules.jobs.reruns import RerunRule
from detectors.core.rules.jobs.steps import StepRules
from detectors.core.rules.jobs.unreported_stalls import UnreportedStallRule
from detectors.core.rules.lost_witnesses import LostWitnessRule
from detectors.core.rules.metrics_stores import MetricsStoreRule
from detectors.core.rules.network.port_links import PortLinkRule
from detectors.core.rules.pcie import PciePortRule
from detectors.core.witness.rule_list import RuleList
from detectors.core.witness.stuck_jobs import StuckJobs
from detectors.core.witness.witness_views import WitnessViews
from outrider.catalogue.codes import CodeBook
from outrider.incidents import CopyRequest, ProbeRequest


def add_rules(
    rules: RuleList,
    context: RuleContext,
    codes: CodeBook,
    request: Callable[[ProbeRequest | CopyRequest], None],
) -> WitnessViews:
    """Build all rules into `rules`; return what makes the witness's views of their state.

    Args:
        codes: the catalogue's codes with the site's overrides.
        request: sends a request for probes or copies.
    """
    cluster, policy = context.cluster, context.policy
    gpus = cluster.gpus
    arrivals = Arrivals(len(cluster.nodes), policy.heartbeat_timeout, policy.heartbeat_timeout_max)

    def locate(failing: set[tuple[str, ...]], working: set[tuple[str, ...]]) -> list[CommonCause]:
        return common_causes(cluster.topology, failing, working)

    xids = GpuXidRule(context, gpus, codes)
    health = GpuHealthRule(context, gpus)
    driver = GpuDriverRule(context, gpus, health.describe_idle_gpu)
    links = PortLinkRule(context, locate)
    storage = StorageRule(context, locate)
    host = HostRule(context, storage.blocked_task, driver.blocked_task, xids.has_killed)
    heartbeats = HeartbeatRule(context, arrivals)
    silence = SilenceRule(context, arrivals, request)
    messages = KernelMessageRule(context, codes)
    exits = ExitRule(context, silence, codes.messages)
    hangs = HangRule(context, silence.age, health.idle_gpu_of, request, silence.is_unseen)
    domains = DomainRule(context, arrivals, silence, locate, hangs.is_hung)
    unstable = UnstableNodeRule(context, silence.age, domains.is_unexplained)
    stuck = StuckJobs(context, health.loads)
    unreported = UnreportedStallRule(context, hangs.pauses, request)
    views = WitnessViews(context, arrivals, silence, exits, hangs, stuck, unreported)
    rules.arrange(
        # Votes leave in this order. Parts come before jobs, so that a stall or an exit joins the
        # incident of its cause.
        [
            xids,
            xids.fabrics,
            driver,
            health,
            GpuStatusRule(context, xids.fabrics),
            links,
            storage,
            host,
            messages,
            PciePortRule(context, gpus, health.pcie, links),
            SensorRule(context),
            InventoryRule(context, links.table.of_node),
            ReleasedNodeRule(context),
            NodeCheckRule(context),
            NodeReportRule(context),
            LostWitnessRule(context),
            MetricsStoreRule(context),
            exits,
            hangs,
            unreported,
            StepRules(context),
            RerunRule(context),
            heartbeats,
            unstable,  # before `silence`, which forgets a node that has returned
            silence,
            domains,
            stuck,
            views,
            JobProgressRule(context),
        ],
        # Exits and hangs wait for the verdict on a silent node, so they need a reference to it.
        first_in_time=[heartbeats, silence, domains, unstable, links, host, health, xids],
        # An exit has one cause: reports that name an error come before a part that looks stuck.
        first_for_exits=[xids, messages, host, links, driver],
    )
    return views
