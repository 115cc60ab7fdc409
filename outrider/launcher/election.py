"""Decide which launcher runs the job's coordinator.

At first it is the one that listens at the job's endpoint. When it is gone, the next of the deputies
takes over, in the order of the last layout, and announces that in the `SuccessorFile`. While that
cannot be written, as on a full disk, it calls the endpoint instead. Of two coordinators that meet,
the weaker one follows the other.
"""

import asyncio
import itertools
import time
from collections.abc import Callable
from typing import Final

from outrider.launcher.coordinator import Coordinator, Phase
from outrider.launcher.handshake import (
    AuthenticationError,
    NoCommonSecretError,
)
from outrider.launcher.link_state import LinkState
from outrider.launcher.messages import (
    Claim,
    LauncherMember,
    Layout,
    Ping,
)
from outrider.launcher.snapshot_folder import SnapshotFolder
from outrider.launcher.successor_file import SuccessorFile
from outrider.launcher.transport import (
    PING_SECONDS,
    RETRY_SECONDS,
    SILENT_SECONDS,
    TICK_SECONDS,
    Address,
    FailedHandshakes,
    LauncherError,
    Listener,
    Upstream,
    exchange,
    send_once,
)

#: A coordinator whose node the site has found faulty is gone after this much silence, seconds.
FAULTY_SECONDS: Final = 2.0
#: How long a launcher that lives is waited for to take over the coordination, seconds.
TAKEOVER_SECONDS: Final = 10.0
#: A requested spare that cannot take over ends after this time without a coordinator, seconds.
ABANDONED_SECONDS: Final = 60.0
#: Time between two claims of a launcher that took over, seconds.
CLAIM_SECONDS: Final = 0.4


class Election:
    """Finds, follows or becomes the coordinator.

    Args:
        introduce: called when this launcher has begun to coordinate, and has to join itself.
        on_deposed: called when it leaves its coordinator, or stops being it, for another.
        on_abandoned: called when it is a requested spare whose job is gone.

    Attributes:
        coordinator: None unless it runs in this launcher.
    """

    def __init__(
        self,
        state: LinkState,
        listener: Listener,
        upstream: Upstream,
        folder: SnapshotFolder,
        *,
        introduce: Callable[[], None],
        on_deposed: Callable[[], None],
        on_abandoned: Callable[[], None],
    ) -> None:
        self._state = state
        self._listener = listener
        self._upstream = upstream
        self._folder = folder
        self._introduce = introduce
        self._on_deposed = on_deposed
        self._on_abandoned = on_abandoned
        self._follow_task: asyncio.Task[None] | None = None
        self.coordinator: Coordinator | None = None

    async def begin(self) -> bool:
        """Follow the job's coordinator, or be the first one. Return False if the job has ended."""
        state = self._state
        options = state.options
        if options.endpoint is None and not options.join:  # alone, so it does not listen
            self._coordinate()
            return True
        state.port = await self._listener.open()
        target = await self._coordinator_among(options.join)
        if state.secrets is None:
            state.log("warning: this job has no secret: whoever reaches its ports can restart it")
        if options.snapshots and options.endpoint is not None:
            file = SuccessorFile(options.snapshots, options.plan.job, options.endpoint)
            target = target or await self._find_successor(file)
            state.spawn(self._watch_successor(file))
        if target is None and options.join:
            return False
        if target is None:
            await self._listener.open_endpoint()
        if self._listener.has_endpoint:
            self._coordinate()
        elif target := target or options.endpoint:
            self._follow_task = state.spawn(self._follow_coordinator(target))
        return True

    def leave_faulty_coordinator(self, now: float) -> None:
        """Close the connection early if the site has confirmed a fault of a silent coordinator."""
        channel = self._upstream.channel
        is_faulty = self._state.is_faulty(self._state.layout.coordinator)
        if channel is not None and is_faulty and now - self._upstream.heard_t > FAULTY_SECONDS:
            channel.abort()

    def _coordinate(self) -> None:
        state = self._state
        self.coordinator = Coordinator(state.options.plan, state.node, state.clock.now())
        self._introduce()

    async def _coordinator_among(self, launchers: tuple[Address, ...]) -> Address | None:
        """Return the launcher that coordinates; one that is taking over is waited for."""
        began = time.monotonic()
        seconds = 2 * TAKEOVER_SECONDS
        failures = FailedHandshakes(self._state.secrets, self._state.log)
        for launcher in itertools.cycle(launchers):
            try:
                if await exchange(launcher, Ping(), self._state.secrets):
                    return launcher
            except NoCommonSecretError as error:  # the job runs, and a source may be slow
                failures.add(launcher, error, time.monotonic())
                seconds = self._state.options.plan.node_seconds
            except AuthenticationError:
                pass  # another program, or the launcher of another job
            if time.monotonic() > began + seconds:
                break
            await asyncio.sleep(RETRY_SECONDS)
        return None

    async def _find_successor(self, file: SuccessorFile) -> Address | None:
        """Return where another launcher coordinates the job; None: nowhere, as far as is known."""
        target = await file.find(self._state.address)
        return target if target and await send_once(target, Ping(), self._state.secrets) else None

    async def _watch_successor(self, file: SuccessorFile) -> None:
        """Announce a takeover; while this launcher is apart from the job, look for one."""
        own = self._state.address
        announced = False
        while not self._state.is_over:
            await asyncio.sleep(PING_SECONDS)
            coordinator = self.coordinator
            cut_off = coordinator is not None and not coordinator.has_majority(
                self._state.clock.now()
            )
            if cut_off or not self._state.layout.attempt:
                announced = False
                if (target := await self._find_successor(file)) is not None:
                    self._follow_instead(target)
            elif coordinator is not None and not self._listener.has_endpoint and not announced:
                announced = await file.announce(own)
                if (
                    not announced
                    and coordinator.phase is Phase.WAITING
                    and self._state.options.endpoint
                ):
                    claim = coordinator.claim(*own, self._state.clock.now())
                    self._state.spawn(
                        send_once(self._state.options.endpoint, claim, self._state.secrets)
                    )

    def _follow_instead(self, target: Address) -> None:
        """Leave the present coordinator, or stop being it, for the one that the job has."""
        if self._upstream.channel is not None and self._upstream.channel.peer == target:
            return
        self._state.log(f"the job is coordinated at {target[0]}:{target[1]}")
        self.coordinator = None
        self._on_deposed()
        self._state.layout = Layout()
        self._listener.dismiss_followers()
        if self._follow_task is not None:
            self._follow_task.cancel()
        self._follow_task = self._state.spawn(self._follow_coordinator(target))

    async def _follow_coordinator(self, target: Address) -> None:
        """Keep a connection to the coordinator; become it if this launcher is the next."""
        seconds = self._state.options.plan.node_seconds
        met = await self._upstream.follow(target, seconds)
        while not self._state.is_over:
            if self._is_abandoned():
                self._state.log("the job that asked for this spare has ended, or cannot be reached")
                self._on_abandoned()
                return
            if not met and not self._state.layout.members:
                raise LauncherError(
                    f"no coordinator at {target[0]}:{target[1]}: is the first node's launcher "
                    "running, and does a firewall allow this port?"
                )
            if met:
                self._state.log(f"lost the coordinator at {target[0]}:{target[1]}")
            if not self._state.is_faulty(self._state.layout.coordinator):
                # Once more, in case only the connection broke.
                met = await self._upstream.follow(
                    target, 0.0 if self._state.layout.members else TAKEOVER_SECONDS
                )
                if met:
                    continue
            for member in self._state.layout.members:
                if member.node == self._state.layout.coordinator or self._state.is_faulty(
                    member.node
                ):
                    continue
                if member.node == self._state.node:
                    self._take_over()
                    return
                target = (member.address, member.port)
                if met := await self._upstream.follow(target, TAKEOVER_SECONDS):
                    break
            else:
                await asyncio.sleep(PING_SECONDS)  # this node is left out, and no other answers

    def _is_abandoned(self) -> bool:
        """Return whether this is a requested spare without ranks that no coordinator answers.

        Its own allocation outlasts the job's, and would keep its node from other jobs or a repair.
        """
        is_idle = (
            self._state.node in self._state.layout.without
            or self._state.node not in self._state.layout.slots
        )
        is_late = self._state.clock.now() > self._upstream.answered_t + ABANDONED_SECONDS
        return bool(self._state.options.join) and is_idle and is_late

    def _take_over(self) -> None:
        self._state.log("this launcher coordinates the job now")
        now = self._state.clock.now()
        plan = self._state.options.plan
        if self._state.order is not None and self._state.is_faulty(self._state.layout.coordinator):
            # Only a few launchers get an order; the others would wait for `SILENT_SECONDS`.
            for member in self._state.layout.members:
                if member.node != self._state.node:
                    self._state.spawn(
                        send_once(
                            (member.address, member.port), self._state.order, self._state.secrets
                        )
                    )
        silent = now - self._upstream.heard_t > SILENT_SECONDS - PING_SECONDS
        layout = self._state.layout
        self._state.spawn(self._folder.claim(layout.launch, takes_over=True))
        self.coordinator = Coordinator.take_over(
            plan, self._state.node, layout, now, after_silence=silent
        )
        for member in layout.members:
            if member.node == layout.coordinator:
                self._state.spawn(self._send_claims(self.coordinator, member))
        self._introduce()

    async def _send_claims(self, coordinator: Coordinator, former: LauncherMember) -> None:
        """Notify the former coordinator of this one, in case it was only stalled or cut off.

        That must reach it before it takes the closed connections for lost nodes.
        """
        deadline = self._state.clock.now() + self._state.options.plan.node_seconds
        while (
            self.coordinator is coordinator
            and former.node not in self._listener.followers
            and former.node not in self._state.layout.without
            and (now := self._state.clock.now()) < deadline
        ):
            claim = coordinator.claim(*self._state.address, now)
            self._state.spawn(send_once((former.address, former.port), claim, self._state.secrets))
            await asyncio.sleep(CLAIM_SECONDS)

    async def settle_claim(self, claim: Claim) -> None:
        """Follow a stronger coordinator, or answer a weaker one."""
        await asyncio.sleep(TICK_SECONDS)  # after a stall, old signs of life are read first
        coordinator = self.coordinator
        if coordinator is None:
            self._upstream.send(claim)
            return
        own = coordinator.claim(*self._state.address, self._state.clock.now())
        rival = (claim.address, claim.port)
        if claim.launch != own.launch or rival == (own.address, own.port):
            return
        if own.strength > claim.strength:
            await send_once(rival, own, self._state.secrets)
        elif (
            await send_once(rival, Ping(), self._state.secrets) and self.coordinator is coordinator
        ):
            self._follow_instead(rival)
