"""Coverage: which kinds of signals are watched on which nodes, and why the others are not.

A source describes a node by its gaps; a kind of signal without a gap is watched. `summarize` makes
the one value that `status`, `doctor`, the console, reports, metrics and `inspect` show.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Final, Literal

import msgspec

from outrider.base.hostlist import compress
from outrider.base.plurals import counted
from outrider.base.units import date_text, utc_text

#: Kind of signal -> its name in text.
KINDS: Final = {
    "heartbeats": "heartbeats",
    "kernel_log": "kernel log",
    "gpus": "GPUs",
    "network": "network ports",
    "disks": "disks",
    "jobs": "jobs",
}
#: Kind of signal -> the agent's collectors that read it. One of them is enough.
COLLECTORS: Final = {
    "kernel_log": ("kmsg",),
    "gpus": ("nvml", "dcgm"),
    "network": ("ports",),
    "disks": ("disks",),
    "jobs": ("processes",),
}
#: Kind of the signal in which an agent reports the states of these collectors.
COLLECTOR_REPORT: Final = "collectors"
#: A summary lists at most this many gaps, and this many nodes of each.
GAPS_MAX: Final = 20
NAMES_MAX: Final = 128
NAMES_CHARS_MAX: Final = 200
REASON_CHARS_MAX: Final = 300

#: `absent`: the node has no such source. `off`: the configuration does not run the collector.
CollectorCondition = Literal["reads", "absent", "broken", "stuck", "off"]


class CollectorStatus(msgspec.Struct, frozen=True):
    """Whether a collector reads its source, and why not."""

    state: CollectorCondition
    reason: Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)] = ""


class Gap(msgspec.Struct, frozen=True, kw_only=True, cache_hash=True):
    """Kinds of signals that are not watched on a node.

    Attributes:
        is_blind: they should be watched. False: the site has no source for them.
        since, until: seconds since 1970; None: unknown, or the gap has not ended.
        job: the key of the one job that is not watched; empty: the gap is not about one.
    """

    kinds: tuple[str, ...]
    reason: str
    is_blind: bool = True
    since: float | None = None
    until: float | None = None
    job: str = ""

    def text(self, nodes: str = "") -> str:
        """Return the gap as one line. `nodes`: where it is."""
        is_all = set(self.kinds) >= KINDS.keys()
        what = "all signals" if is_all else ", ".join(KINDS.get(kind, kind) for kind in self.kinds)
        what = f"job {self.job}" if self.job else what
        where = f" on {nodes}" if nodes else ""
        when = ""
        if self.since is not None and self.until is not None:
            when = f" from {date_text(self.since)} to {utc_text(self.until)}"
        elif self.since is not None:
            when = f" since {utc_text(self.since)}"
        return f"{'blind' if self.is_blind else 'not watched'}: {what}{where}{when}: {self.reason}"


class SharedGap(Gap, frozen=True, kw_only=True):
    """The same gap on `count` nodes, from the earliest beginning to the latest end.

    Attributes:
        nodes: a host list of them, which ends with `..` if it is shortened.
    """

    count: int
    nodes: str


class Coverage(msgspec.Struct, frozen=True, kw_only=True):
    """The coverage of some nodes.

    Attributes:
        watched_nodes: nodes with a watched kind of signal.
        blind_nodes: nodes with a blind kind of signal.
        watched, blind: kind of signal -> number of nodes. A gap that has ended counts in both.
        gaps: the blind ones first; `more_gaps` others are not listed.
    """

    nodes: int = 0
    watched_nodes: int = 0
    blind_nodes: int = 0
    watched: dict[str, int] = {}
    blind: dict[str, int] = {}
    gaps: tuple[SharedGap, ...] = ()
    more_gaps: int = 0

    @property
    def is_complete(self) -> bool:
        """Whether "no incident" can be trusted: something is watched, and nothing is blind."""
        return self.watched_nodes > 0 and self.blind_nodes == 0

    def headline(self) -> str:
        """Return what is watched, as one line."""
        kinds = [
            KINDS.get(kind, kind) + ("" if count == self.nodes else f" on {count}")
            for kind, count in self.watched.items()
            if count
        ]
        text = f"{self.watched_nodes} of {counted(self.nodes, 'node')} watched"
        text += f" ({', '.join(kinds)})" if kinds else ""
        return text + (f", {self.blind_nodes} with blind spots" if self.blind_nodes else "")

    def gap_lines(self) -> Iterator[tuple[bool, str]]:
        """Yield whether each gap is blind, and its text."""
        for gap in self.gaps:
            yield gap.is_blind, gap.text(f"{counted(gap.count, 'node')} ({gap.nodes})")
        if self.more_gaps:
            yield self.gaps[-1].is_blind, f"{counted(self.more_gaps, 'more gap')} not listed"


def summarize(nodes: Iterable[tuple[str, tuple[Gap, ...]]]) -> Coverage:
    """Return the coverage of nodes from their names and gaps."""
    alike: dict[tuple[Gap, ...], list[str]] = {}
    for name, gaps in nodes:
        alike.setdefault(gaps, []).append(name)
    watched = Counter(dict.fromkeys(KINDS, 0))
    blind = Counter(dict.fromkeys(KINDS, 0))
    watched_nodes = 0
    blind_nodes = 0
    by_cause: dict[tuple[object, ...], tuple[list[Gap], dict[str, None]]] = {}
    for gaps, names in alike.items():
        lasting = [gap for gap in gaps if gap.until is None]
        watched_kinds = KINDS.keys() - {kind for gap in lasting for kind in gap.kinds}
        blind_kinds = {kind for gap in gaps if gap.is_blind for kind in gap.kinds}
        watched.update(dict.fromkeys(watched_kinds, len(names)))
        blind.update(dict.fromkeys(blind_kinds, len(names)))
        blind_nodes += len(names) if blind_kinds else 0
        watched_nodes += len(names) if watched_kinds else 0
        for gap in gaps:
            cause = (gap.kinds, gap.job, gap.reason, gap.is_blind)
            same, where = by_cause.setdefault(cause, ([], {}))
            same.append(gap)
            where.update(dict.fromkeys(names))
    causes = sorted(by_cause.values(), key=lambda cause: (not cause[0][0].is_blind, -len(cause[1])))
    return Coverage(
        nodes=sum(map(len, alike.values())),
        watched_nodes=watched_nodes,
        blind_nodes=blind_nodes,
        watched=dict(watched),
        blind=dict(blind),
        gaps=tuple(_shared(same, list(where)) for same, where in causes[:GAPS_MAX]),
        more_gaps=len(causes[GAPS_MAX:]),
    )


def collector_gaps(collectors: Mapping[str, CollectorStatus], *, has_gpus: bool) -> tuple[Gap, ...]:
    """Return the gaps of a node whose agent runs.

    Args:
        collectors: one that is not listed is switched off.
        has_gpus: the site's fleet lists GPUs for this node.
    """
    gaps = []
    off = []
    for kind, names in COLLECTORS.items():
        statuses = {name: collectors.get(name, CollectorStatus("off")) for name in names}
        states = {status.state for status in statuses.values()}
        if "reads" in states:
            continue
        if states == {"off"}:
            off.append(kind)
            continue
        # Every node has a kernel, but not every node has a GPU, a network card or a local disk.
        is_expected = kind == "kernel_log" or (kind == "gpus" and has_gpus)
        is_blind = bool(states & {"broken", "stuck"}) or (is_expected and "off" not in states)
        reason = "; ".join(
            f"collector {name}: {status.reason or status.state}"
            for name, status in statuses.items()
            if status.state != "off"
        )
        gaps.append(Gap(kinds=(kind,), reason=reason, is_blind=is_blind))
    if off:
        gaps.append(Gap(kinds=tuple(off), reason="switched off in [agent]", is_blind=False))
    return tuple(gaps)


def host_list(names: Sequence[str]) -> str:
    """Return names as a host list that fits a line; `..` stands for the rest."""
    listed = compress(names[:NAMES_MAX])
    is_whole = len(names) <= NAMES_MAX and len(listed) <= NAMES_CHARS_MAX
    return listed if is_whole else f"{listed[:NAMES_CHARS_MAX]} .."


def _shared(gaps: list[Gap], names: list[str]) -> SharedGap:
    ends = [gap.until for gap in gaps if gap.until is not None]
    return SharedGap(
        kinds=gaps[0].kinds,
        job=gaps[0].job,
        reason=gaps[0].reason,
        is_blind=gaps[0].is_blind,
        since=min((gap.since for gap in gaps if gap.since is not None), default=None),
        until=max(ends) if len(ends) == len(gaps) else None,
        count=len(names),
        nodes=host_list(names),
    )
