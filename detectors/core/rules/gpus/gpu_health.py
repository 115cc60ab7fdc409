"""Detect GPU faults from metrics: memory errors, row remaps, links, heat, clocks, missing GPUs.

Counters are judged by their growth since the first reading: what was counted before the agent came
is not new. Errors that healthy GPUs have too are compared with the other GPUs of the node.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from statistics import median
from typing import Final

from detectors.core.cluster.gpu_index import Gpu, GpuIndex
from detectors.core.rules.analysis.collective_waits import is_waiting
from detectors.core.rules.base import Handler, Rule, RuleContext
from detectors.core.rules.pcie import CorrectedErrors
from outrider.catalogue.faults import FAULTS
from outrider.config.detection import ReadingLimits
from outrider.incidents import Evidence, confirmation
from outrider.parsers.hardware_states import SPINNING_POWER, gpu_load
from outrider.signals import (
    NO_SERIES,
    STORE,
    EccPayload,
    GpuCountPayload,
    GpuPayload,
    GpuStatePayload,
    NvlinkPayload,
    PciePayload,
    RowRemapPayload,
    Signal,
    Subject,
)

#: Suspicions about a state end by themselves this long after their last reading.
LASTS_SECONDS: Final = 300.0
#: A link that went down at most this long before the job's last progress can be why the job stalls:
#: counters are read now and then.
NEAR_SECONDS: Final = 60.0
#: The GPU operator may need so long to build and load the driver after a boot, seconds.
INSTALL_SECONDS: Final = 900.0
#: GPUs of one node with the same heat or slowness share a cause: cooling, or power.
SHARED_GPUS: Final = 3

#: All GPUs of a node are read within this time; then they are compared.
COMPARE_SECONDS: Final = 1.0
#: The GPUs of a job with more nodes are counted once in that time, however many of them are odd.
SMALL_JOB_NODES: Final = 16
#: Corrected memory errors a second that no healthy GPU shows (healthy ones: a few a day), and how
#: far above its peers'. From `HEAVY` on the flood itself slows the GPU: each error interrupts the
#: driver.
CORRECTED_PER_SECOND: Final = 1.0
CORRECTED_TIMES_PEERS: Final = 100.0
HEAVY_PER_SECOND: Final = 100.0
#: NVLinks correct single errors by replay; so many within the window show a weak link.
NVLINK_REPLAYS: Final = 10
NVLINK_RECOVERIES: Final = 3
NVLINK_CRC_PER_SECOND: Final = 100.0
#: Growth of NVLink error counters between two readings that is shown at once.
NVLINK_ERRORS: Final = 100
#: PCIe replays a second of a bad slot or riser, and how far above its peers'.
PCIE_REPLAYS_PER_SECOND: Final = 0.5
PCIE_TIMES_PEERS: Final = 10.0

#: Corrected errors or PCIe replays that no healthy GPU collects between two resets.
COUNT_MAX: Final = 1_000_000
#: GPUs slow down near this temperature. It stands in for their own word in a single reading.
SLOWDOWN_CELSIUS: Final = 92.0

#: A GPU works from this utilisation on (%); idle ones clock down on purpose.
BUSY: Final = 50.0
#: No data-centre GPU has a lower full clock, MHz. It stands in for one that was never seen.
FULL_CLOCK_MIN: Final = 1200.0
#: A GPU with a heavier workload runs into its power limit, which lowers its clock. So it is only
#: compared with peers that draw this share of its power: at its limit, and if that is not known.
LIKE_LOAD_AT_LIMIT: Final = 0.9
LIKE_LOAD: Final = 0.75
AT_LIMIT: Final = 0.95
#: Words in the reasons for a low clock that mean heat, or lack of power.
_HEAT: Final = ("thermal", "hw_slowdown", "power_brake")
_SLOWS_THE_JOB: Final = "throttled_and_slow"


@dataclass(slots=True)
class _Counter:
    """A running counter, and its growth in the present window."""

    latest: float
    peak: float
    since: float
    at: float
    grown: float = 0.0

    def add(self, value: float, now: float, window: float, *, from_zero: bool) -> float:
        """Add a reading; return by how much the counter grew.

        Args:
            from_zero: the counter is known to begin at 0, so what it shows after a reset is new.
        """
        before, self.latest, self.at = self.latest, value, now
        if value < before:
            growth = value if from_zero else 0.0
        elif value == self.peak and before < self.peak:
            growth = 0.0  # back at its old value: only its exporter had started again
        else:
            growth = value - before
        self.peak = max(self.peak, value)
        if now - self.since > window:
            self.since, self.grown = now, 0.0
        self.grown += growth
        return growth

    def rate(self) -> float:
        """Return the growth a second in the window."""
        return self.grown / (self.at - self.since) if self.at > self.since else 0.0


@dataclass(slots=True, eq=False)
class _Card:
    """The readings of one GPU."""

    gpu: Gpu
    counters: dict[str, _Counter] = field(default_factory=dict)
    #: Readings in a row that showed heat, or a clock below the peers'.
    hot: int = 0
    slow: int = 0
    #: The same for a high temperature with a clock below its own, from a source without reasons.
    overheated: int = 0
    #: When a metrics store sampled the first of those readings; None: they are an agent's.
    sampled_t: float | None = None
    #: The power supply holds it back, and not heat.
    braked: bool = False
    compared_t: float = float("-inf")
    #: Its faults for which the node is drained if they hold up a job.
    slowed_by: dict[str, None] = field(default_factory=dict)
    clock: float | None = None
    #: The highest clock that it has had, or could have.
    full_clock: float = FULL_CLOCK_MIN
    watts: float | None = None
    temp: float | None = None
    memory_temp: float | None = None
    #: Power as a share of the limit, and the limit.
    power: float | None = None
    power_limit: float | None = None
    util: float | None = None
    seen_t: float = float("-inf")
    #: Its PCIe lanes, the most that it has had, and a reading of too few that is not judged yet.
    width: float = 0
    widest: float = 0
    narrow: Evidence | None = None

    def grown(self, name: str) -> float:
        """Return the growth of all counters of one kind in the window."""
        return sum(counter.grown for key, counter in self.counters.items() if key.startswith(name))

    def rate(self, name: str) -> float:
        """Return the largest growth a second of the counters of one kind."""
        return max(
            (counter.rate() for key, counter in self.counters.items() if key.startswith(name)),
            default=0.0,
        )

    def works(self) -> bool:
        """Return whether the GPU computes, so that its clock can be compared."""
        return self.clock is not None and (self.util or 0.0) >= BUSY

    def has_load_of(self, other: _Card) -> bool:
        """Return whether its workload may be as heavy as another GPU's, by the power they draw."""
        if self.watts is None or other.watts is None:
            return True
        if other.power is None:
            return self.watts >= LIKE_LOAD * other.watts
        return other.power < AT_LIMIT or self.watts >= LIKE_LOAD_AT_LIMIT * other.watts


@dataclass(slots=True, eq=False)
class _Shared:
    """The GPUs of one node that show one state. `joint`: one incident, named by `first`."""

    first: Gpu
    gpus: dict[int, Gpu] = field(default_factory=dict)
    joint: bool = False


@dataclass(slots=True)
class _Node:
    """The GPUs of one node that have been read."""

    cards: list[_Card] = field(default_factory=list)
    #: The usual clock of those that work, MHz.
    clock: float = 0.0
    #: Fault -> the GPUs that show it now.
    shared: dict[str, _Shared] = field(default_factory=dict)

    def add_shared(self, fault: str, cards: list[_Card]) -> None:
        """Note that some GPUs show one state together, before the first is reported alone."""
        shared = self.shared.setdefault(fault, _Shared(cards[0].gpu))
        shared.gpus |= {id(card.gpu): card.gpu for card in cards}


class GpuHealthRule(Rule):
    """The rule for gauges and counters of GPUs, of one witness."""

    def __init__(self, context: RuleContext, gpus: GpuIndex) -> None:
        super().__init__(context)
        self.gpus = gpus
        self._cards: dict[int, _Card] = {}
        self._nodes: dict[str, _Node] = {}
        self._corrected = CorrectedErrors()
        #: GPU -> when a link of it went down, and the text of that report.
        self._links_down: dict[int, tuple[float, str]] = {}
        #: Node -> since when it has waited for its driver.
        self._driverless_t: dict[str, float] = {}
        #: Node -> when its GPUs are compared.
        self._compare_at: dict[str, float] = {}
        #: A large job with its last progress, until when this holds, and the text if its GPUs spin.
        self._peers: tuple[tuple[str, float] | None, float, str | None] = (None, 0.0, None)

    def reads(self) -> Mapping[str, Handler]:
        return {
            "ecc": self._ecc,
            "row_remap": self._row_remap,
            "nvlink": self._nvlink,
            "gpu_state": self._state,
            "gpu_count": self._gpu_count,
        }

    def _card(self, signal: Signal, payload: GpuPayload) -> _Card | None:
        gpu = self.gpus.find(signal, payload)
        if gpu is None:
            self.cluster.count("reading of an unknown card")
            return None
        card = self._cards.get(id(gpu))
        if card is None:
            card = self._cards[id(gpu)] = _Card(gpu)
            self._nodes.setdefault(gpu.node, _Node()).cards.append(card)
        return card

    def _count(
        self, card: _Card, name: str, value: float | None, now: float, *, from_zero: bool = False
    ) -> float:
        """Return by how much a counter grew since its last reading; 0 for the first one."""
        if value is None:
            return 0.0
        counter = card.counters.get(name)
        if counter is None:
            card.counters[name] = _Counter(float(value), float(value), now, now)
            return 0.0
        return counter.add(
            float(value), now, self.thresholds.gpu_window_seconds, from_zero=from_zero
        )

    # --- memory ---

    def _ecc(self, signal: Signal, payload: EccPayload, now: float) -> None:
        """Handle ECC counters: uncorrected errors are a fault, corrected ones in a flood."""
        card = self._card(signal, payload)
        if card is None:
            return
        volatile = payload.scope == "volatile"
        scope = f"{payload.scope} {payload.where}"
        is_worn = self.suspicions.find("gpu.row_remap_failed", card.gpu.key()) is not None
        is_total = volatile and payload.is_only_reading and not is_worn
        if is_total and payload.uncorrected:
            text = f"{payload.uncorrected:.0f} uncorrected memory errors since its last reset"
            self._suspect("gpu.ecc_contained", card.gpu, signal, now, text, "ecc", response="drain")
        if is_total and (payload.corrected or 0) >= COUNT_MAX:
            text = f"{payload.corrected:.0f} corrected memory errors since its last reset"
            self._suspect("gpu.ecc_corrected", card.gpu, signal, now, text, "ecc", response="page")
        if self._count(card, f"corrected {scope}", payload.corrected, now):
            self._compare(card.gpu.node, now)
        new = self._count(
            card, f"uncorrected {scope}", payload.uncorrected, now, from_zero=volatile
        )
        if new:
            self._suspect(
                self.thresholds.uncorrected_ecc_fault,
                card.gpu,
                signal,
                now,
                f"{new:.0f} new uncorrected memory errors ({scope.strip()})",
                "ecc",
            )

    def _row_remap(self, signal: Signal, payload: RowRemapPayload, now: float) -> None:
        """Handle rows that could not be remapped, or wait for a reset to be."""
        card = self._card(signal, payload)
        if card is None:
            return
        gpu = card.gpu
        corrected = self._count(card, "rows corrected", payload.corrected, now)
        uncorrected = self._count(card, "rows uncorrected", payload.uncorrected, now)
        if payload.failed or payload.worn:
            text = "a row could not be remapped: no spare rows are left"
            text = text if payload.failed else "its memory has more faults than can be repaired"
            self._suspect(
                "gpu.row_remap_failed", gpu, signal, now, text, "remap_failed", decisive=True
            )
        elif payload.pending:
            text = "a row waits for a reset to be remapped"
            self._suspect("gpu.row_remap_pending", gpu, signal, now, text, "pending", decisive=True)
        elif payload.full_banks:
            text = f"{payload.full_banks:.0f} memory banks have no spare row left"
            self._suspect("gpu.ecc_corrected", gpu, signal, now, text, "banks", response="page")
        elif uncorrected and payload.pending is not None:
            text = "a memory row was remapped after an uncorrected error, and needs no reset"
            self._suspect(
                "gpu.row_remap_pending", gpu, signal, now, text, "remapped", response="watch"
            )
        elif uncorrected:
            text = "a memory row was remapped after an uncorrected error"
            self._suspect("gpu.row_remap_pending", gpu, signal, now, text, "remapped")
        elif corrected:
            text = f"{corrected:.0f} memory rows were remapped after corrected errors"
            self._suspect(
                "gpu.row_remap_pending", gpu, signal, now, text, "remapped", response="watch"
            )

    # --- links of the GPU ---

    def _nvlink(self, signal: Signal, payload: NvlinkPayload, now: float) -> None:
        """Handle NVLink counters: a link that went down, and errors."""
        card = self._card(signal, payload)
        if card is None:
            return
        gpu = card.gpu
        link = signal.link if signal.link is not None else payload.link
        down = self._count(card, f"down {link}", payload.down, now)
        errors = self._count(card, f"nvlink replay {link}", payload.replay, now)
        errors += self._count(card, f"nvlink recovery {link}", payload.recovery, now)
        errors += self._count(card, f"nvlink crc {link}", payload.crc, now)
        if errors:
            self._compare(gpu.node, now)
        if down:
            self._links_down[id(gpu)] = (now, f"NVLink {link} went down")
            self._suspect("gpu.nvlink", gpu, signal, now, f"NVLink {link} went down", "link_down")
        elif errors >= NVLINK_ERRORS:
            text = f"NVLink {link}: {errors:.0f} new errors"
            self._suspect("gpu.nvlink", gpu, signal, now, text, "link_errors", response="watch")

    def job_stalled(self, job: str, now: float, text: str) -> None:
        """Handle a stalled job: a link that went down shortly before is the reason."""
        state = self.cluster.jobs.get(job)
        for identity, (when, reason) in list(self._links_down.items()):
            gpu = self._cards[identity].gpu
            if now - when > LASTS_SECONDS:
                del self._links_down[identity]
            elif (
                state is not None
                and gpu.node in state.node_ranks
                and when >= state.hang_clock_start_t - NEAR_SECONDS
            ):
                piece = confirmation(now, "step", Subject(job=job), text)
                self._put("gpu.nvlink", gpu, now, piece, reason, "link_down_and_job", "restart")

    def pcie(self, signal: Signal, payload: PciePayload, now: float) -> None:
        """Handle a GPU's PCIe link: errors, and fewer lanes than it has.

        A lower generation alone is how an idle GPU saves power.
        """
        card = self._card(signal, payload)
        if card is None:
            return
        gpu = card.gpu
        if payload.is_only_reading and (payload.replay or 0) >= COUNT_MAX:
            text = f"{payload.replay:.0f} PCIe replays since its last reset: check its riser"
            self._suspect(
                "gpu.other", gpu, signal, now, text, "replays", response="page", repair="check_link"
            )
        if self._count(card, "pcie replay", payload.replay, now):
            self._compare(gpu.node, now)
        if (width := payload.width) and (most := payload.width_max):
            card.width, card.widest = width, max(card.widest, width)
            text = f"PCIe width x{width} of x{most}: reseat the GPU or check its riser"
            card.narrow = confirmation(now, "pcie", gpu.subject(), text) if width < most else None
            known = self.suspicions.find("gpu.slow", gpu.key())
            if card.narrow:
                self._compare(gpu.node, now)
            elif known is not None and known.reason_code == "pcie_width":
                self.suspicions.retract_subject("gpu.slow", gpu.key(), now, "all lanes are up")
        match payload.aer:
            case "not_recovered":
                # The driver's answer to a fatal error of the port above.
                response: str = self.thresholds.response_for_single_layer("drain")
                text = "the GPU's driver could not recover from an error on the PCIe bus"
            case "fatal" | "link_down":
                # An Xid within seconds shows what it meant; without one an operator must check.
                response = self.thresholds.weak_symptom_response
                text = "the PCIe bus reported a fatal error of the GPU"
            case "nonfatal":
                response, text = "watch", "the PCIe bus reported an uncorrected error of the GPU"
            case "corrected":
                device = str(gpu.pci or gpu.index)
                found, count = self._corrected.add(gpu.node, device, payload.count, now)
                if found is None:
                    return
                response, text = found, f"{count} corrected PCIe errors of the GPU"
            case _:
                return
        code = f"pcie_{payload.aer}"
        self._suspect("gpu.pcie", gpu, signal, now, text, code, response=response)

    # --- state ---

    def _state(self, signal: Signal, payload: GpuStatePayload, now: float) -> None:
        """Handle clocks, heat, power and load of a GPU."""
        card = self._card(signal, payload)
        if card is None:
            return
        gpu = card.gpu
        card.seen_t = now
        if not (card.hot or card.slow or card.overheated):
            card.sampled_t = payload.sampled_s
        card.power_limit = payload.power_limit_w or card.power_limit
        if payload.power_w is not None and payload.power_limit_w:
            card.power = payload.power_w / payload.power_limit_w
        if payload.util is not None or signal.source != "nvml":
            card.util = payload.util
        card.clock = payload.sm_mhz
        card.full_clock = max(card.full_clock, payload.sm_mhz or 0.0, payload.sm_mhz_max or 0.0)
        card.watts = payload.power_w
        card.temp = payload.temp_c
        card.memory_temp = payload.memory_temp_c
        is_overheated = payload.throttle is None and self._is_hot_and_slow(card)
        card.overheated = card.overheated + 1 if is_overheated else 0
        if is_overheated or (card.works() and not self._is_usual(card)):
            self._compare(gpu.node, now)
        reasons = [str(reason).lower() for reason in payload.throttle or ()]
        clock, most = card.clock, payload.sm_mhz_max
        slowed = clock is None or most is None or clock < 0.9 * most
        hot = slowed and any(word in reason for reason in reasons for word in _HEAT)
        if payload.throttle is None and not is_overheated and (card.temp or 0) >= SLOWDOWN_CELSIUS:
            hot, reasons = bool(payload.is_only_reading), ["probably, by its temperature"]
        card.hot = card.hot + 1 if hot else 0
        if card.hot >= self.thresholds.gpu_readings:
            self._report_heat(card, signal, reasons, now)
        elif not hot and not card.slow and not is_overheated:
            self._clear("gpu.thermal", gpu, now, "it runs at full clock again")

    def _is_hot_and_slow(self, card: _Card) -> bool:
        is_slow = (card.clock or 0.0) < self.policy.gpu_slow_ratio * card.full_clock
        return card.works() and is_slow and _is_hot(card, [], self.policy)

    def _report_heat(self, card: _Card, signal: Signal, reasons: list[str], now: float) -> None:
        # NVML sets "HW slowdown" together with its cause: heat or the power brake (nvml.h).
        named = ", ".join(reasons)
        card.braked = "power_brake" in named and "thermal" not in named
        text = f"throttled {'by the power brake ' if card.braked else ''}({named})"
        text += f" at {card.temp} C" if card.temp is not None else ""
        hard = any("hw_thermal" in reason or "violation" in reason for reason in reasons)
        response = self._slowdown_response("gpu.thermal", card, is_severe=hard)
        piece = confirmation(now, signal.kind, card.gpu.subject(), text)
        code = "power_brake" if card.braked else "throttled"
        # GPUs are read one after the other: those that lag by one reading are part of this.
        node = self._nodes[card.gpu.node]
        together = [other for other in node.cards if other.hot and other.hot >= card.hot - 1]
        if len(together) >= SHARED_GPUS:
            node.add_shared("gpu.thermal", together)
        self._put_shared("gpu.thermal", card.gpu, now, piece, text, code, response)

    def _gpu_count(self, signal: Signal, payload: GpuCountPayload, now: float) -> None:
        """Handle the number of GPUs that a node shows.

        A signal that names a GPU, or lists one in `lost`, identifies which one is missing.
        """
        node, expected = signal.node, payload.expected
        if expected is None and node in self.cluster.node:
            expected = self.cluster.node[node].gpus or None
        if (
            node not in self.cluster.row
            or not isinstance(signal.value, int | float)
            or expected is None
        ):
            return
        if not payload.awaits_driver:
            self._driverless_t.pop(str(node), None)
        if signal.value >= expected:
            self.suspicions.retract_subject(
                "gpu.missing", Subject(node=node), now, "all GPUs are there"
            )
            return
        if not signal.value and self.cluster.is_maintained(str(node)):
            return  # its driver is being replaced, or is not loaded yet
        count = f"{signal.value:.0f} of {expected:.0f} GPUs"
        gpu = self.gpus.find(signal, payload)
        subject = Subject(node=node)
        key = subject
        if gpu is not None:
            subject, key = self.cluster.gpu_subject(gpu), gpu.key()
        if signal.source == STORE:
            text = f"only {count} have series in Prometheus"
            advice = "check whether the node has lost a GPU, or the store its series"
            self._unseen(subject, key, text, advice, now)
            return
        if payload.lacks_library:
            advice = "check the driver's installation, and the runtime of the agent's container"
            self._unseen(subject, key, "the agent lacks NVML, and sees no GPU", advice, now)
            return
        if payload.awaits_driver:
            if now - self._driverless_t.setdefault(str(node), now) >= INSTALL_SECONDS:
                advice = "check its installation, and the kernel's log"
                self._unseen(subject, key, "no GPU driver is loaded", advice, now)
            else:  # a suspicion, so that the node is not taken as a spare
                piece = confirmation(now, "gpu_count", subject, "no GPU driver is loaded yet")
                self.suspicions.suspect(
                    "gpu.missing",
                    subject,
                    now=now,
                    sure=False,
                    evidence=(piece,),
                    reason=piece.text,
                    reason_code=NO_SERIES,
                    response="watch",
                    lasts=LASTS_SECONDS,
                )
            return
        text = f"{count} are there"
        piece = confirmation(now, "gpu_count", subject, text)
        self.suspicions.suspect(
            "gpu.missing",
            subject,
            key_subject=key,
            now=now,
            evidence=(piece,),
            reason=text,
            reason_code="missing",
            decisive=True,
            response=self.thresholds.lost_gpu_response if payload.lost else None,
            lasts=LASTS_SECONDS,
        )

    def _unseen(self, subject: Subject, key: Subject, text: str, advice: str, now: float) -> None:
        """Notify of GPUs that cannot be seen. Only a second source can drain their node."""
        known = self.suspicions.find("gpu.missing", key)
        if known is not None and known.verdict == "faulty" and known.reason_code != NO_SERIES:
            return  # another source has reported it, with its own response
        self.suspicions.suspect(
            "gpu.missing",
            subject,
            key_subject=key,
            now=now,
            evidence=(confirmation(now, "gpu_count", subject, text),),
            reason=f"{text}: {advice}",
            reason_code=NO_SERIES,
            response="page",
            repair="investigate",
            lasts=LASTS_SECONDS,
        )

    def rank_is_slow(self, node: str, index: int | None, text: str, now: float) -> None:
        """Handle a rank that holds up its job: the second layer for what slows its GPU.

        Args:
            index: the rank's GPU; None if the ranks of the node take turns.
        """
        known = self._nodes.get(node)
        if known is None:
            return
        gpu = self.gpus.at(node, index) if index is not None else None
        for card in known.cards:
            for fault in card.slowed_by:
                shared = known.shared.get(fault)
                joint = shared.first if shared is not None and shared.joint else None
                if card.gpu is gpu or (joint is not None and index is None):
                    piece = confirmation(now, "step", self.cluster.gpu_subject(card.gpu), text)
                    key = (joint or card.gpu).key()
                    self.suspicions.corroborate(fault, key, piece, "drain", _SLOWS_THE_JOB)

    # --- comparison with the other GPUs of the node ---

    def _compare(self, node: str, now: float) -> None:
        """Compare the node's GPUs as soon as all of them have been read."""
        if node not in self._compare_at:
            self._compare_at[node] = now + COMPARE_SECONDS
            self.wake_at(now + COMPARE_SECONDS)

    def _is_usual(self, card: _Card) -> bool:
        """Return whether a GPU's clock is near that of its peers at the last comparison."""
        usual = self._nodes[card.gpu.node].clock
        least = self.policy.gpu_slow_ratio * usual
        return usual > 0 and least <= (card.clock or 0.0) and card.slow == 0

    def advance(self, now: float) -> None:
        """Compare the GPUs of the nodes whose time has come."""
        for node, due in list(self._compare_at.items()):
            if now >= due:
                del self._compare_at[node]
                self._compare_cards(self._nodes[node], now)
        self.wake_at(min(self._compare_at.values(), default=float("inf")))

    def _compare_cards(self, node: _Node, now: float) -> None:
        working = [card for card in node.cards if card.works()]
        node.clock = median(card.clock or 0.0 for card in working) if working else 0.0
        overheated = [card for card in working if card.overheated]
        is_node_hot = 2 * len(overheated) > len(working)
        if is_node_hot:
            self._report_hot_node(node, overheated, now)
        for card in node.cards:
            if not (is_node_hot and card.overheated):
                self._compare_clock(card, [peer for peer in working if peer is not card], now)
            if any(counter.grown for counter in card.counters.values()):
                peers = [peer for peer in node.cards if peer is not card]
                self._compare_corrected(card, peers, now)
                self._compare_links(card, peers, now)
            piece, card.narrow = card.narrow, None
            # Boards on which GPUs are attached by NVLink-C2C give all of them few lanes.
            widest = [peer.widest for peer in node.cards if peer.width] if piece else ()
            if piece is not None and (len(widest) == 1 or card.width < max(widest)):
                why = piece.text, "pcie_width"
                self._put("gpu.slow", card.gpu, now, piece, *why, "page", repair="check_link")

    def _report_hot_node(self, node: _Node, cards: list[_Card], now: float) -> None:
        """Report GPUs that are hot and slow together, so that no peer shows the usual clock."""
        if min(card.overheated for card in cards) < self.thresholds.gpu_readings:
            return
        node.add_shared("gpu.thermal", cards)
        for card in cards:
            text = f"at {card.temp} C, its clock is down to {card.clock:.0f} MHz"
            piece = confirmation(now, "gpu_state", card.gpu.subject(), text)
            response = self._slowdown_response("gpu.thermal", card, is_severe=False)
            self._put_shared("gpu.thermal", card.gpu, now, piece, text, "hot_and_slow", response)

    def _compare_clock(self, card: _Card, working: list[_Card], now: float) -> None:
        if card.compared_t >= card.seen_t:
            return
        card.compared_t = card.seen_t
        usual = median(peer.clock or 0.0 for peer in working) if len(working) >= 2 else 0.0
        share = (card.clock or 0.0) / usual if usual and card.works() else 1.0
        if share >= self.policy.gpu_slow_ratio:
            if card.slow:
                card.slow = 0
                self._clear("gpu.slow", card.gpu, now, "it runs as fast as its peers again")
            return
        is_hot = _is_hot(card, working, self.policy)
        alike = [peer.clock or 0.0 for peer in working if peer.has_load_of(card)]
        is_slow = bool(alike) and (card.clock or 0.0) < self.policy.gpu_slow_ratio * median(alike)
        if not (is_slow or is_hot or card.hot):
            return
        card.slow += 1
        if card.slow < self.thresholds.gpu_readings or (card.hot and card.braked and not is_hot):
            return
        text = f"its clock is at {share:.0%} of its peers'"
        if card.hot or is_hot:
            text += f", at {card.temp} C" if card.temp is not None else ""
            piece = confirmation(now, "gpu_state", card.gpu.subject(), text)
            response = self._slowdown_response("gpu.thermal", card, is_severe=True)
            self._put_shared("gpu.thermal", card.gpu, now, piece, text, "hot_and_slow", response)
            return
        limits = [peer.power_limit for peer in working if peer.power_limit]
        limit = card.power_limit
        if limit and limits and limit < 0.95 * median(limits):
            text += f"; its power limit is {limit:.0f} W, its peers' {median(limits):.0f} W"
        response = self._slowdown_response(
            "gpu.slow", card, is_severe=share < self.policy.gpu_very_slow_ratio
        )
        piece = confirmation(now, "gpu_state", card.gpu.subject(), text)
        self._put_shared("gpu.slow", card.gpu, now, piece, text, "slow_clock", response)

    def _compare_corrected(self, card: _Card, peers: list[_Card], now: float) -> None:
        rate, lasts = self._flood_of(card, "corrected", now)
        if not lasts or rate < CORRECTED_PER_SECOND:
            return
        usual = _median(peer.rate("corrected") for peer in peers)
        if rate < usual * CORRECTED_TIMES_PEERS:
            return
        rows = card.grown("rows corrected")
        text = f"{rate:.0f} corrected memory errors a second, its peers {usual:.0f}"
        text += f"; {rows:.0f} rows were remapped meanwhile" if rows else ""
        heavy = rate >= HEAVY_PER_SECOND or rows >= 1
        response = self._slowdown_response("gpu.ecc_corrected", card, is_severe=heavy)
        piece = confirmation(now, "ecc", card.gpu.subject(), text)
        self._put("gpu.ecc_corrected", card.gpu, now, piece, text, "ecc_flood", response)

    def _compare_links(self, card: _Card, peers: list[_Card], now: float) -> None:
        """Compare errors of the GPU's NVLinks and of its PCIe link."""
        gpu = card.gpu
        recoveries, nvlink_replays = card.grown("nvlink recovery"), card.grown("nvlink replay")
        crc, lasts = self._flood_of(card, "nvlink crc", now)
        weak = nvlink_replays >= NVLINK_REPLAYS or (lasts and crc >= NVLINK_CRC_PER_SECOND)
        weakest = weak and all(
            nvlink_replays >= peer.grown("nvlink replay") and crc >= peer.rate("nvlink crc")
            for peer in peers
        )
        trains = recoveries >= NVLINK_RECOVERIES and all(
            recoveries >= peer.grown("nvlink recovery") for peer in peers
        )
        if trains or weakest:
            text = f"NVLink errors: {recoveries:.0f} recoveries, {nvlink_replays:.0f} replays"
            text += f", {crc:.0f} CRC errors a second" if crc else ""
            response = "page" if trains else self.thresholds.weak_symptom_response
            piece = confirmation(now, "nvlink", gpu.subject(), text)
            self._put("gpu.nvlink", gpu, now, piece, text, "link_errors", response)
        rate, lasts = self._flood_of(card, "pcie replay", now)
        if lasts and rate >= PCIE_REPLAYS_PER_SECOND:
            usual = _median(peer.rate("pcie replay") for peer in peers)
            if rate >= usual * PCIE_TIMES_PEERS:
                text = f"{rate * 60:.0f} PCIe replays a minute, its peers {usual * 60:.0f}"
                text += ": reseat the GPU or check its riser"
                piece = confirmation(now, "pcie", gpu.subject(), text)
                code = "pcie_replays"
                self._put("gpu.other", gpu, now, piece, text, code, "page", repair="check_link")

    def _flood_of(self, card: _Card, name: str, now: float) -> tuple[float, bool]:
        """Return errors of one kind a second, and whether they were counted for long enough."""
        since = [counter.since for key, counter in card.counters.items() if key.startswith(name)]
        return card.rate(name), bool(since) and now - min(
            since
        ) >= self.thresholds.gpu_flood_seconds

    # --- GPUs that wait for one another ---

    def idle_gpu_of(
        self, nodes: Collection[str], since: float, now: float
    ) -> tuple[Subject, str] | None:
        """Return the one GPU of these nodes that idles while all others spin, and the text."""
        idle, spinning, other = self._spread(nodes, since, now)
        if len(idle) != 1 or not is_waiting(spinning, other):
            return None
        return self.cluster.gpu_subject(idle[0]), _spin_text(spinning)

    def loads(self, node: str, now: float, since: float) -> list[tuple[Gpu, str]]:
        """Return what the GPUs of a node do. Without its power, a busy one counts as spinning."""
        cards = self._nodes[node].cards if node in self._nodes else ()
        return [
            (card.gpu, gpu_load(card.util, card.power or 0.0))
            for card in cards
            if card.util is not None and card.seen_t >= max(since, now - LASTS_SECONDS)
        ]

    def describe_idle_gpu(self, gpu: Gpu, now: float) -> str | None:
        """Return the text if a GPU idles while its peers spin: they wait for it in a collective."""
        jobs = self.cluster.running_on(gpu.node)
        if not jobs:
            return None
        job = jobs[0]
        if gpu not in self._spread((gpu.node,), job.last_progress_t, now)[0]:
            return None
        stall, until, text = self._peers
        if stall != (job.key, job.last_progress_t) or now >= until:
            _, spinning, other = self._spread(job.node_ranks, job.last_progress_t, now)
            text = _spin_text(spinning) if is_waiting(spinning, other) else None
            if len(job.node_ranks) > SMALL_JOB_NODES:
                self._peers = ((job.key, job.last_progress_t), now + COMPARE_SECONDS, text)
        return text

    def _spread(
        self, nodes: Collection[str], since: float, now: float
    ) -> tuple[list[Gpu], int, int]:
        """Return the GPUs that idle, how many spin in a collective, and how many do something else.

        Old readings count for nothing, nor do those from before `since`, the job's last progress.
        """
        idle, spinning, other = [], 0, 0
        known = (self._nodes[node] for node in nodes if node in self._nodes)
        for card in (card for node in known for card in node.cards):
            if card.power is None or now - card.seen_t > LASTS_SECONDS or card.seen_t < since:
                continue
            load = gpu_load(card.util, card.power)
            if load == "idle":
                idle.append(card.gpu)
            else:
                spinning += load == "spinning"
                other += load == "working"
        return idle, spinning, other

    # --- suspicions ---

    def _slowdown_response(self, fault: str, card: _Card, *, is_severe: bool) -> str:
        """Return the response to a state that slows a GPU: live, a page until its rank is slow."""
        if not self.thresholds.needs_second_layer:
            return "drain" if is_severe else "page"
        if is_severe or fault == "gpu.thermal":
            card.slowed_by[fault] = None
        else:
            card.slowed_by.pop(fault, None)
        shared = self._nodes[card.gpu.node].shared.get(fault)
        named = shared.first if shared is not None and shared.joint else card.gpu
        known = self.suspicions.find(fault, named.key())
        return known.response if known is not None and known.verdict == "faulty" else "page"

    def _suspect(
        self,
        fault: str,
        gpu: Gpu,
        signal: Signal,
        now: float,
        text: str,
        code: str,
        *,
        decisive: bool = False,
        response: str | None = None,
        repair: str | None = None,
    ) -> None:
        """Suspect a GPU by one signal: an operator decides, unless the signal alone is enough."""
        if response is None and not decisive:
            response = self.thresholds.response_for_single_layer(FAULTS[fault].response)
        piece = confirmation(now, signal.kind, gpu.subject(), text)
        self._put(fault, gpu, now, piece, text, code, response, decisive=decisive, repair=repair)

    def _put_shared(
        self,
        fault: str,
        gpu: Gpu,
        now: float,
        piece: Evidence,
        text: str,
        code: str,
        response: str,
    ) -> None:
        """Suspect a GPU, or the node once several of its GPUs show the same."""
        if (sampled_t := self._cards[id(gpu)].sampled_t) is not None:
            self.suspicions.note_sample(gpu.node, piece.kind, sampled_t, now)
        shared = self._nodes[gpu.node].shared.setdefault(fault, _Shared(gpu))
        shared.gpus[id(gpu)] = gpu
        if len(shared.gpus) < SHARED_GPUS and not shared.joint:
            # The power supply is the node's.
            culprit, repair = ("node", "investigate") if code == "power_brake" else (None, None)
            self._put(fault, gpu, now, piece, text, code, response, culprit=culprit, repair=repair)
            return
        if not shared.joint:
            shared.joint, shared.first = True, next(iter(shared.gpus.values()))
            for other in list(shared.gpus.values())[1:]:
                reason = "several GPUs of the node show the same"
                self.suspicions.retract_subject(fault, other.key(), now, reason)
        count = len(shared.gpus)
        suspects = "the power supplies" if code == "power_brake" else "cooling and power"
        self.suspicions.suspect(
            fault,
            Subject(node=gpu.node),
            whole_node=True,
            key_subject=shared.first.key(),
            now=now,
            evidence=(piece,),
            reason=f"{count} GPUs of {gpu.node} at once: {text}; check {suspects}",
            reason_code=f"{code}_shared",
            decisive=False,
            response=response,
            repair="investigate",
            culprit="node",
            lasts=LASTS_SECONDS * 3,
        )

    def _put(
        self,
        fault: str,
        gpu: Gpu,
        now: float,
        piece: Evidence,
        text: str,
        code: str,
        response: str | None,
        *,
        decisive: bool = False,
        repair: str | None = None,
        culprit: str | None = None,
    ) -> None:
        self.suspicions.suspect(
            fault,
            self.cluster.gpu_subject(gpu),
            key_subject=gpu.key(),
            now=now,
            evidence=(piece,),
            reason=text,
            reason_code=code,
            decisive=decisive,
            response=response,
            repair=repair,
            culprit=culprit,
            lasts=LASTS_SECONDS * 3,
        )

    def _clear(self, fault: str, gpu: Gpu, now: float, reason: str) -> None:
        """Retract a state that is over; one that several GPUs share, when the last one is well."""
        self._cards[id(gpu)].slowed_by.pop(fault, None)
        shared = self._nodes[gpu.node].shared.get(fault)
        if shared is None or shared.gpus.pop(id(gpu), None) is None:
            return
        if not shared.joint:
            self.suspicions.retract_subject(fault, gpu.key(), now, reason)
        elif not shared.gpus:
            self.suspicions.retract_subject(fault, shared.first.key(), now, reason)
        if not shared.gpus:
            del self._nodes[gpu.node].shared[fault]


def _median(values: Iterable[float]) -> float:
    known = list(values)
    return median(known) if known else 0.0


def _is_hot(card: _Card, peers: list[_Card], limits: ReadingLimits) -> bool:
    """Return whether a GPU is hot by itself, or far above its peers."""
    temps = [peer.temp for peer in peers if peer.temp is not None]
    limit = limits.gpu_hot_celsius
    if temps:
        above_peers = median(temps) + limits.gpu_above_peers_celsius
        limit = min(limit, max(limits.gpu_warm_celsius, above_peers))
    return (card.temp or 0.0) >= limit or (card.memory_temp or 0.0) >= limits.gpu_memory_hot_celsius


def _spin_text(spinning: int) -> str:
    share = f"{SPINNING_POWER:.0%}"
    return f"idle, while {spinning} peers spin at full load and under {share} of their power"
