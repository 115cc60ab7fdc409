"""Estimate the cost of per-step state copies for a job that is sharded evenly over its GPUs."""

from dataclasses import dataclass
from typing import Final

from outrider.config.agent import AgentSection
from outrider.config.plan import PlanSection
from outrider.config.policy import PolicySection
from outrider.snapshots.copy_intervals import (
    INTERVAL_MAX,
    OVERHEAD_SHARE,
    SIDE_THREAD_SHARE,
    copy_cost_seconds,
    copy_interval,
    interval_for,
)

#: Assumed speeds of one rank, bytes a second: from its GPU to the host, and into the agent's store.
DEVICE_SPEED: Final = 25e9
HOLDING_SPEED: Final = 2e9
#: Assumed speed at which a rank checks a copy and loads it, bytes a second.
RESTORE_SPEED: Final = 1e9
#: Assumed Python time of one copy; that of about 2,000 tensors.
PYTHON_SECONDS: Final = 0.04
#: Assumed share of a step that passes before its optimizer.
FREE_SHARE: Final = 0.9
#: A smaller number of parameters was probably meant as billions.
PARAMETERS_MIN: Final = 1e4
#: The host memory of a large GPU server, bytes.
HOST_BYTES: Final = 2e12


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyCosts:
    """Intervals and losses are steps; a loss is the most finished steps that are done again."""

    copied_every: int
    sent_every: int | None
    overhead: float
    host_bytes_per_node: float
    restart_host_bytes_per_node: float
    network_bytes_per_s_per_node: float
    killed_rank_steps: int
    lost_node_steps: int | None
    restart_in_place_s: float
    restart_on_spare_s: float | None


def copy_costs(section: PlanSection) -> CopyCosts | None:
    """Return the costs with the agent's default settings; None: an input is missing."""
    step_seconds = section.step_seconds
    if section.parameters is None or section.gpus is None or not step_seconds:
        return None
    rank_bytes = section.parameters * section.bytes_per_parameter / section.gpus
    node_bytes = rank_bytes * min(section.gpus, section.gpus_per_node)
    has_partner = section.gpus > section.gpus_per_node
    copy_seconds = rank_bytes / DEVICE_SPEED + PYTHON_SECONDS
    cost_seconds = copy_cost_seconds(copy_seconds, FREE_SHARE * step_seconds, PYTHON_SECONDS)
    round_seconds = node_bytes / AgentSection().copies_bytes_per_second if has_partner else 0.0
    stay_seconds = min(round_seconds, rank_bytes / HOLDING_SPEED)
    copied_every = copy_interval(cost_seconds, stay_seconds, step_seconds, SIDE_THREAD_SHARE)
    sent_every = max(copied_every, interval_for(round_seconds, step_seconds))
    # Two of its own, two of a partner, and two that are held for a slow network.
    copies_kept = 2 + 2 * has_partner + 2 * (sent_every > copied_every)

    def steps_lost(every: int, seconds_until_safe: float) -> int:
        return every + int(seconds_until_safe / step_seconds)

    holding_seconds = stay_seconds if sent_every > copied_every else 0.0
    arrival_seconds = copy_seconds + holding_seconds + round_seconds
    # The site gives the survivors' snapshot this long before it restarts from memory.
    restart_seconds = PolicySection().snapshot_deadline_seconds + rank_bytes / RESTORE_SPEED
    return CopyCosts(
        copied_every=copied_every,
        sent_every=sent_every if has_partner else None,
        overhead=SIDE_THREAD_SHARE + cost_seconds / (copied_every * step_seconds),
        host_bytes_per_node=copies_kept * node_bytes,
        restart_host_bytes_per_node=(copies_kept + 2) * node_bytes,
        network_bytes_per_s_per_node=has_partner * node_bytes / (sent_every * step_seconds),
        killed_rank_steps=steps_lost(copied_every, copy_seconds),
        lost_node_steps=steps_lost(sent_every, arrival_seconds) if has_partner else None,
        restart_in_place_s=restart_seconds,
        restart_on_spare_s=restart_seconds + round_seconds if has_partner else None,
    )


def copy_warnings(section: PlanSection) -> list[str]:
    """Return why the costs of copies are missing, or cannot be reached."""
    if section.parameters is None:
        return []
    lines = []
    if section.parameters < PARAMETERS_MIN:
        lines.append("--parameters is a count, not billions: 70 billion is 70e9")
    if (copies := copy_costs(section)) is None:
        return [*lines, "the cost of copies in memory needs --gpus and a --step-seconds above 0"]
    if copies.overhead > OVERHEAD_SHARE or (copies.sent_every or 0) >= INTERVAL_MAX:
        lines.append(
            f"the steps are too short for this state: even one copy in {INTERVAL_MAX:,} steps, the "
            "longest interval, may exceed the limits of overhead and traffic"
        )
    if copies.host_bytes_per_node > HOST_BYTES:
        lines.append(
            "the copies need more host memory than most nodes have: a rank whose copies do not fit "
            "saves only while it lives"
        )
    return lines
