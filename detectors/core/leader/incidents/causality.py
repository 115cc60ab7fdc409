"""Decide whether one incident is a consequence of another, and by which rule.

`RULES` is an ordered list. Each rule answers True (the effect follows from the cause), False (it
does not) or None (the rule does not apply), and the first answer counts. What a fault class can
cause is in its catalogue entry: `depth`, `symptom`, `explains` and `loses_host`.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from outrider.catalogue import FAULTS, RESPONSES, FaultClass
from outrider.catalogue.faults import MACHINE_CULPRITS, with_symptom
from outrider.incidents import DISK_LINK, Incident, State, Vote

#: From this depth on a fault can stop a job, whatever its response is.
STOPS_JOB_DEPTH: Final = 5
#: A cause is reported at most this long after its effect: kernel logs and exporters are read with
#: a delay.
REPORT_DELAY_SECONDS: Final = 90.0
#: In a finished record, what is reported of one GPU within this time is one incident.
SAME_GPU_SECONDS: Final = 3600.0
#: What a job shows when something else has stopped or slowed it.
JOB_EFFECTS: Final = with_symptom("exit", "stall", "slowness")
SILENCE_FAULTS: Final = with_symptom("silence", "short_silence")
PORT_FAULTS: Final = with_symptom("port")
#: Faults that may rest on nothing but a node's silence.
SILENT_FAULTS: Final = ("node.lost", "node.hung", "domain.lost")


def is_exit(incident: Incident | Vote) -> bool:
    """Return whether an incident rests on a rank's exit, whatever class its error gave it."""
    is_of_rank = incident.subject.rank is not None and incident.culprit not in MACHINE_CULPRITS
    return is_of_rank and incident.details.exit_code is not None


def is_about_job(incident: Incident | Vote) -> bool:
    """Return whether an incident is about one job, and not about a part of the cluster."""
    return incident.fault.startswith("job.") or is_exit(incident)


def is_program_error(incident: Incident) -> bool:
    """Return whether a job has stopped through an error of its own program or data."""
    has_ended = is_exit(incident) or _entry(incident).symptom in ("exit", "stop")
    return has_ended and incident.culprit in ("app", "data")


def is_commanded(incident: Incident) -> bool:
    """Return whether an incident is an operator's restart; its `members` are the nodes to leave."""
    return incident.reason_code == "command"


def is_planned(incident: Incident) -> bool:
    """Return whether an incident restarts a job that has not failed."""
    return incident.fault == "job.planned_stop"


def silent_nodes(incident: Incident) -> set[str]:
    """Return the nodes that an incident takes for lost, although their processes may still run."""
    if incident.fault not in SILENT_FAULTS:
        return set()
    are_off = (piece.subject.node for piece in incident.evidence if piece.kind == "power")
    return set(incident.nodes).difference(are_off)


def affects_many_nodes(incident: Incident) -> bool:
    """Return whether an incident can explain those of other nodes."""
    return "other_nodes" in _entry(incident).explains


def can_follow_from_job(incident: Incident) -> bool:
    """Return whether another incident of the same job may explain this one, on whatever node."""
    is_snapshot = _entry(incident).symptom == "failed_snapshot"
    return incident.fault in JOB_EFFECTS or is_snapshot or is_exit(incident) or _is_echo(incident)


# --- rules about a job ---


def _restart_ends_ranks(cause: Incident, effect: Incident) -> bool | None:
    """Outrider's own restart ends ranks; their end does not explain the reason for it."""
    if effect.fault in JOB_EFFECTS and _has_restarted(cause, effect):
        return True
    return False if cause.fault in JOB_EFFECTS and _has_restarted(effect, cause) else None


def _peers_lost_a_faulty_node(cause: Incident, effect: Incident) -> bool | None:
    is_of_peers = effect.fault == "link.errors" and effect.subject.job is not None
    applies = is_of_peers and cause.response == "restart" and _share_a_node(cause, effect)
    return _is_deeper(cause, effect) if applies and _share_an_attempt(cause, effect) else None


def _peers_lost_nvlink_packets(cause: Incident, effect: Incident) -> bool | None:
    if not _is_echo(effect):
        return None
    is_broken = cause.response == "restart" and cause.culprit in MACHINE_CULPRITS
    return is_broken and _share_an_attempt(cause, effect) and _are_close(cause, effect)


def _fault_stops_the_job(cause: Incident, effect: Incident) -> bool | None:
    """Explain a job's stop by a deeper fault, or by an earlier one of the same depth.

    A job that continued for long after a fault stopped for another reason. And a cause that only
    pages does not bring the job back, so an exit that needs a restart is an incident by itself,
    except below a failed switch, where the job would only end again. Nor does it turn an exit
    that was left to the job's owner into an outage.
    """
    if effect.fault not in JOB_EFFECTS or not _share_an_attempt(cause, effect):
        return None
    suffices = affects_many_nodes(cause) or _severity(cause) >= _severity(effect)
    can_stop = _entry(cause).depth >= STOPS_JOB_DEPTH and _are_close(cause, effect) and suffices
    if cause.response != "restart" and (not can_stop or effect.details.left_to_owner):
        return None
    is_level = _entry(cause).depth == _entry(effect).depth
    return _is_deeper(cause, effect) or (is_level and _is_earlier(cause, effect))


def _monitoring_is_blind(cause: Incident, effect: Incident) -> bool | None:
    """Explain a stall: reports of steps take the same path as the missing heartbeats.

    An incident whose recovery is under way stays open, because only it sees that through.
    """
    if cause.fault != "monitor.blind":
        return None
    if effect.restarted:
        return False
    return cause.subject.fleet is not None if effect.fault == "job.hang" else None


def _storage_fails_snapshots(cause: Incident, effect: Incident) -> bool | None:
    """Storage stays broken until it is repaired, so it explains much later snapshots too."""
    if (_entry(cause).symptom, _entry(effect).symptom) != ("storage", "failed_snapshot"):
        return None
    began_before = cause.opened_t <= effect.opened_t + REPORT_DELAY_SECONDS
    return began_before and _share_an_attempt(cause, effect)


# --- rules about several nodes, and those that hold for any length of time ---


def _failed_switch_or_rack(cause: Incident, effect: Incident) -> bool | None:
    """Explain what is below a failed switch or rack, and other reports of the same switch."""
    if not affects_many_nodes(cause) or cause.subject.node is not None:
        return None
    switch = cause.subject.switch
    is_its_port = (
        effect.fault in PORT_FAULTS
        and cause.fault == "switch.down"
        and effect.details.leaf == switch
    )
    if (effect.fault in SILENCE_FAULTS or is_its_port) and _share_a_node(cause, effect):
        return True
    is_same_switch = switch is not None and switch == effect.subject.switch
    return is_same_switch and (_is_deeper(cause, effect) or _is_earlier(cause, effect))


def _another_tool_reports_it(cause: Incident, effect: Incident) -> bool | None:
    """Explain a report by a fault of its node. A failed fan or power supply must not hide one."""
    if effect.fault != "node.reported":
        return None
    is_redundant_part = "sensor" in _entry(cause).witnesses
    is_own = (
        cause.culprit in MACHINE_CULPRITS and cause.fault != effect.fault and not is_redundant_part
    )
    return is_own and _share_a_node(cause, effect) and _severity(cause) >= _severity(effect)


def _unstable_node_is_silent_again(cause: Incident, effect: Incident) -> bool | None:
    applies = (_entry(cause).symptom, _entry(effect).symptom) == ("instability", "short_silence")
    return _share_a_node(cause, effect) if applies else None


def _same_gpu_reported_later(cause: Incident, effect: Incident) -> bool | None:
    """Join a failed link with its earlier errors, and a lost GPU with its missing series."""
    faults = (cause.fault, effect.fault)
    has_failed = faults == ("gpu.nvlink", "gpu.nvlink") and _severity(cause) > _severity(effect)
    is_missing = faults == ("gpu.fallen_off_bus", "gpu.missing")
    if effect.reason_code == "gpu_reset_required" and _is_of_gpu(cause):  # logged until the reset
        is_same = _share_a_node(cause, effect) and _is_same_gpu(cause, effect) is not False
        follows = is_same and _is_earlier(cause, effect)
        return True if follows and _severity(cause) >= _severity(effect) else None
    return True if (has_failed or is_missing) and _is_same_gpu(cause, effect) else None


def _elsewhere_or_much_later(cause: Incident, effect: Incident) -> bool | None:
    """Let only faults of one node, close in time, reach the rules that follow."""
    name_nodes = cause.subject.node is not None and effect.subject.node is not None
    together = name_nodes and _share_a_node(cause, effect) and _are_close(cause, effect)
    return None if together else False


# --- rules about one node ---


def _node_is_unstable(cause: Incident, effect: Incident) -> bool | None:
    applies = _entry(effect).symptom == "instability"
    return "instability" in _entry(cause).explains if applies else None


def _machine_check_crashes_the_node(cause: Incident, effect: Incident) -> bool | None:
    applies = cause.fault == "node.memory" and _entry(effect).loses_host
    return cause.response == "restart" and _is_earlier(cause, effect) if applies else None


def _node_is_silent(cause: Incident, effect: Incident) -> bool | None:
    if effect.fault not in SILENCE_FAULTS:
        return None
    if not _lacks_heartbeats(effect):
        # The kernel reported a stuck CPU or task: only the loss of the machine explains that.
        return _has_lost_host(cause) and _severity(cause) > _severity(effect)
    is_next_outage = cause.fault == "node.reboot" and _is_earlier(cause, effect)
    if is_next_outage and _severity(cause) < _severity(effect):
        return False
    effects = _entry(cause).explains
    has_crashed = "crash" in effects and cause.response == "restart"
    return _is_deeper(cause, effect) and ("silence" in effects or has_crashed)


def _pcie_error_of_a_device(cause: Incident, effect: Incident) -> bool | None:
    if cause.fault == "node.pcie" and effect.fault == "nic.degraded":
        # The root port announces an error by address, before the device reports that it is a port.
        return cause.subject.pci == effect.subject.pci and _severity(cause) >= _severity(effect)
    if effect.fault == "node.pcie":
        is_of_disk = effect.reason_code.startswith(DISK_LINK)
        return (
            not is_of_disk
            and cause.fault.startswith(("gpu.", "nic."))
            and _is_deeper(cause, effect)
        )
    return None


def _gpus_fail_together(cause: Incident, effect: Incident) -> bool | None:
    """Join the errors of one GPU, and those of others that share a link or a failed part with it.

    Of a fault that spreads, a new report joins too. An incident that is confirmed stays open.
    """
    if not (_is_of_gpu(cause) and _is_of_gpu(effect)):
        return None
    is_new = effect.state is State.SUSPECTED
    is_joined = _is_same_gpu(cause, effect)
    if is_joined is None:
        is_joined = is_new or _spreads(effect)
    elif not is_joined and _spreads(effect):
        follows = is_new and (effect.fault != "gpu.fallen_off_bus" or cause.fault == effect.fault)
        can_spread = "other_gpus" in _entry(cause).explains and (follows or cause.culprit == "node")
        is_joined = can_spread or effect.fault == "gpu.nvlink"
    return is_joined and _outweighs(cause, effect)


def _outweighs(cause: Incident, effect: Incident) -> bool:
    """Return whether a fault is the deeper one. A weaker response never hides a stronger one."""
    excess = _severity(cause) - _severity(effect)
    if _entry(cause).depth == _entry(effect).depth:
        return excess > 0 or (excess == 0 and _is_earlier(cause, effect))
    return _is_deeper(cause, effect) and excess >= 0


def _part_is_lost_with_its_host(cause: Incident, effect: Incident) -> bool | None:
    suffices = _severity(cause) >= _severity(effect)
    if _is_of_gpu(effect):
        # A GPU that was only suspected when its machine was lost needs no action. One that fails
        # after a reboot does, if the reboot needs none.
        if not _is_earlier(cause, effect):
            is_unproven = bool(effect.details.may_stop_jobs) and effect.asked == "drain"
            suffices = effect.state is State.SUSPECTED or (is_unproven and suffices)
    elif effect.fault == "node.memory":
        if cause.fault == "node.hung" and not _lacks_heartbeats(cause):
            return False  # a stuck CPU does not break memory
    elif effect.fault not in PORT_FAULTS:
        return None
    return _has_lost_host(cause) and suffices


def _part_slows_the_job(cause: Incident, effect: Incident) -> bool | None:
    slows = _entry(effect).symptom == "slowness" and "slowness" in _entry(cause).explains
    return slows and _is_deeper(cause, effect)


RULES: Final[tuple[Callable[[Incident, Incident], bool | None], ...]] = (
    _restart_ends_ranks,
    _peers_lost_a_faulty_node,
    _peers_lost_nvlink_packets,
    _fault_stops_the_job,
    _monitoring_is_blind,
    _storage_fails_snapshots,
    _failed_switch_or_rack,
    _another_tool_reports_it,
    _unstable_node_is_silent_again,
    _same_gpu_reported_later,
    _elsewhere_or_much_later,
    _node_is_unstable,
    _machine_check_crashes_the_node,
    _node_is_silent,
    _pcie_error_of_a_device,
    _gpus_fail_together,
    _part_is_lost_with_its_host,
    _part_slows_the_job,
)


def explains(cause: Incident, effect: Incident) -> str | None:
    """Return the name of the rule by which `effect` follows from `cause`; None: it does not."""
    if _end_alike(cause, effect) and not _has_restarted(effect, cause):
        return "ranks_fail_alike"
    cause = _without_error_class(cause)
    effect = _without_error_class(effect)
    for rule in RULES:
        if (answer := rule(cause, effect)) is not None:
            return rule.__name__.removeprefix("_") if answer else None
    return None


def explains_in_record(cause: Incident, effect: Incident) -> str | None:
    """Return the same as `explains` for a finished record.

    A record shows which parts need repair: one incident for each GPU, over a longer time.
    """
    if not (_is_of_gpu(cause) and _is_of_gpu(effect)):
        # A record has no delay: what a GPU reports after its machine was lost is of the next boot.
        # And memory that failed before its machine did needs a repair of its own.
        is_later = effect.opened_t > cause.opened_t
        is_separate = _is_of_gpu(effect) if is_later else effect.fault == "node.memory"
        return None if is_separate and _has_lost_host(cause) else explains(cause, effect)
    is_shared = cause.culprit == "node" and "other_gpus" in _entry(cause).explains
    if is_shared and _spreads(effect):
        return explains(cause, effect)
    is_same = _is_same_gpu(cause, effect)
    if is_same is None:
        effect = msgspec.structs.replace(effect, state=State.SUSPECTED)  # it has had no alert
        return None if "node" in (cause.culprit, effect.culprit) else explains(cause, effect)
    if not is_same or abs(effect.opened_t - cause.opened_t) > SAME_GPU_SECONDS:
        return None
    weight = (_severity(cause), _entry(cause).depth, effect.opened_t)
    outweighs = weight > (_severity(effect), _entry(effect).depth, cause.opened_t)
    repeats = cause.fault == effect.fault and _severity(cause) == _severity(effect)
    return "same_gpu" if outweighs or repeats else None


# --- what the rules ask ---


def _entry(incident: Incident) -> FaultClass:
    return FAULTS[incident.fault]


def _severity(incident: Incident) -> int:
    return RESPONSES.index(incident.response)


def _is_echo(incident: Incident) -> bool:
    return incident.reason_code == "fabric_errors"


def _is_of_gpu(incident: Incident) -> bool:
    return incident.fault.startswith("gpu.")


def _spreads(effect: Incident) -> bool:
    return "other_gpus" in _entry(effect).explains or effect.fault in ("gpu.nvlink", "gpu.other")


def _is_deeper(cause: Incident, effect: Incident) -> bool:
    return _entry(cause).depth > _entry(effect).depth


def _is_earlier(cause: Incident, effect: Incident) -> bool:
    return cause.opened_t <= effect.opened_t


def _are_close(cause: Incident, effect: Incident) -> bool:
    return abs(effect.opened_t - cause.opened_t) <= REPORT_DELAY_SECONDS


def _share_a_node(cause: Incident, effect: Incident) -> bool:
    return not set(cause.nodes).isdisjoint(effect.nodes)


def _share_an_attempt(cause: Incident, effect: Incident) -> bool:
    return any(cause.jobs.get(job, -1) == attempt for job, attempt in effect.jobs.items())


def _has_restarted(incident: Incident, other: Incident) -> bool:
    """Return whether an incident has ordered the end of the attempt that the other is about."""
    return bool(other.jobs) and all(
        incident.restarted.get(job) == attempt for job, attempt in other.jobs.items()
    )


def _without_error_class(incident: Incident) -> Incident:
    """Return an exit as a plain one: a job's own text explains no report about its machine."""
    if incident.fault in ("job.rank_exit", "job.oom") or not is_exit(incident):
        return incident
    return msgspec.structs.replace(incident, fault="job.rank_exit")


def _end_alike(first: Incident, second: Incident) -> bool:
    """Return whether two ranks of an attempt have ended, in this order, with the same fault."""
    return (
        first.fault == second.fault
        and is_exit(first)
        and is_exit(second)
        and (first.subject.job, first.incarnation) == (second.subject.job, second.incarnation)
        and first.asked == second.asked
        and _is_earlier(first, second)
    )


def _lacks_heartbeats(incident: Incident) -> bool:
    """Return whether heartbeats are missing; otherwise the kernel reported what is stuck."""
    return incident.fault in SILENCE_FAULTS and any(
        piece.kind in ("heartbeat", "probe") for piece in incident.evidence
    )


def _has_lost_host(incident: Incident) -> bool:
    """Return whether an incident takes its machine down; after a kernel oops it may run on."""
    if incident.fault in ("node.panic", "node.hung"):
        return incident.asked == "restart" or _lacks_heartbeats(incident)
    return _entry(incident).loses_host


def _is_same_gpu(first: Incident, second: Incident) -> bool | None:
    """Return whether two incidents are about one GPU; None if they share no kind of name."""
    if first.subject.node != second.subject.node:
        return False
    for name in ("pci", "uuid", "gpu"):
        names = getattr(first.subject, name), getattr(second.subject, name)
        if None not in names:
            return bool(names[0] == names[1])
    return None
