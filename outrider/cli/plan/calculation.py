"""Compute the estimates of `outrider plan` from the facts about a fleet."""

import math
from dataclasses import dataclass
from typing import Any

from outrider.base.errors import InputError
from outrider.cli.plan.copies import CopyCosts, copy_costs, copy_warnings
from outrider.config.plan import PlanSection
from outrider.model import reliability as law

#: Assumed where neither the time nor size and bandwidth are given; published large trainings report
#: it.
SAVE_SECONDS_ASSUMED = 60.0
#: Far above any real fleet; bounds the search for spares.
NODES_MAX = 100_000_000
RATES = ("afr", "failures_per_1000_node_days", "mtbf_hours", "observed_failures")


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetPlan:
    """Checked inputs, and the rate, save time and interval that follow from them.

    Attributes:
        nodes: None where only the job's MTBF is known.
        mttf: mean time to failure of the job, seconds; `save`, `interval` and `overhead` likewise.
        overhead: detection and restart after each failure.
    """

    section: PlanSection
    nodes: float | None
    per_1000_node_days: float | None
    mttf: float
    save: float
    interval: float
    overhead: float
    checkpoint_bytes: float | None
    rate_source: str


def make_plan(section: PlanSection) -> FleetPlan:
    """Check the inputs and compute rate, save time and interval.

    Raises:
        InputError: a value is out of range, there are two rates, or too little is given.
    """
    _check(section)
    nodes = section.gpus / section.gpus_per_node if section.gpus is not None else None
    failures_per_day, source = _rate(section, nodes)
    mttf = law.mttf_seconds(failures_per_day)
    size = None if section.parameters is None else section.parameters * section.bytes_per_parameter
    save = _save_seconds(section, size)
    interval = section.interval_seconds
    if interval is None:
        interval = (
            law.young_interval(save, mttf) if save < 2 * mttf else law.daly_interval(save, mttf)
        )
    elif interval == 0 and save > 0:
        raise InputError(
            "0 leaves no time to train when a save takes time", key="--interval-seconds"
        )
    return FleetPlan(
        section=section,
        nodes=nodes,
        per_1000_node_days=failures_per_day / nodes * 1_000 if nodes else None,
        mttf=mttf,
        save=save,
        interval=interval,
        overhead=section.restart_seconds + section.detect_seconds,
        checkpoint_bytes=size,
        rate_source=source,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetEstimates:
    """The JSON output of `outrider plan`; a value is None where an input is missing.

    Times are seconds, shares lie between 0 and 1.
    """

    mtbf_s: float
    failures_per_day: float
    failures_per_1000_node_days: float | None
    survival: float
    survival_days: float
    interval_young_s: float
    interval_daly_s: float
    interval_exact_s: float
    interval_s: float
    save_s: float
    save_overhead: float
    lost_overhead: float
    overhead: float
    availability: float
    ettr: float
    ettr_exact: float
    ettr_ten_seconds_sooner: float
    gpu_hours_per_day_ten_seconds: float | None
    ettr_emergency_snapshot: float | None
    node_down_share: float | None
    node_availability: float | None
    spares: int | None
    standby_p99: int | None
    checkpoint_bytes: float | None
    checkpoint_bytes_per_node: float | None
    bandwidth_bytes_per_s: float | None
    rate_source: str
    warnings: list[str]
    copies: CopyCosts | None = None


def estimates(plan: FleetPlan) -> FleetEstimates:
    """Return all results of a plan."""
    section = plan.section
    mttf = plan.mttf
    save = plan.save
    interval = plan.interval
    save_share = law.ratio_of(save, interval)
    lost_share = law.lost_share(interval, mttf)
    ettr = law.expected_ettr(interval, save, mttf, plan.overhead)
    size = plan.checkpoint_bytes
    down_share, spares, standbys = _spares(plan)
    return FleetEstimates(
        mtbf_s=mttf,
        failures_per_day=law.DAY_SECONDS / mttf,
        failures_per_1000_node_days=plan.per_1000_node_days,
        survival=law.survival(mttf, section.days * law.DAY_SECONDS),
        survival_days=section.days,
        interval_young_s=law.young_interval(save, mttf),
        interval_daly_s=law.daly_interval(save, mttf),
        interval_exact_s=law.exact_interval(save, mttf),
        interval_s=interval,
        save_s=save,
        save_overhead=save_share,
        lost_overhead=lost_share,
        overhead=save_share + lost_share,
        availability=law.availability(mttf, plan.overhead),
        ettr=ettr,
        ettr_exact=_ettr_exact(plan),
        ettr_ten_seconds_sooner=_ettr_gain_of_ten_seconds(plan),
        gpu_hours_per_day_ten_seconds=_gpu_hours_in_ten_seconds(plan),
        ettr_emergency_snapshot=_ettr_with_emergency_snapshots(plan),
        node_down_share=down_share,
        node_availability=None if down_share is None else 1 - down_share,
        spares=spares,
        standby_p99=standbys,
        checkpoint_bytes=size,
        checkpoint_bytes_per_node=size / max(1, plan.nodes)
        if size is not None and plan.nodes
        else None,
        bandwidth_bytes_per_s=size / save if size is not None and save else None,
        rate_source=plan.rate_source,
        warnings=warnings(plan),
        copies=copy_costs(section),
    )


def warnings(plan: FleetPlan) -> list[str]:
    """Return where a formula leaves its range, and what no formula here covers."""
    section = plan.section
    lines = []
    if plan.rate_source == "assumed":
        lines.append(
            "no rate given: Llama 3's is assumed, 419 interruptions in 54 days on 2,048 nodes "
            "(3.79 per 1000 node-days)"
        )
    if section.save_seconds is None and plan.checkpoint_bytes is None:
        lines.append(f"no save time given: {SAVE_SECONDS_ASSUMED:g} s is assumed; measure your own")
    if section.gpus is not None and section.mtbf_hours is None:
        lines += _scale_warnings(section.gpus, section.afr is not None)
    if section.afr is not None and section.afr >= 1:
        lines.append("--afr is a share, not per cent: 1 % is 0.01")
    if plan.save >= 2 * plan.mttf:
        lines.append(
            "a save takes as long as two failures are apart (d >= 2M): Young's formula is out of "
            "its range, "
            "Daly's rule is interval = M, and hardly any work survives"
        )
    elif plan.save > plan.mttf / 10:
        lines.append(
            "a save is longer than a tenth of the MTBF: first-order figures are off; read "
            "ettr_exact"
        )
    if plan.overhead + plan.interval / 2 >= plan.mttf:
        lines.append(
            "recovery and lost work outlast the time between failures: E[ETTR] is out of its range "
            "and shown as 0"
        )
    elif plan.overhead + plan.interval / 2 > 0.3 * plan.mttf:
        lines.append(
            "recovery and lost work take more than 30 % of the MTBF: failures during recovery are "
            "not in E[ETTR]; read ettr_exact"
        )
    lines += copy_warnings(section)
    lines.append(
        "real failures are not Poisson: they come in bursts, share causes and stay with lemon "
        "nodes; "
        "survival and spares are better than the truth"
    )
    return lines


def _scale_warnings(gpus: float, by_card: bool) -> list[str]:
    lines = []
    if gpus < 4_096:
        lines.append(
            "below 4,096 GPUs the scaling of a fleet's rate is too kind: at 1,024 GPUs and 6.50 "
            "per 1000 node-days it says "
            "28.8 h where 7.9 h was measured"
        )
    elif gpus > 32_768:
        lines.append(
            "above 32,768 GPUs nothing but the rate is scaled: at 100,000 GPUs and 2.3 per 1000 "
            "node-days it says 50 min where "
            "18 min was reported"
        )
    if by_card:
        lines.append(
            "an annual rate of cards counts broken cards only: hosts, network and software stop a "
            "job as well"
        )
    return lines


def _check(section: PlanSection) -> None:
    given = [name for name in RATES if getattr(section, name) is not None]
    options = ", ".join("--" + name.replace("_", "-") for name in RATES)
    if len(given) > 1:
        raise InputError(f"give one rate only, of {options}", key="--" + given[1].replace("_", "-"))
    if section.gpus is None and given != ["mtbf_hours"]:
        raise InputError("is missing; it may be left out only beside --mtbf-hours", key="--gpus")
    if (section.observed_failures is None) != (section.observed_days is None):
        raise InputError(
            "--observed-failures and --observed-days go together", key="--observed-days"
        )
    for name in (
        "gpus",
        "gpus_per_node",
        "mtbf_hours",
        "observed_days",
        "parameters",
        "bytes_per_parameter",
        "bandwidth_gbytes",
    ):
        _check_value(section, name, law.positive)
    if section.gpus is not None and section.gpus / section.gpus_per_node > NODES_MAX:
        raise InputError(f"makes more than {NODES_MAX:,} nodes", key="--gpus")
    for name in (
        "afr",
        "failures_per_1000_node_days",
        "observed_failures",
        "save_seconds",
        "interval_seconds",
        "restart_seconds",
        "detect_seconds",
        "days",
        "repair_hours",
        "step_seconds",
    ):
        _check_value(section, name, law.not_negative)
    if not 0 < section.spare_target < 1:
        raise InputError(
            f"must lie between 0 and 1 (is {section.spare_target:g})", key="--spare-target"
        )


def _check_value(section: PlanSection, name: str, check: Any) -> None:
    value = getattr(section, name)
    if value is not None:
        check("--" + name.replace("_", "-"), value)


def _rate(section: PlanSection, nodes: float | None) -> tuple[float, str]:
    """Return the job's failures per day, and the source of the rate."""
    if section.mtbf_hours is not None:
        return law.DAY_SECONDS / (section.mtbf_hours * law.HOUR_SECONDS), "mtbf"
    assert nodes is not None and section.gpus is not None
    if section.afr is not None:
        rate = law.rate_from_afr(section.gpus, section.afr)
        source = "afr"
    elif section.observed_failures is not None and section.observed_days is not None:
        rate = section.observed_failures / section.observed_days
        source = "observed"
    elif section.failures_per_1000_node_days is not None:
        rate = law.rate_from_node_days(nodes, section.failures_per_1000_node_days)
        source = "node-days"
    else:
        rate = law.rate_from_node_days(nodes, law.LLAMA3_PER_1000_NODE_DAYS)
        source = "assumed"
    if rate <= 0:
        raise InputError(
            "must be above 0: a fleet that never fails needs no plan", key="--" + _option(source)
        )
    return rate, source


def _option(source: str) -> str:
    return {"afr": "afr", "observed": "observed-failures"}.get(
        source, "failures-per-1000-node-days"
    )


def _save_seconds(section: PlanSection, size: float | None) -> float:
    if section.save_seconds is not None:
        return section.save_seconds
    if size is not None and section.bandwidth_gbytes is not None:
        return size / (section.bandwidth_gbytes * 1e9)
    return SAVE_SECONDS_ASSUMED


def _ettr_exact(plan: FleetPlan) -> float:
    return law.exact_efficiency(
        plan.interval,
        plan.save,
        plan.mttf,
        plan.section.detect_seconds,
        plan.section.restart_seconds,
    )


def _ettr_gain_of_ten_seconds(plan: FleetPlan) -> float:
    """Return the gain if each failure is detected ten seconds sooner.

    First order, with the same interval.
    """
    return 10 / plan.mttf / (1 + law.ratio_of(plan.save, plan.interval))


def _gpu_hours_in_ten_seconds(plan: FleetPlan) -> float | None:
    if plan.section.gpus is None:
        return None
    return plan.section.gpus * 10 * (law.DAY_SECONDS / plan.mttf) / law.HOUR_SECONDS


def _ettr_with_emergency_snapshots(plan: FleetPlan) -> float | None:
    """Return ETTR if the last finished step is saved at each failure.

    Half a step is lost then, not half an interval.
    """
    if plan.section.step_seconds is None:
        return None
    return law.expected_ettr(
        plan.interval, plan.save, plan.mttf, plan.overhead, lost=plan.section.step_seconds / 2
    )


def _spares(plan: FleetPlan) -> tuple[float | None, int | None, int | None]:
    """Return the share of time that a node is out, the spares for the target, and warm standbys."""
    if plan.nodes is None or plan.per_1000_node_days is None:
        return None, None, None
    share = law.BYTEROBUST_DOWN_SHARE
    if plan.section.repair_hours is not None:
        share = law.down_share(plan.per_1000_node_days, plan.section.repair_hours)
    nodes = math.ceil(plan.nodes)
    # Above one half no reasonable number of spares helps.
    spares = law.spares_for(nodes, share, plan.section.spare_target) if share < 0.5 else None
    return share, spares, law.standby_quantile(nodes, share)
