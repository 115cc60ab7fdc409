"""Detect network ports that are down, flapping or slow, at the node's end or the switch's.

A port that went down and recovered is only counted and displayed. Ports that are down together are
first checked for a common cause; only those without one count as individual port faults. A port
that stays down drains its node, but restarts no job that keeps making steps.
"""

from collections.abc import Mapping, Sequence
from math import inf
from typing import Final

from detectors.core.cluster.job_state import JobState
from detectors.core.rules.base import ExitCause, ExitLead, Handler, Rule, RuleContext
from detectors.core.rules.network.nic_events import NicEvents
from detectors.core.rules.network.port_counters import PortCounters
from detectors.core.rules.network.port_flapping import FLAP_WINDOW, SAME_FLAP_SECONDS, flapped
from detectors.core.rules.network.port_table import (
    EVIDENCE_MAX,
    Port,
    PortTable,
)
from detectors.core.rules.network.shared_ports import (
    SETTLE_SECONDS,
    SHARED_FAULTS,
    Locate,
    SharedPorts,
)
from outrider.incidents import confirmation
from outrider.signals import (
    PRINTED,
    CollectiveErrorPayload,
    KernelPayload,
    LinkPayload,
    PciePayload,
    Signal,
    Subject,
)

#: A port that is down for longer does not flap. Link training after a drop takes up to 10 s.
DOWN_SECONDS: Final = 15.0
#: Transport errors of ranks are matched with ports that went down this long before.
PEER_ERROR_SECONDS: Final = 120.0
#: So many ranks whose transport over a port broke for good: the job has lost it, whether it comes
#: back or not.
REPORTERS_MIN: Final = 2
#: Links come up within this after a boot: what the kernel prints of a port before is not evidence.
BOOT_SECONDS: Final = 300.0
#: Sources that read the kernel's messages; others report how a port is, not what happened to it.
_KERNEL: Final = frozenset({"kernel_log", "kmsg"})


class SwitchEnds:
    """Matches what switches report of their ports with the nodes' ports.

    Args:
        table: the nodes' ports.
    """

    def __init__(self, table: PortTable) -> None:
        self._table = table
        #: (switch, port) -> since when it is down without a node's end that went down with it.
        self._down: dict[tuple[str, str], float] = {}

    def link(self, signal: Signal, payload: LinkPayload, state: str, now: float) -> None:
        """Handle a switch's port that went `down`, or up."""
        assert signal.switch is not None
        leaf, number = signal.switch, str(signal.port)
        node, nic = payload.peer_node, payload.peer_nic
        for port in self._table.of_node(node) if node else self._table.ports.values():
            is_match = (
                (port.node, port.nic) == (node, nic)
                if node
                else self._table.cluster.node[port.node].nics.get(port.nic) == leaf
            )
            near = port.down_since is not None and now - port.down_since <= SAME_FLAP_SECONDS
            if is_match and (near or now - port.up_t <= SAME_FLAP_SECONDS):
                if state == "down":
                    self._table.note(
                        port, signal, now, f"the other end, port {number} of {leaf}, went down too"
                    )
                return
        key = (leaf, number)
        subject = Subject(switch=leaf, port=number)
        if state == "down":
            self._down.setdefault(key, now)
            piece = confirmation(
                now, "link", subject, signal.text or f"port {number} of {leaf} is down"
            )
            self._table.suspicions.suspect(
                "link.flapping",
                subject,
                now=now,
                evidence=(piece,),
                reason=f"port {number} of {leaf} is down",
                response="watch",
                reason_code="switch_side",
                lasts=FLAP_WINDOW,
            )
        elif self._down.pop(key, None) is not None:
            self._table.suspicions.retract_subject("link.flapping", subject, now, "it is up again")


class PortLinkRule(Rule):
    """Detects faults of network ports, for one witness.

    Args:
        locate: failing and working parts -> common causes (the graph's answer).
    """

    explains_stalls = ("link", "kernel")

    def __init__(self, context: RuleContext, locate: Locate) -> None:
        super().__init__(context)
        self.shared = SharedPorts(self.cluster, self.suspicions, locate)
        self.table = PortTable(self.cluster, self.suspicions)
        self.counters = PortCounters(self.table)
        self._events = NicEvents(self.table)
        self._switches = SwitchEnds(self.table)
        #: node -> time of its first kernel message after a boot.
        self._booted: dict[str, float] = {}
        #: When the ports that are down are judged next.
        self._ports_due = float("inf")
        self._stalled: dict[str, float] = {}

    # --- what comes in ---

    def fleet_changed(self, rows_before: Sequence[int | None], now: float) -> None:
        self.shared.count_ports()

    def reads(self) -> Mapping[str, Handler]:
        return {
            "link": self._link,
            "port_counters": self.counters.read,
            "kernel": self._kernel,
            "collective_error": self._peer_error,
        }

    def _link(self, signal: Signal, payload: LinkPayload, now: float) -> None:
        """Handle a port that went up or down, at the node's end or at the switch's."""
        state = (payload.state or str(signal.value)).lower()
        if signal.switch is not None and signal.nic is None:
            self._switches.link(signal, payload, state, now)
            return
        port = self.table.find(signal, payload.interface)
        if port is None:
            return
        if state == "down":
            if self._is_first_link_up(port, signal, now):
                return
            if port.down_since is None:
                port.down_since = now
                port.was_up = bool(payload.was_up)
                port.hearsay = True
                self.table.note(port, signal, now, f"{port.name} went down")
            port.hearsay = port.hearsay and signal.source in PRINTED
            self._check_at(now + SETTLE_SECONDS)
            return
        if port.down_since is not None:
            self._up(port, signal, now)
        elif port.up_t < self._booted.get(port.node, float("-inf")):
            port.up_t = now  # the first time since the boot
        rate, most = payload.rate_gbps, payload.rate_max_gbps
        port.rate_gbps = rate or port.rate_gbps
        if rate is not None and most is not None and 0 < rate < most:
            text = f"{port.nic} of {port.node} runs at {rate} of {most} Gb/s"
            self.table.note(port, signal, now, text)
            self.table.degrade(port, now, text, "slow")
        elif rate is not None:
            self.table.restore(port, now, "full speed again", "slow")

    def _is_first_link_up(self, port: Port, signal: Signal, now: float) -> bool:
        """Whether the kernel reports a port that was not up yet since its boot."""
        booted = self._booted.get(port.node, float("-inf"))
        return signal.source in _KERNEL and now - booted <= BOOT_SECONDS and port.up_t < booted

    def _kernel(self, signal: Signal, payload: KernelPayload, now: float) -> None:
        """Handle a boot, and what the kernel log reports of a network device besides its link."""
        event = payload.event or ""
        if event == "boot" and signal.node in self.cluster.row:
            self._booted[str(signal.node)] = now  # its ports are not up yet
        if not event.startswith("nic_"):
            return
        port = self.table.find(signal, payload.interface)
        if port is None:
            return
        if event != "nic_broken":
            self._events.event(event, port, signal, payload, now)
            return
        text = f"the firmware or the health check of {port.nic} of {port.node} failed"
        self.table.note(port, signal, now, text)
        port.broken = True
        if port.down_since is None:
            port.down_since = now
        self._check_at(now + SETTLE_SECONDS)

    def addresses(self, node: str) -> list[str]:
        """Return the PCI addresses of a node's network devices that are known."""
        return self.table.addresses(node)

    def has_device(self, signal: Signal) -> bool:
        """Whether a signal's address is that of a known network device."""
        return signal.node is not None and self.table.has_address(signal.node, str(signal.pci))

    def pcie(self, signal: Signal, payload: PciePayload, now: float) -> None:
        """Handle what the PCIe bus reports of a network device."""
        if (port := self.table.find(signal, payload.interface)) is not None:
            self._events.pcie(port, signal, payload, now)

    def _peer_error(self, signal: Signal, payload: CollectiveErrorPayload, now: float) -> None:
        """Handle a rank that lost its peer: it is evidence against ports that are down."""
        if payload.recovered:
            return
        reporter = self.cluster.node_of(signal)
        peer = self.cluster.failed_peer(signal, payload)
        device = payload.device
        text = signal.text or f"rank {signal.rank} lost its peer on {peer} over {device}"
        piece = confirmation(
            now, "collective_error", Subject(job=signal.job, rank=signal.rank), text
        )
        ends = dict.fromkeys((reporter, peer))
        ports = [
            port for end in ends for port in self.table.of_node(end) if device in (None, port.nic)
        ]
        if self.shared.explains_loss(ports, piece, now):
            return
        found = False
        for port in ports:
            was_down = port.down_since is not None or now - port.up_t <= PEER_ERROR_SECONDS
            if was_down and port.evidence:
                port.evidence.append(piece)
                del port.evidence[EVIDENCE_MAX:]
                found = True
            elif was_down and device == port.nic and len(port.transport_errors) < EVIDENCE_MAX:
                port.transport_errors.append(piece)
                if now - self._stalled.get(signal.job or "", float("-inf")) <= PEER_ERROR_SECONDS:
                    self._not_recovered(port, now)
        if found:
            self._check_at(now)

    def job_stalled(self, job: str, now: float, text: str) -> None:
        """Handle a job that makes no progress: it is evidence against its ports that are down."""
        self._stalled[job] = now
        state = self.cluster.jobs.get(job)
        has_news = False
        for port in self.table.ports.values():
            if port.down_since is not None and state is not None and port.node in state.node_ranks:
                piece = confirmation(now, "step", Subject(job=job), text)
                if all(piece.kind != "step" for piece in port.evidence):
                    port.evidence.append(piece)
                    has_news = True
                self._check_at(now)
            elif (
                port.transport_errors
                and state is not None
                and port.node in state.node_ranks
                and now - port.up_t <= PEER_ERROR_SECONDS
            ):
                self._not_recovered(port, now)
        if has_news:  # or else the vote on the stall comes first, and its restart keeps the node
            self.advance(now)

    def _not_recovered(self, port: Port, now: float) -> None:
        """Suspect a port that came back, while transport over it and the job did not."""
        text = f"{port.name} went down and came back, and transport over it did not recover"
        for piece in port.transport_errors:
            if piece not in port.evidence:
                port.evidence.append(piece)
        self.table.suspect(
            port,
            "link.flapping",
            now,
            text,
            "blink_and_lost",
            response="restart",
            lasts=FLAP_WINDOW,
        )

    def exit_lead(self, state: JobState, rank: int, now: float) -> ExitLead | None:
        """Return a lead if a port that the rank needs is down.

        Until it has been down for long enough to show a common cause, it may only flap.
        """
        times = [since for _, since in self._recently_down(state, state.slots[rank][0], now)]
        if not times:
            return None
        settled = max(times) + SETTLE_SECONDS
        return ExitLead(
            is_suspected=now - min(times) >= SETTLE_SECONDS,
            open_until=settled if settled > now else None,
        )

    def explain_exit(self, state: JobState, rank: int, text: str, now: float) -> ExitCause:
        """Return whether a port that is down on the rank's node explains its exit.

        The exit is then the second layer of evidence against the port.
        """
        node = state.slots[rank][0]
        ports = [
            port
            for port, _ in self._recently_down(state, node, now)
            if port.suspected not in SHARED_FAULTS
        ]
        piece = confirmation(now, "process_exit", Subject(job=state.key, rank=rank), text)
        for port in ports:
            port.rank_ended = True
            if len(port.evidence) < EVIDENCE_MAX and all(
                piece.text != text for piece in port.evidence
            ):
                port.evidence.append(piece)
        if ports:
            self._check_at(now)
        return bool(ports)

    def _recently_down(self, state: JobState, node: str, now: float) -> list[tuple[Port, float]]:
        """Return ports that went down lately, and since when, if the job finished no step since."""
        life = state.life_of(node)
        return [
            (port, port.down_since)
            for port in self.table.of_node(node)
            if port.down_since is not None
            and now - port.down_since <= PEER_ERROR_SECONDS
            and life <= port.down_since
        ]

    # --- time ---

    def advance(self, now: float) -> None:
        """Judge all ports that are down, and counters that waited for others."""
        if now >= self.counters.due:
            self.counters.advance(now)
        if now < self._ports_due:
            return
        self._ports_due = float("inf")
        down_ports = [port for port in self.table.ports.values() if port.down_since is not None]
        if waiting := {port for port in down_ports if self._is_maintained(port, now)}:
            down_ports = [port for port in down_ports if port not in waiting]
            self._check_at(now + DOWN_SECONDS)
        if not down_ports:
            return
        self.shared.check(down_ports, self.table.ports.values(), now)
        by_node: dict[str, list[Port]] = {}
        for port in down_ports:
            if port.suspected not in SHARED_FAULTS:
                by_node.setdefault(port.node, []).append(port)
        cut_off = []
        for node, ports in sorted(by_node.items()):
            nics = self.cluster.node[node].nics
            if len(nics) >= 2 and len(ports) >= len(nics):
                cut_off.append((node, f"all {len(ports)} network ports of {node} are dark"))
            if len(ports) >= 2 and 2 * len(ports) >= len(nics) and self._is_one_event(ports):
                self._together(node, ports, now)
            else:
                for port in ports:
                    self._suspect_single_port(port, now)
        for node, text in cut_off:
            self.rules.node_failed(node, text, now)

    def next_due(self) -> float:
        """Return when `advance` has something to do."""
        ports, counted = self._ports_due, self.counters.due
        return ports if ports < counted else counted  # `min` costs three times as much

    def _is_maintained(self, port: Port, now: float) -> bool:
        """Whether a port may be down only because its node is rebooted in a maintenance."""
        is_young = now < (port.down_since or now) + BOOT_SECONDS
        is_off = port.node in self.cluster.shut_down
        return (is_young or is_off) and not port.suspected and self.cluster.is_maintained(port.node)

    def _is_one_event(self, ports: list[Port]) -> bool:
        """Whether ports of one node went down together; a long record may hold several events."""
        times = [port.down_since or 0.0 for port in ports]
        return max(times) - min(times) <= self.thresholds.ports_together_seconds

    # --- judgement ---

    def _together(self, node: str, ports: list[Port], now: float) -> None:
        """Suspect the node if most of its ports are down: its cards, cables or power."""
        first = min(ports, key=lambda port: port.down_since or now)
        assert first.down_since is not None
        down_seconds = now - first.down_since
        if now < (judged := first.down_since + self._flap_grace_seconds(ports)):
            self._check_at(judged)
            return
        pieces = [piece for port in ports for piece in port.evidence[:2]]
        layers = {piece.layer for port in ports for piece in port.evidence}
        text = f"{len(ports)} network ports of {node} have been down for {down_seconds:.0f} s"
        response = "restart" if len(layers) > 1 else self._response_without_job(ports, now)
        for port in ports:
            if port.suspected == "nic.down":
                self.suspicions.retract_subject("nic.down", port.identity(), now, text)
            port.suspected = "node"
        self.suspicions.suspect(
            "nic.down",
            Subject(node=node),
            now=now,
            evidence=tuple(pieces),
            reason=text,
            reason_code=f"node_ports_{response}",
            response=response,
            decisive=response == "drain" or None,
            culprit="node",
        )

    def _response_without_job(self, ports: list[Port], now: float) -> str:
        """Return the response to ports that are down, and whose loss no job has shown."""
        if not self.thresholds.needs_second_layer:
            return "restart"
        nics = self.cluster.node[ports[0].node].nics
        # One that was never up, and that the fleet does not list, may have no cable.
        times = [port.down_since or now for port in ports if port.was_up or port.nic in nics]
        drain_t = min(times, default=inf) + self.thresholds.down_port_page_seconds
        if now >= drain_t:
            return "drain"
        self._check_at(drain_t)
        return "page"

    def _suspect_single_port(self, port: Port, now: float) -> None:
        """Suspect one port that is down; it moves its job only with a second layer of evidence."""
        assert port.down_since is not None
        down_seconds = now - port.down_since
        if now < (judged := port.down_since + self._flap_grace_seconds([port])):
            self._check_at(judged)
            return
        if port.suspected == "node":
            self.suspicions.retract_subject(
                "nic.down", Subject(node=port.node), now, "most of its ports are up again"
            )
        layers = {piece.layer for piece in port.evidence}
        page_at = port.down_since + self.thresholds.down_port_page_seconds
        text = f"{port.name} has been down for {down_seconds:.0f} s"
        text += f", after {len(port.flaps)} flaps" if len(port.flaps) > 1 else ""
        text += f"; its module reports: {port.module}" if port.module else ""
        if port.broken:
            text = (
                f"{port.nic} of {port.node} carries no traffic: its firmware or health check failed"
            )
            response = "restart" if len(layers) > 1 else self._response_without_job([port], now)
            self.table.suspect(
                port, "nic.down", now, text, "broken", response=response, repair="reboot_node"
            )
        elif len(layers) > 1 or not (self.thresholds.needs_second_layer or port.hearsay):
            response = "restart" if port.was_up else "drain"
            self.table.suspect(port, "nic.down", now, text, "down_and_job", response=response)
        elif now >= page_at:
            response = "page" if port.hearsay else self._response_without_job([port], now)
            self.table.suspect(port, "nic.down", now, text, "down", response=response)
        else:
            self.table.suspect(port, "nic.down", now, text, "down_young", response="watch")
            self._check_at(page_at)

    @staticmethod
    def _flap_grace_seconds(ports: list[Port]) -> float:
        """Return how long ports that are down may still turn out to flap only.

        A job that has felt it already is not made to wait for that.
        """
        reporters = {
            piece.subject.rank
            for port in ports
            for piece in port.evidence
            if piece.kind == "collective_error"
        }
        affects_job = len(reporters) >= REPORTERS_MIN or any(port.rank_ended for port in ports)
        return SETTLE_SECONDS if affects_job else DOWN_SECONDS

    def _up(self, port: Port, signal: Signal, now: float) -> None:
        began = port.down_since or now
        port.down_since, port.up_t = None, now
        port.add_flaps(began)
        port.uncounted = [*port.uncounted[-EVIDENCE_MAX:], now]
        shared = port.suspected in SHARED_FAULTS
        if shared:
            self.shared.up(port, now)
        elif port.suspected == "node":
            if all(other.down_since is None for other in self.table.of_node(port.node)):
                self.suspicions.retract_subject(
                    "nic.down", Subject(node=port.node), now, "its ports are up again"
                )
        elif port.suspected:
            self.suspicions.retract_subject(
                port.suspected,
                port.identity(),
                now,
                f"the port is up again after {now - began:.0f} s",
            )
        if port.broken:
            text = f"the firmware of {port.nic} of {port.node} failed, and it works again"
            self.table.degrade(port, now, text, "firmware")
        port.suspected, port.rank_ended, port.broken, port.module = "", False, False, ""
        port.transport_errors.clear()
        if not shared:  # with its switch: that is the switch's incident, and no flap of this port
            flapped(self.table, port, now)
        port.evidence.clear()

    def _check_at(self, when: float) -> None:
        self._ports_due = min(self._ports_due, when)
