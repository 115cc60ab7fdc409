"""Count the witnesses' votes on one suspected fault, and decide what a missing vote means.

Quorum is a majority of the configured witnesses, not of those that answer: a minority decides
nothing. A witness that abstains or does not vote is not counted as faulty; one that receives the
suspected node's heartbeats vetoes.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import StrEnum

from detectors.core.cluster.thresholds import LIVE, Thresholds
from outrider.catalogue import RESPONSES
from outrider.incidents import Verdict, Vote, WitnessView

#: A witness that hears the node has this long to veto. Views come each second, and the ledger may
#: take half a second.
VETO_SECONDS = 1.5
#: A view older than this proves nothing.
VIEW_FRESH_SECONDS = 5.0
#: A witness without a view for this long is lost; one lost vote or a slow ledger is not enough.
WITNESS_SECONDS = 15.0
#: A witness that finds this part of its nodes late, and at least so many, while the others find
#: almost none late, has a broken network path itself.
WITNESS_SIDE_RATIO = 0.2
WITNESS_SIDE_MIN = 3
WITNESS_SIDE_OTHERS = 0.05
#: How long that must last: views are a second apart, and witnesses notice the end of a network
#: partition one after another.
WITNESS_SIDE_SECONDS = 5.0
#: Ballots kept; those whose votes have all expired are dropped first.
BALLOTS_MAX = 50_000


class VoteOutcome(StrEnum):
    """Result of counting the votes on one suspected fault."""

    NOTHING = "nothing"
    SUSPECTED = "suspected"
    CONFIRMED = "confirmed"
    REFUTED = "refuted"


class Unconfirmed(StrEnum):
    """Why a count of votes did not confirm a fault."""

    NO_VOTES = "no_votes"
    RETRACTED = "retracted"
    NO_MAJORITY = "no_majority"
    #: A witness receives heartbeats of the node that the others find silent.
    VETOED = "vetoed"
    #: Most witnesses still wait for more evidence, or for a time limit.
    WITNESSES_UNSURE = "witnesses_unsure"
    NO_SECOND_LAYER = "no_second_layer"
    #: A witness without a vote is up, and still has time to veto.
    VETO_POSSIBLE = "veto_possible"


@dataclass(slots=True)
class Ballot:
    """The newest vote of each witness on one key, with the time when the leader received it."""

    key: str
    opened: float
    votes: dict[str, tuple[Vote, float]] = field(default_factory=dict)

    def is_suspected(self, now: float) -> bool:
        """Return whether at least one witness still suspects the fault."""
        return any(
            vote.verdict is Verdict.FAULTY and now - arrived < vote.expires_seconds
            for vote, arrived in self.votes.values()
        )

    def changes_at(self, now: float) -> float | None:
        """Return when the next vote expires, if the witnesses disagree: the result may change."""
        live = [
            (vote.verdict, arrived + vote.expires_seconds) for vote, arrived in self.votes.values()
        ]
        live = [(verdict, ends) for verdict, ends in live if ends > now]
        return min(ends for _, ends in live) if len({verdict for verdict, _ in live}) > 1 else None


@dataclass(slots=True, frozen=True)
class Tally:
    """Result of a count.

    Attributes:
        votes: witness -> faulty, clear or abstain.
        newest: the vote that the incident is made from.
        unconfirmed: why the outcome is not `CONFIRMED`.
        wait_until: count again then; None: no need.
        agreed: a majority names the same culprit and subject as `newest`.
    """

    outcome: VoteOutcome
    votes: dict[str, str]
    newest: Vote | None
    unconfirmed: Unconfirmed | None = None
    wait_until: float | None = None
    agreed: bool = False


@dataclass(slots=True)
class ReceivedView:
    """The newest view of a witness, with the time when the leader received it."""

    arrived: float
    view: WitnessView
    quiet: frozenset[str]
    unheard: frozenset[str]
    moving: frozenset[str] = frozenset()


class Quorum:
    """Counts votes.

    Times are the leader's clock at arrival; the clocks of two witnesses are never compared.

    Args:
        thresholds: define whether a second layer of evidence is awaited.

    Attributes:
        needed: number of witnesses that make a majority.
        dissenters: witnesses that alone find many nodes late -> since when.
    """

    def __init__(self, witnesses: tuple[str, ...], thresholds: Thresholds = LIVE) -> None:
        self.witnesses = witnesses
        self.thresholds = thresholds
        self.needed = len(witnesses) // 2 + 1
        self.views: dict[str, ReceivedView] = {}
        self.dissenters: dict[str, float] = {}

    def add_view(self, view: WitnessView, now: float) -> list[str]:
        """Keep a witness's view. Return the jobs that have stopped, ended or moved again in it."""
        before = self.views.get(view.witness)
        self.views[view.witness] = ReceivedView(
            now, view, frozenset(view.quiet), frozenset(view.unheard), frozenset(view.moving)
        )
        stops = before.view.stops if before else {}
        return sorted(stops.keys() - view.stops.keys()) + [
            job
            for job, stop in view.stops.items()
            if not (old := stops.get(job)) or (old.kind, old.is_end) != (stop.kind, stop.is_end)
        ]

    def expect(self, witnesses: set[str], now: float) -> None:
        """Expect views of witnesses that the last leader had seen, to notice their loss."""
        for witness in sorted(witnesses - self.views.keys()):
            view = WitnessView(witness=witness, t=0.0, expires_seconds=0.0, abstains=True)
            self.views[witness] = ReceivedView(
                now - VIEW_FRESH_SECONDS - 1.0, view, frozenset(), frozenset()
            )

    def receives_heartbeats(self, witness: str, node: str, since: float) -> bool:
        """Return whether the witness has received heartbeats of the node since `since`.

        A witness that has had no heartbeat from it since its own start cannot judge.
        """
        received = self.views.get(witness)
        if received is None or received.arrived <= since:
            return False
        view = received.view
        if view.abstains or view.known == 0:
            return False
        if node in received.quiet or node in received.unheard:
            return False
        complete = view.quiet_count <= len(received.quiet)
        return complete and view.unheard_count <= len(received.unheard)

    def majority_receives_heartbeats(self, nodes: list[str], now: float) -> bool:
        """Return whether most witnesses receive heartbeats of most nodes now."""
        since = now - VIEW_FRESH_SECONDS
        receiving = [
            witness
            for witness in self.witnesses
            if 2 * sum(self.receives_heartbeats(witness, node, since) for node in nodes)
            > len(nodes)
        ]
        return len(receiving) >= self.needed

    def is_up(self, witness: str, now: float) -> bool:
        """Return whether a witness has published its view recently."""
        received = self.views.get(witness)
        return received is not None and now - received.arrived <= VIEW_FRESH_SECONDS

    def check_witnesses(self, now: float) -> dict[str, tuple[str, str] | None]:
        """Compare the witnesses' views. Return (fault, reason) for each, None: it is healthy.

        No witness is called faulty unless a majority of the others has fresh views: otherwise the
        leader or the ledger was late. A witness of which nothing is known is left out.
        """
        fresh = [witness for witness in self.views if self.is_up(witness, now)]
        found: dict[str, tuple[str, str] | None] = {}
        for witness, received in sorted(self.views.items()):
            others = [self.views[other].view for other in fresh if other != witness]
            if len(others) < self.needed:
                if self.is_up(witness, now) and witness not in self.dissenters:
                    found[witness] = None
                continue
            found[witness] = None
            view = received.view
            missing_seconds = now - received.arrived
            if missing_seconds > WITNESS_SECONDS:
                found[witness] = (
                    "monitor.witness_lost",
                    f"{witness} has published no view for {missing_seconds:.0f} s",
                )
            elif now - self._outlier_since(view, others, now) >= WITNESS_SIDE_SECONDS:
                found[witness] = (
                    "monitor.blind",
                    f"only {witness} finds {view.late_count} of {view.known} nodes silent:"
                    " its own network path is broken",
                )
        return found

    def _outlier_since(self, view: WitnessView, others: list[WitnessView], now: float) -> float:
        """Return since when a witness alone finds many nodes late; `now` if it does not."""
        many = view.late_count >= max(WITNESS_SIDE_MIN, WITNESS_SIDE_RATIO * view.known)
        few = all(other.late_count <= WITNESS_SIDE_OTHERS * max(other.known, 1) for other in others)
        if not (many and few and self.is_up(view.witness, now)):
            self.dissenters.pop(view.witness, None)
            return now
        return self.dissenters.setdefault(view.witness, now)

    def tally(self, ballot: Ballot, now: float) -> Tally:
        """Count one ballot."""
        opinions: dict[str, str] = {}
        live: dict[str, Vote] = {}
        for witness in self.witnesses:
            entry = ballot.votes.get(witness)
            if entry is not None and now - entry[1] < entry[0].expires_seconds:
                live[witness] = entry[0]
                opinions[witness] = entry[0].verdict.value
        faulty = [vote for vote in live.values() if vote.verdict is Verdict.FAULTY]
        if not faulty:
            newest = max(live.values(), key=lambda vote: vote.t, default=None)
            if any(vote.verdict is Verdict.CLEAR for vote in live.values()):
                return Tally(VoteOutcome.REFUTED, opinions, newest, Unconfirmed.RETRACTED)
            return Tally(VoteOutcome.NOTHING, opinions, newest, Unconfirmed.NO_VOTES)
        fullest = max(faulty, key=lambda vote: (vote.details.sure, len(vote.evidence), vote.t))
        is_silence = fullest.details.silence or fullest.details.silence_group
        veto_until = self._ask_views(ballot, fullest, opinions, live, now) if is_silence else None
        # A minority decides nothing: it may be the smaller side of a network partition.
        if len(faulty) < self.needed:
            return Tally(VoteOutcome.NOTHING, opinions, fullest, Unconfirmed.NO_MAJORITY)
        if is_silence and _is_vetoed(fullest, opinions, live):
            return Tally(VoteOutcome.SUSPECTED, opinions, fullest, Unconfirmed.VETOED)
        certain = [vote for vote in faulty if vote.details.sure]
        if len(certain) < self.needed:
            return Tally(VoteOutcome.SUSPECTED, opinions, fullest, Unconfirmed.WITNESSES_UNSURE)
        if self.thresholds.needs_second_layer:
            certain = list(filter(_has_enough_evidence, certain))
        if len(certain) < self.needed:
            return Tally(VoteOutcome.SUSPECTED, opinions, fullest, Unconfirmed.NO_SECOND_LAYER)
        if veto_until is not None:
            return Tally(
                VoteOutcome.SUSPECTED, opinions, fullest, Unconfirmed.VETO_POSSIBLE, veto_until
            )
        chosen = self._majority(certain)
        alike = sum(
            vote.culprit == chosen.culprit
            and vote.subject.names().keys() == chosen.subject.names().keys()
            for vote in faulty
        )
        return Tally(VoteOutcome.CONFIRMED, opinions, chosen, agreed=alike >= self.needed)

    def _majority(self, certain: list[Vote]) -> Vote:
        """Return the fullest vote whose response at least a majority asks for."""
        ranks = sorted((RESPONSES.index(vote.response) for vote in certain), reverse=True)
        level = ranks[self.needed - 1]
        agreed = [vote for vote in certain if RESPONSES.index(vote.response) <= level]
        return max(agreed, key=_fullness)

    def _ask_views(
        self,
        ballot: Ballot,
        newest: Vote,
        opinions: dict[str, str],
        live: dict[str, Vote],
        now: float,
    ) -> float | None:
        """Add the opinions of witnesses that did not vote but whose view covers the silent nodes.

        Returns:
            When to count again, if a witness may still veto; None: none may.
        """
        nodes = newest.details.nodes if newest.details.silence_group else None
        nodes = nodes or [newest.subject.node or ""]
        wait = None
        for witness in self.witnesses:
            if witness in live:
                continue
            nodes_with_heartbeats = sum(
                1 for node in nodes if self.receives_heartbeats(witness, node, ballot.opened)
            )
            if 2 * nodes_with_heartbeats > len(nodes):
                opinions[witness] = Verdict.CLEAR.value
            elif self.is_up(witness, now) and now < ballot.opened + VETO_SECONDS:
                wait = ballot.opened + VETO_SECONDS
        return wait


def _fullness(vote: Vote) -> tuple[int, int, int, float]:
    """Order votes. A witness that was down at a fault does not know who shared its node then."""
    spared = len(vote.details.bystanders or ())
    return RESPONSES.index(vote.response), len(vote.evidence), spared, vote.t


def _is_vetoed(silence: Vote, opinions: dict[str, str], live: dict[str, Vote]) -> bool:
    """Return whether a witness hears the nodes that a vote finds silent.

    On one node, a vote of CLEAR means that a heartbeat came. On a group it only means that this
    witness delimits the group differently, so only views count there.
    """
    return any(
        opinion == Verdict.CLEAR and (silence.details.silence or witness not in live)
        for witness, opinion in opinions.items()
    )


def _has_enough_evidence(vote: Vote) -> bool:
    """Return whether the evidence justifies the response: a drain or restart needs more."""
    return vote.decisive or len(vote.layers) >= 2 or vote.response not in ("drain", "restart")


class VoteTable:
    """Keeps the votes, one ballot for each key.

    Args:
        witnesses: those whose votes count.
        count: counts a vote that is not kept, by reason.

    Attributes:
        before: keys that were suspected under the previous leader -> since when. A suspicion that
            continues is not new to the next leader.
    """

    def __init__(self, witnesses: tuple[str, ...], count: Callable[[str], None]) -> None:
        self._witnesses = witnesses
        self._count = count
        self.ballots: dict[str, Ballot] = {}
        self.before: dict[str, float] = {}

    def add(self, vote: Vote, now: float) -> Ballot | None:
        """Put a vote into its ballot. Return None if it does not count."""
        if vote.witness not in self._witnesses:
            self._count("vote of an unknown witness")
            return None
        ballot = self.ballots.get(vote.key)
        opened = self.before.pop(vote.key, now) if vote.verdict is Verdict.FAULTY else now
        if ballot is None:
            if len(self.ballots) >= BALLOTS_MAX:
                self._count("ballot dropped: too many")
                return None
            ballot = self.ballots[vote.key] = Ballot(vote.key, opened)
        elif vote.verdict is Verdict.FAULTY and not ballot.is_suspected(now):
            ballot.opened = opened
        known = ballot.votes.get(vote.witness)
        # Both times are that witness's clock: an older vote that arrives late changes nothing,
        # unless the newer one has expired.
        if known is None or known[0].t <= vote.t or now - known[1] >= known[0].expires_seconds:
            ballot.votes[vote.witness] = (vote, now)
        return ballot

    def is_suspected(self, key: str, now: float) -> bool:
        """Return whether at least one witness still suspects the fault with this key."""
        ballot = self.ballots.get(key)
        return ballot is not None and ballot.is_suspected(now)

    def outlived(self, handled: Iterable[str], now: float) -> dict[str, float]:
        """Return suspicions that continue although their incident is handled: key -> since."""
        continuing = {
            key: self.ballots[key].opened for key in handled if self.is_suspected(key, now)
        }
        return {**self.before, **continuing}

    def expire(self, now: float) -> None:
        """Drop ballots whose votes have all expired."""
        keys = [
            key
            for key, ballot in self.ballots.items()
            if not any(
                now - arrived < vote.expires_seconds for vote, arrived in ballot.votes.values()
            )
        ]
        for key in keys:
            del self.ballots[key]
