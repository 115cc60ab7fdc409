"""Replay the signals of a file through the live detection rules, and return findings.

The signals of a log or scrape pass through the same engine and council as those of a live witness.
The only difference is that the data is complete, so no second layer of evidence is awaited. What
only complete data can show (an incident that recovered before the end) is added here; whether
something is a fault is decided in `detectors.core.rules` alone.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, cast

import msgspec

from detectors.core.leader.incidents.causality import PORT_FAULTS
from detectors.inspect.context import Context
from detectors.inspect.findings import (
    EVIDENCE_MAX,
    EvidenceLine,
    Finding,
    XidOccurrence,
    finding,
    soften,
    with_message,
)
from detectors.replay.runner import Replay
from outrider.catalogue import FAULTS, Culprit, Repair, Response
from outrider.catalogue.codes import CodeBook, read_code
from outrider.config.policy import Policy
from outrider.incidents import Action, Evidence, IncidentChange
from outrider.model.fleet import Fleet, Job, Node
from outrider.signals import Signal, Subject

#: The one witness of a record.
WITNESS: Final = "inspect"
#: Name of a node that the record does not name, and of a job that may run there.
UNNAMED_NODE: Final = "(this machine)"
ASSUMED_JOB: Final = "(a job)"
#: Placeholder for devices that carry no data of a job (the management functions of NVLink
#: switches).
MANAGEMENT: Final = "(management)"
#: GPUs of a machine of which nothing else is known.
GPUS: Final = 8
#: Lines kept to show as evidence; a longer record keeps the newest.
LINES_MAX: Final = 20_000
#: Time that passes after the last signal, for rules that wait until something lasts long enough.
AFTER_SECONDS: Final = 200.0
#: Records of one event may be printed out of order by this much. A clock that falls back further
#: has restarted: a boot, or another log.
SLACK_SECONDS: Final = 5.0
#: Time that passes between the last line before a new clock and its first one.
NEW_CLOCK_SECONDS: Final = 60.0

#: Kind, code and device of an Xid or SXid.
CodeKey = tuple[str, object, str | None]


def code_key(signal: Signal) -> CodeKey:
    """Return what lines of one flood have in common."""
    return signal.kind, signal.value, signal.pci


class Recording:
    """Replays the signals of one or several machines, in the order of the record.

    Args:
        nodes: the machines' names; None: a machine without a name.
        context: the site's facts.
    """

    def __init__(self, nodes: Sequence[str | None], context: Context) -> None:
        self.context = context
        self.nodes = [node or UNNAMED_NODE for node in nodes]
        # Without actions: one would drain the machine, and hide what follows.
        policy = Policy(mode="observe").with_limits(context.reading_limits)
        self._replay = Replay(self._fleet(), policy, CodeBook(context.overrides), hindsight=True)
        self._changes: dict[str, IncidentChange] = {}
        #: Moment of a signal -> the signal, and the line that it comes from.
        self._lines: dict[float, tuple[Signal, EvidenceLine]] = {}
        #: Lines of each code of each device, where the caller left some of them out.
        self.code_lines: Mapping[CodeKey, int] = {}
        self.lines_max = LINES_MAX
        self._t = 0.0
        self._clock = 0.0
        self._offset = 0.0
        self._devices: dict[tuple[str | None, str | None, str | None], str | None] = {}

    def add(self, signal: Signal, line: EvidenceLine | None = None) -> None:
        """Add one signal, with the line that it comes from.

        A signal without a node is about the first machine.
        """
        # Each signal gets a different time, by which evidence is traced back to its line.
        boots = signal.data.get("event") == "boot"
        if signal.t < self._clock - (0.0 if boots else SLACK_SECONDS):
            self._offset = self._t + NEW_CLOCK_SECONDS - signal.t
        self._clock = signal.t
        self._t = max(signal.t + self._offset, self._t + 1e-6)
        if line is not None:
            if len(self._lines) >= self.lines_max:
                del self._lines[next(iter(self._lines))]
            self._lines[self._t] = (signal, line)
        elsewhere = signal.job or (signal.switch and signal.kind != "sxid")
        node = signal.node or (None if elsewhere else self.nodes[0])
        if signal.nic is not None or signal.pci is not None:
            nic = self._device(node, signal.nic, signal.pci)
            if nic is MANAGEMENT:
                return
            if nic is not None:
                signal = msgspec.structs.replace(signal, nic=nic)
        self._keep(self._replay.feed(msgspec.structs.replace(signal, t=self._t, node=node)))

    def _device(self, node: str | None, nic: str | None, pci: str | None) -> str | None:
        """Return the site's name of a network device; None: the site does not name it."""
        key = (node, nic, pci)
        if key not in self._devices:
            part = self.context.nic(node=node, nic=nic, netdev=nic, pci=pci)
            name = (part.nic or part.netdev) if part else None
            if part and part.role and "management" in part.role:
                name = MANAGEMENT
            if len(self._devices) < LINES_MAX:
                self._devices[key] = name
            return name
        return self._devices[key]

    def findings(self) -> list[Finding]:
        """Return one finding for each incident, in the order in which they were opened."""
        self._keep(self._replay.finish(after_seconds=AFTER_SECONDS))
        # An incident's last line does not show what came after it without changing the incident.
        incidents = self._replay.council.incidents
        changes = [
            incidents[change.incident].change(change.t, change.event)
            for change in self._changes.values()
        ]
        return merge_by_device([self._finding(change) for change in changes if is_finding(change)])

    def blamed_lines(self) -> set[EvidenceLine]:
        """Return the lines that still count against a node. Call it after `findings`."""
        standing = (
            change
            for change in self._changes.values()
            if change.subject.node and (change.event == "confirmed" or change.details.merged_into)
        )
        pieces = (piece for change in standing for piece in self._pieces(change))
        return {self._lines[piece.t][1] for piece in pieces if piece.t in self._lines}

    def _keep(self, decisions: Iterable[IncidentChange | Action]) -> None:
        for decision in decisions:
            if isinstance(decision, IncidentChange):
                self._changes[decision.incident] = decision

    def _fleet(self) -> Fleet:
        """Return the machines as the site describes them, and the job that may run there."""
        context = self.context
        nodes = []
        slots = []
        for name in self.nodes:
            node_parts = [part for part in context.inventory if part.node in (name, None)]
            gpus = {
                part.index: part for part in node_parts if part.is_gpu and part.index is not None
            }
            count = max([context.expected_gpus or GPUS, *(index + 1 for index in gpus)])
            slots += [(name, index) for index in range(count)]
            node = Node(
                node=name,
                gpus=count,
                nics=context.nics.get(name, {}),
                nvlink_domain=context.nvlink_domains.get(name),
                pcis=tuple((gpus[n].pci or "") if n in gpus else "" for n in range(count)),
                uuids=tuple((gpus[n].uuid or "") if n in gpus else "" for n in range(count)),
            )
            nodes.append(node)
        if context.no_job:
            return Fleet(nodes=tuple(nodes), witnesses=(WITNESS,))
        if context.ranks:
            slots = [("", -1)] * (max(context.ranks) + 1)
            for rank, (where, gpu) in context.ranks.items():
                slots[rank] = (where, -1 if gpu is None else gpu)
        job = Job(job=context.job_name or ASSUMED_JOB, slots=tuple(slots), limits=context.limits)
        return Fleet(nodes=tuple(nodes), jobs=(job,), witnesses=(WITNESS,))

    # --- from incidents to findings ---

    def _finding(self, change: IncidentChange) -> Finding:
        pieces = self._pieces(change)
        behind = [found for piece in pieces if (found := self._lines.get(piece.t))]
        healed = change.event == "resolved"
        xids = self._distinct_xids(change, pieces)
        asked = change.response
        if change.fault == "node.reboot" and asked == "restart" and self.context.job_name is None:
            asked = "page"  # whether a job ran there is not known
        judged = finding(
            change.fault,
            self._subject(change, [signal for signal, _ in behind]),
            self._explanation(change, xids),
            evidence=[line for _, line in behind],
            xids=xids,
            culprit=cast(Culprit, change.culprit),
            response="watch" if healed else soften(cast(Response, asked), self.context),
            repair="none" if healed else cast(Repair, change.repair),
            layers=change.layers or None,
            decisive=change.details.decisive,
            state="resolved" if healed else "open",
            next_steps=FAULTS[change.fault].first_commands,
        )
        names = (
            signal.data["name"] for signal, _ in behind if signal.data.get("event") == "message"
        )
        for entry in map(self.context.messages.named, names):
            if entry is not None and change.explanation.startswith(entry.meaning):
                return with_message(judged, entry)
        # Reports that a rule judges in their context may have advice of their own, too.
        for _, line in behind:
            known = self.context.messages.find("service", line.text)
            if known is not None and known.message.is_state and known.message.fault == judged.fault:
                return with_message(judged, known.message)
        return judged

    def _pieces(self, change: IncidentChange) -> list[Evidence]:
        """Return an incident's evidence, with what came after it was last reported."""
        incident = self._replay.council.incidents.get(change.incident)
        tables = [engine.suspicions.by_key for engine in self._replay.engines.values()]
        pieces = list(change.evidence)
        for known in (
            table.get(key) for table in tables for key in (incident.keys if incident else ())
        ):
            pieces += known.evidence if known is not None else ()
        return list({(piece.t, piece.text): piece for piece in pieces}.values())

    def _subject(self, change: IncidentChange, signals: list[Signal]) -> Subject:
        subject = change.subject
        if subject.node == UNNAMED_NODE:
            subject = subject.without("node")
        if subject.job == ASSUMED_JOB:
            subject = subject.without("job")
        if not self.context.ranks and not change.fault.startswith("job."):
            subject = subject.without("rank")
        subject = self.context.job_subject | subject
        if change.culprit == "switch" and change.fault == "gpu.nvlink":  # who has reported it
            node = self.nodes[0] if len(self.nodes) == 1 else UNNAMED_NODE
            return subject if node == UNNAMED_NODE else subject | Subject(node=node)
        if change.fault == "gpu.nvlink" and signals:
            root = [
                signal
                for signal in signals
                if signal.value == change.details.root and signal.pci == change.subject.pci
            ]
            codes = CodeBook(self.context.overrides)
            most_severe = max(
                root, key=lambda signal: read_code(signal, codes).gravity, default=signals[0]
            )
            subject |= Subject(link=most_severe.link, switch=most_severe.switch)
        return subject

    def _distinct_xids(self, change: IncidentChange, pieces: list[Evidence]) -> list[XidOccurrence]:
        """Return each code of each device once; only the cause is marked as root."""
        root = change.details.root
        xids = dict[tuple[object, str | None], XidOccurrence]()
        for piece in pieces:
            if piece.kind not in ("xid", "sxid") or piece.t not in self._lines:
                continue
            signal = self._lines[piece.t][0]
            is_root = piece.effect == "confirm" and signal.value == root
            key = (signal.value, signal.pci)
            if isinstance(signal.value, int) and (key not in xids or is_root):
                sxid = signal.kind == "sxid"
                xids[key] = XidOccurrence(xid=signal.value, pci=signal.pci, root=is_root, sxid=sxid)
        if xids and isinstance(root, int) and not any(xid.root for xid in xids.values()):
            # A 45 names a cause whose own line is not in the record.
            unseen = XidOccurrence(xid=root, pci=next(iter(xids.values())).pci, root=True)
            return [unseen, *xids.values()]
        return list(xids.values())

    def _explanation(self, change: IncidentChange, xids: list[XidOccurrence]) -> str:
        text = change.explanation.replace(UNNAMED_NODE, "this machine")
        text = text.replace(ASSUMED_JOB, "a job")
        flood = max(
            (self.code_lines.get((_kind(xid), xid.xid, xid.pci), 0) for xid in xids if xid.root),
            default=0,
        )
        if flood > 2:
            text += f"; {flood} such lines are one event"
        followed = sorted({xid.xid for xid in xids if not xid.root})
        if followed and len(followed) < len({xid.xid for xid in xids}):
            text += f"; Xid {', '.join(map(str, followed))} followed from it"
        return text


def merge_by_device(found: list[Finding]) -> list[Finding]:
    """Return one finding for each network device that is down, with its other faults as evidence.

    Healed faults of a device are left out next to open ones.
    """
    ports = [candidate for candidate in found if candidate.fault in PORT_FAULTS]
    shown: list[Finding] = []
    for incident in found:
        others = [
            other for other in ports if other is not incident and _same_device(incident, other)
        ]
        down = [other for other in others if other.fault == "nic.down" and other.state == "open"]
        if incident in ports and incident.fault != "nic.down" and down:
            continue
        if (
            incident in ports
            and incident.state == "resolved"
            and any(o.state == "open" for o in others)
        ):
            continue
        if incident.fault == "nic.down" and incident.state == "open":
            more = [
                line for other in others for line in other.evidence if line not in incident.evidence
            ]
            shown.append(replace(incident, evidence=(*incident.evidence, *more)[:EVIDENCE_MAX]))
        else:
            shown.append(incident)
    return shown


def _same_device(found: Finding, other: Finding) -> bool:
    """Return whether two findings are about one device, or one is about its whole machine."""
    nics = {found.subject.nic, other.subject.nic} - {None}
    addresses = {found.subject.pci, other.subject.pci}
    same = len(nics) <= 1 or (len(addresses) == 1 and None not in addresses)
    return same and found.subject.node == other.subject.node


def is_finding(change: IncidentChange) -> bool:
    """Return whether an incident was confirmed and is not a consequence of another."""
    return change.event in ("confirmed", "resolved") and not change.details.merged_into


def _kind(xid: XidOccurrence) -> str:
    return "sxid" if xid.sxid else "xid"
