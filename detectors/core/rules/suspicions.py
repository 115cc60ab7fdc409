"""The faults that one witness currently suspects, and the votes that it casts on them."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from math import ceil, inf

import msgspec

from detectors.core.cluster.table_quotas import TableReserve
from detectors.core.cluster.thresholds import LIVE, Thresholds
from outrider.catalogue.faults import FAULTS
from outrider.incidents import (
    Evidence,
    Verdict,
    Vote,
    VoteDetails,
    confirming_layers,
    merge_evidence,
    vote_key,
    with_job_name,
)
from outrider.signals import Subject

#: Evidence kept for one suspicion; beyond it the pieces in the middle are dropped.
EVIDENCE_MAX = 24
#: A rule judges a store's sample within this time of its arrival, seconds.
SAMPLE_SECONDS = 120.0
#: Suspicions kept at once: a bound against floods, far above what a cluster has in a bad hour.
SUSPICIONS_MAX = 20_000
#: A vote is renewed after this part of its life, so that one lost write does not let it expire.
RENEW_PART = 0.45
#: With more suspicions, votes on decisive evidence live so many times as long: renewing thousands
#: every few seconds would leave the leader no time to count them.
FLOOD_SUSPICIONS = 200
FLOOD_LIFE_FACTOR = 10


@dataclass(slots=True, kw_only=True)
class Suspicion:
    """One fault that this witness suspects.

    Attributes:
        since: when the suspicion began, seconds.
        seen: when a rule last found it, seconds.
        sure: this witness alone would act on the evidence.
        decisive: the evidence needs no second layer.
        ends: when it is forgotten, seconds; None: when it is retracted.
        renew: when the vote on it must be renewed, seconds.
        whole_node: several GPUs of the node show it, not the one that `subject` named before.
    """

    fault: str
    subject: Subject
    incarnation: str
    culprit: str
    response: str
    repair: str
    reason: str
    reason_code: str
    since: float
    seen: float = 0.0
    sure: bool
    decisive: bool
    verdict: Verdict = Verdict.FAULTY
    evidence: list[Evidence] = field(default_factory=list)
    details: VoteDetails = field(default_factory=VoteDetails)
    ends: float | None = None
    renew: float = 0.0
    whole_node: bool = False

    def update(self, newer: Suspicion) -> bool:
        """Take over a newer finding on the same fault. Return whether the vote changes."""
        before = self._vote_content()
        merge_evidence(self.evidence, newer.evidence, EVIDENCE_MAX)
        self.subject |= newer.subject
        if newer.whole_node:
            self.subject = self.subject.without("gpu", "pci", "uuid", "rank")
        if self.verdict is Verdict.CLEAR:
            self.since = newer.since
        self.seen = newer.seen
        self.verdict = newer.verdict
        self.sure = newer.sure
        self.decisive = newer.decisive
        self.ends = newer.ends
        self.culprit = newer.culprit
        self.response = newer.response
        self.repair = newer.repair
        self.reason = newer.reason
        self.reason_code = newer.reason_code
        changed = self.details.update(newer.details)
        return changed or self._vote_content() != before

    def layers(self) -> tuple[str, ...]:
        """Return the layers with confirming evidence, in a fixed order."""
        return confirming_layers(self.evidence)

    def _vote_content(self) -> tuple[object, ...]:
        return (
            self.verdict,
            self.sure,
            self.decisive,
            self.culprit,
            self.response,
            self.reason_code,
            self.layers(),
        )


class SuspicionTable:
    """All suspicions of one witness. Rules suspect and retract; the engine publishes the votes.

    Args:
        witness: name of this witness.
        vote_seconds: how long a vote counts.
        thresholds: how much evidence is enough, for this table and for the rules that fill it.

    Attributes:
        dirty: keys of suspicions whose vote must be published.
        dropped: number of suspicions not kept because the table was full.
        due: when a vote must be renewed or a suspicion forgotten, at the earliest, seconds.
        abstaining: this witness was stalled, so its votes on silence are abstentions.
        reporter: the node whose signal is being judged.
    """

    def __init__(self, witness: str, vote_seconds: float, thresholds: Thresholds = LIVE) -> None:
        self.witness = witness
        self.vote_seconds = vote_seconds if thresholds.is_ongoing else inf
        self.thresholds = thresholds
        self.by_key: dict[str, Suspicion] = {}
        #: The node of a subject -> its part of `by_key`.
        self._by_node: dict[str | None, dict[str, Suspicion]] = {}
        self.dirty: dict[str, None] = {}
        self.dropped = 0
        self.due = inf
        self.abstaining = False
        self.reporter: str | None = None
        self._reserve = TableReserve(SUSPICIONS_MAX)
        #: Node and kind of signal -> when a store sampled its newest state, and when that arrived.
        self._sampled: dict[tuple[str | None, str], tuple[float, float]] = {}

    def note_sample(self, node: str | None, kind: str, sampled_t: float, now: float) -> None:
        """Note when a store sampled what has just arrived: the time to detect starts there."""
        if self.thresholds.is_ongoing and node is not None:
            self._sampled[node, kind] = sampled_t, now

    def _samples_of(self, new: Suspicion, now: float) -> list[Evidence]:
        """Return the sample behind the first evidence of a suspicion, if it is from a store."""
        for piece in new.evidence[:1]:
            sampled_t, arrived_t = self._sampled.get((new.subject.node, piece.kind), (inf, -inf))
            if sampled_t < piece.t and now - arrived_t <= SAMPLE_SECONDS:
                return [replace(piece, t=sampled_t, text="first sampled by Prometheus")]
        return []

    def suspect(
        self,
        fault: str,
        subject: Subject,
        *,
        now: float,
        reason: str,
        reason_code: str,
        incarnation: str = "",
        evidence: tuple[Evidence, ...] = (),
        sure: bool = True,
        decisive: bool | None = None,
        response: str | None = None,
        culprit: str | None = None,
        repair: str | None = None,
        details: VoteDetails | None = None,
        lasts: float | None = None,
        key_subject: Subject | None = None,
        whole_node: bool = False,
    ) -> Suspicion | None:
        """Open a suspicion or add to it. Return None if the table is full.

        Args:
            decisive, response, culprit, repair: default to what the catalogue has for `fault`.
            lasts: seconds after which it is forgotten unless renewed; None: until retracted.
            key_subject: the part of `subject` that identifies the suspicion; None: all of it.
            whole_node: several GPUs show the fault, so the names of a single one are dropped.
        """
        key = vote_key(fault, key_subject or subject, incarnation)
        entry = FAULTS[fault]
        newer = Suspicion(
            fault=fault,
            subject=subject,
            incarnation=incarnation,
            since=now,
            seen=now,
            sure=sure or not self.thresholds.needs_second_layer,
            ends=now + lasts if lasts is not None and self.thresholds.is_ongoing else None,
            culprit=culprit or entry.culprit,
            decisive=entry.decisive if decisive is None else decisive,
            response=response or entry.response,
            repair=repair or entry.repair,
            reason=reason,
            reason_code=reason_code,
            evidence=list(evidence),
            whole_node=whole_node,
            details=details if details is not None else VoteDetails(),
        )
        if newer.ends is not None and newer.ends < self.due:
            self.due = newer.ends
        known = self.by_key.get(key)
        if known is not None:
            # In a finished record no vote is renewed later.
            outdated = not self.thresholds.is_ongoing and known.reason != reason
            self._unlist(key, known)  # it may name another node from now on
            if known.update(newer) or outdated:
                self.dirty[key] = None
            self._list(key, known)
            return known
        reporter = self.reporter or subject.node or fault
        if not self._reserve.admits(reporter, key, len(self.by_key)):
            self.dropped += 1
            return None
        newer.evidence[:0] = self._samples_of(newer, now)
        self.by_key[key] = newer
        self._list(key, newer)
        self.dirty[key] = None
        return newer

    def of_node(self, node: str) -> Iterable[Suspicion]:
        """Return the suspicions whose subject names a node."""
        return self._by_node.get(node, {}).values()

    def _list(self, key: str, known: Suspicion) -> None:
        self._by_node.setdefault(known.subject.node, {})[key] = known

    def _unlist(self, key: str, known: Suspicion) -> None:
        listed = self._by_node[known.subject.node]
        del listed[key]
        if not listed:
            del self._by_node[known.subject.node]

    def prolong(self, key: str, now: float, lasts: float) -> bool:
        """Repeat a finding as it was, as `suspect` would. Return False if none is open."""
        known = self.by_key.get(key)
        if known is None or known.verdict is not Verdict.FAULTY:
            return False
        known.seen = now
        known.ends = now + lasts if self.thresholds.is_ongoing else None
        return True

    def reset_start_time(self, key: str, since: float) -> None:
        """Set when an open suspicion began, for a fault that recurs right after a repair."""
        if (known := self.by_key.get(key)) is not None:
            known.since = since
            self.dirty[key] = None

    def corroborate(
        self, fault: str, key_subject: Subject, piece: Evidence, response: str, reason_code: str
    ) -> None:
        """Add a second layer of evidence to an open suspicion, and the response that it allows."""
        key = vote_key(fault, key_subject, "")
        known = self.by_key.get(key)
        if known is not None and known.verdict is Verdict.FAULTY and known.response != response:
            merge_evidence(known.evidence, [piece], EVIDENCE_MAX)
            known.response = response
            known.reason_code = reason_code
            self.dirty[key] = None

    def mark_certain(self, key: str) -> None:
        """End the wait of an open suspicion: this witness would act on it now."""
        known = self.by_key.get(key)
        if known is not None and known.verdict is Verdict.FAULTY and not known.sure:
            known.sure = True
            self.dirty[key] = None

    def abstain(self, abstaining: bool) -> None:
        """Begin or end to abstain from votes on silence, and vote on it again."""
        self.abstaining = abstaining
        for key, known in self.by_key.items():
            if known.details.silence:
                self.dirty[key] = None

    def last(self, job: str) -> None:
        """Publish votes about a whole job after those about its parts."""
        for key in [
            key
            for key in self.dirty
            if self.by_key[key].subject.job == job and key.startswith("job.")
        ]:
            del self.dirty[key]
            self.dirty[key] = None

    def find(self, fault: str, key_subject: Subject, incarnation: str = "") -> Suspicion | None:
        """Return the suspicion with this identity, if there is one."""
        return self.by_key.get(vote_key(fault, key_subject, incarnation))

    def retract(
        self, key: str, now: float, reason: str, evidence: tuple[Evidence, ...] = ()
    ) -> None:
        """Retract a suspicion; a last vote announces that."""
        known = self.by_key.get(key)
        if known is not None and known.verdict is Verdict.FAULTY:
            known.verdict = Verdict.CLEAR
            known.reason = reason
            known.reason_code = "cleared"
            known.sure = False
            known.evidence += evidence
            known.ends = now + self.vote_seconds
            self.due = min(self.due, known.ends)
            self.dirty[key] = None

    def retract_subject(
        self,
        fault: str,
        key_subject: Subject,
        now: float,
        reason: str,
        incarnation: str = "",
    ) -> None:
        """Retract by identity instead of by key; do nothing if nothing is suspected."""
        self.retract(vote_key(fault, key_subject, incarnation), now, reason)

    def votes(self, now: float) -> list[Vote]:
        """Return votes on what changed and those to renew; forget suspicions that ended."""
        self.due = inf
        for key, known in list(self.by_key.items()):
            if known.ends is not None and now >= known.ends:
                del self.by_key[key]
                self._unlist(key, known)
                self.dirty.pop(key, None)
                continue
            if now >= known.renew > 0.0:
                self.dirty[key] = None
            else:
                self.due = min(self.due, known.renew)
            if known.ends is not None:
                self.due = min(self.due, known.ends)
        return self.changed(now)

    def postpone_renewals(self, seconds: float) -> None:
        """Renew all votes so much later. Suspicions end when they would have."""
        self.due = inf
        for known in self.by_key.values():
            known.renew += seconds
            self.due = min(self.due, known.renew, inf if known.ends is None else known.ends)

    def changed(self, now: float) -> list[Vote]:
        """Return votes on what changed since the last call."""
        votes = [self._vote(key, self.by_key[key], now) for key in self.dirty if key in self.by_key]
        self.dirty.clear()
        return votes

    def _vote(self, key: str, known: Suspicion, now: float) -> Vote:
        seconds = self.vote_seconds
        is_final = known.decisive and known.sure and not known.details.silence
        if is_final and len(self.by_key) > FLOOD_SUSPICIONS:
            seconds *= FLOOD_LIFE_FACTOR
        # On a grid of half seconds, so that the table is scanned twice a second at most.
        due = now + RENEW_PART * seconds
        known.renew = inf if due == inf else ceil(due * 2) / 2
        self.due = min(self.due, known.renew)
        abstains = self.abstaining and known.details.silence and known.verdict is Verdict.FAULTY
        return Vote(
            key=key,
            witness=self.witness,
            verdict=Verdict.ABSTAIN if abstains else known.verdict,
            fault=known.fault,
            culprit=known.culprit,
            subject=known.subject,
            incarnation=known.incarnation,
            response=known.response,
            repair=known.repair,
            layers=known.layers(),
            evidence=tuple(map(_with_job_name, known.evidence)),
            reason=known.reason,
            reason_code="own_stall" if abstains else known.reason_code,
            t=now,
            expires_seconds=seconds,
            decisive=known.decisive,
            details=msgspec.structs.replace(
                known.details, sure=known.sure and not abstains, since=known.since
            ),
        )


def _with_job_name(piece: Evidence) -> Evidence:
    """Return evidence as it is shown: nothing looks a job up by it."""
    subject = with_job_name(piece.subject)
    return piece if subject is piece.subject else replace(piece, subject=subject)
