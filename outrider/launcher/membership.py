"""Track which launchers take part in a job, and which of them respond. No clock and no I/O."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from outrider.launcher.deputies import DEPUTIES, choose_deputies, layout_parts
from outrider.launcher.messages import Join, LauncherMember, Layout

#: A launcher whose connection broke may open it again within this time, seconds.
RECONNECT_SECONDS: Final = 1.0
#: A launcher that sends nothing for this long is silent: a failure elsewhere is then blamed on its
#: node. Silence alone ends nothing before `SILENCE_LIMIT_SECONDS`.
SILENT_SECONDS: Final = 5.0
SILENCE_LIMIT_SECONDS: Final = 60.0
#: After a takeover: time for the other launchers to connect, seconds.
TAKEOVER_SECONDS: Final = 5.0


@dataclass(slots=True)
class JoinedLauncher:
    """One launcher.

    Attributes:
        join: its newest introduction.
        join_order: its position among the launchers, by the time of joining.
        heard_t: when its last message arrived.
        lost_t: when its connection broke; None: it is connected.
        running_attempt: the attempt whose ranks it has; 0: none.
        finished_ranks: its ranks that ended with status 0.
        is_leaving: it was asked to end.
        is_out_of_service: the site has taken its node out of service.
        cannot_start: ranks have failed to start on its node, which the site has found broken.
        released_fence: an order with a lower fence no longer keeps the job off its node.
        may_live: it has not connected since a takeover that only silence led to.
        layout_part: the part of the layout that it has; None: it has the whole one, or none.
    """

    join: Join
    join_order: int
    heard_t: float
    lost_t: float | None = None
    running_attempt: int = 0
    finished_ranks: set[int] = field(default_factory=set)
    is_leaving: bool = False
    is_out_of_service: bool = False
    cannot_start: bool = False
    released_fence: int = 0
    may_live: bool = False
    layout_part: Layout | None = None

    def is_silent(self, now: float) -> bool:
        """Return whether it has sent no message for some time."""
        return self.lost_t is not None or now - self.heard_t > SILENT_SECONDS

    def is_gone(self, now: float) -> bool:
        """Return whether its connection is closed, and has not been opened again in time."""
        is_closed = self.lost_t is not None and now - self.lost_t >= RECONNECT_SECONDS
        return is_closed and not self.may_live


class Membership:
    """The launchers of a job, as its coordinator sees them.

    Attributes:
        nodes: every launcher that has joined, by the name of its node.
        took_over: they were first known from the layout of another coordinator.
    """

    def __init__(self, job: str) -> None:
        self._job = job
        self.nodes: dict[str, JoinedLauncher] = {}
        self.took_over = False

    def take_over(self, layout: Layout, now: float, *, after_silence: bool) -> None:
        """Expect the launchers in the former coordinator's last layout to connect."""
        self.took_over = True
        counts = dict(zip(layout.slots, layout.ranks, strict=True))

        def expect(member: LauncherMember, lost_t: float) -> JoinedLauncher:
            join = Join(
                job=self._job,
                node=member.node,
                address=member.address,
                port=member.port,
                ranks=counts.get(member.node, 0),
                master_port=0,
            )
            self.nodes[member.node] = JoinedLauncher(join, len(self.nodes), now, lost_t=lost_t)
            return self.nodes[member.node]

        for member in layout.members:
            is_former = member.node == layout.coordinator
            node = expect(member, now if is_former else now + TAKEOVER_SECONDS - RECONNECT_SECONDS)
            node.may_live = after_silence
            if layout.running and member.node in counts:
                node.running_attempt = layout.attempt
        for name in set(layout.slots) - set(self.nodes):  # gone before the last layout
            expect(LauncherMember(name, "", 0), now)

    def admit(self, join: Join, now: float) -> str:
        """Add a launcher, or return why it cannot take part."""
        if join.job != self._job:
            return f"this is job {self._job!r}, not {join.job!r}"
        node = JoinedLauncher(join, len(self.nodes), now, running_attempt=join.attempt)
        if (known := self.nodes.get(join.node)) is not None:
            is_same = (known.join.address, known.join.port) == (join.address, join.port)
            if not is_same and not known.is_silent(now):
                return f"a launcher of node {join.node!r} takes part already: name it with --node"
            node.join_order = known.join_order
            if known.join.port == join.port:
                node.finished_ranks = known.finished_ranks
                node.is_out_of_service = known.is_out_of_service and not join.is_new
        self.nodes[join.node] = node
        return ""

    def responsive(self, now: float) -> set[str]:
        """Return the nodes whose launchers are not silent."""
        return {name for name, node in self.nodes.items() if not node.is_silent(now)}

    def first_loss(self, layout: Layout, now: float) -> str:
        """Return how a node of the running attempt was lost; empty: none is."""
        for name in layout.slots:
            node = self.nodes[name]
            if len(node.finished_ranks) >= node.join.ranks > 0:
                continue
            if node.is_gone(now):
                return f"the launcher of {name} is gone"
            if now - node.heard_t > SILENCE_LIMIT_SECONDS:
                return f"{name} was not heard for {SILENCE_LIMIT_SECONDS:g} s"
        return ""

    def has_lost_allocation(self, now: float) -> bool:
        """Return whether only requested spares are left, which a cancel of the job does not end."""
        own = [node for node in self.nodes.values() if not node.join.is_requested]
        return len(own) < len(self.nodes) and all(node.is_gone(now) for node in own)

    def awaits_launchers(self, layout: Layout, now: float) -> bool:
        """Return whether launchers still have time to connect after a takeover."""
        return self.took_over and any(
            node.lost_t is not None and node.lost_t > now and name not in layout.without
            for name, node in self.nodes.items()
        )

    def may_decide(self, layout: Layout, nodes_min: int, now: float) -> bool:
        """Return whether no other coordinator can start the job at the same time.

        Another one could, beyond a partition, if enough launchers are out of reach. Then
        the larger side starts the job; of two halves, the one with the first coordinator.
        """
        if self.awaits_launchers(layout, now):
            return False  # or spares would take the slots of healthy nodes
        hidden = reached = 0
        for name, node in self.nodes.items():
            if name in layout.without or node.is_leaving:
                continue
            last_t = node.heard_t if node.lost_t is None else node.lost_t
            if not node.is_silent(now):
                reached += 1
            elif now - last_t < SILENCE_LIMIT_SECONDS:
                hidden += 1
        if hidden < nodes_min or reached > hidden:
            return True
        return reached == hidden and not self.took_over

    def usable(self, layout: Layout, now: float) -> list[str]:
        """Return the nodes that can run ranks now, in the order in which they joined."""
        found = [
            (node.join_order, name)
            for name, node in self.nodes.items()
            if not (
                node.is_silent(now)
                or node.is_leaving
                or node.running_attempt
                or node.is_out_of_service
            )
            and name not in layout.without
            and node.join.preflight != "failed"
            and not (node.cannot_start and node.join.is_broken)
        ]
        return [name for _, name in sorted(found)]

    def spares(self, layout: Layout, now: float) -> tuple[str, ...]:
        """Return the usable nodes that have no slot and are not broken."""
        slots = set(layout.slots)
        idle = (name for name in self.usable(layout, now) if name not in slots)
        return tuple(name for name in idle if not self.nodes[name].join.is_broken)

    def in_takeover_order(self, layout: Layout) -> tuple[LauncherMember, ...]:
        """Return the launchers that take part, first the deputies in the order of takeovers."""
        node_ranks = {name: index for index, name in enumerate(layout.slots)}
        without = set(layout.without)
        nodes = self.nodes
        names = [
            name for name, node in nodes.items() if node.lost_t is None and name not in without
        ]
        names.sort(key=lambda name: node_ranks.get(name, len(node_ranks) + nodes[name].join_order))
        ordered = dict.fromkeys([*choose_deputies(names, len(node_ranks)), *names])
        joins = (nodes[name].join for name in ordered)
        return tuple(LauncherMember(join.node, join.address, join.port) for join in joins)

    def layouts_to_send(self, layout: Layout) -> Iterator[tuple[str, Layout]]:
        """Yield the whole layout for the deputies, and for the others their part if it is new."""
        connected = [name for name, node in self.nodes.items() if node.lost_t is None]
        whole = {*(member.node for member in layout.members[:DEPUTIES]), layout.coordinator}
        for name, part in zip(connected, layout_parts(layout, connected), strict=True):
            node = self.nodes[name]
            if name in whole or len(connected) <= DEPUTIES:
                node.layout_part = None
                yield name, layout
            elif part != node.layout_part:
                node.layout_part = part
                yield name, part
