"""Pass messages between a launcher and its job's coordinator, which runs here or on another node.

`election` decides where it runs, and `transport` keeps the connections. While it runs here, this
module also gives it the time and does its I/O, through `snapshot_folder` and `spare_needs`.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable

from outrider.launcher.awake_clock import AwakeClock
from outrider.launcher.channel import AuthenticatedChannel
from outrider.launcher.coordinator import Coordinator, Phase
from outrider.launcher.election import Election
from outrider.launcher.handshake import AuthenticationError
from outrider.launcher.job_plan import NO_NODE
from outrider.launcher.job_secrets import NONE, JobSecrets, default_sources
from outrider.launcher.launch_plan import LaunchOptions
from outrider.launcher.link_state import LinkState
from outrider.launcher.messages import (
    Claim,
    Fetch,
    Finish,
    FromLauncher,
    Join,
    LauncherMember,
    Layout,
    Ping,
    Refused,
    RestartOrder,
    ToLauncher,
    decode_from_launcher,
    encode,
)
from outrider.launcher.snapshot_folder import SnapshotFolder
from outrider.launcher.spare_needs import SpareNeeds
from outrider.launcher.transport import (
    LAST_SECONDS,
    PING_SECONDS,
    TICK_SECONDS,
    Listener,
    Upstream,
    connect,
)
from outrider.protocol.wire import UNREADABLE


class CoordinatorLink:
    """A launcher's end of the conversation with the coordinator.

    Args:
        say: shows one line to the operator.
        spawn: runs a task for as long as the launcher lives.
        on_message: called with each message of the coordinator.
        introduce: called when a coordinator needs this launcher's `Join`.
        make_ping: returns this launcher's sign of life.
        supply: answers a spare that has sent `Fetch`.

    Attributes:
        is_new: as `Join.is_new`.
    """

    def __init__(
        self,
        options: LaunchOptions,
        say: Callable[[str], None],
        spawn: Callable[[Awaitable[object]], asyncio.Task[None]],
        on_message: Callable[[ToLauncher], None],
        introduce: Callable[[], None],
        make_ping: Callable[[], Ping],
        supply: Callable[[AuthenticatedChannel], Awaitable[None]],
    ) -> None:
        self._supply = supply
        self._make_ping = make_ping
        self._on_message = on_message
        self._introduce = introduce
        self._state = LinkState(
            options=options, secrets=_job_secrets(options), log=say, spawn=spawn, node=options.node
        )
        self._listener = Listener(self._state, self._serve)
        self._upstream = Upstream(self._state, introduce, self._handle)
        self._folder = SnapshotFolder(self._state)
        self._spares = SpareNeeds(self._state)
        self._election = Election(
            self._state,
            self._listener,
            self._upstream,
            self._folder,
            introduce=introduce,
            # The other coordinator asks for what the job lacks.
            on_deposed=lambda: self._spares.requests.on_attempt(()),
            on_abandoned=lambda: self._handle(Finish(code=NO_NODE)),
        )
        self._prepared_attempt = 0  # the newest one whose fence is being raised
        self._is_reading_size = False
        self.is_new = True

    @property
    def state(self) -> LinkState:
        """What this launcher knows of itself and its job."""
        return self._state

    @property
    def _coordinator(self) -> Coordinator | None:
        return self._election.coordinator

    @property
    def clock(self) -> AwakeClock:
        """The launcher's clock, which this link reads at every tick."""
        return self._state.clock

    @property
    def coordinates(self) -> bool:
        """Whether the coordinator runs in this launcher."""
        return self._coordinator is not None

    @property
    def has_secret(self) -> bool:
        """Whether the other launchers prove that they belong to the job."""
        return self._state.secrets is not None

    async def connect(self, member: LauncherMember) -> AuthenticatedChannel:
        """Open a connection to another launcher. Raises OSError, AuthenticationError."""
        return await connect(member, self._state.secrets)

    async def open(self, node: str) -> bool:
        """Take part in the job under a name. Return False if the job has ended."""
        self._state.node = node
        if not await self._election.begin():
            return False
        self._state.spawn(self._tick())
        return True

    async def close(self) -> None:
        """Stop listening, and send what is left."""
        await self._folder.release()
        await self._listener.close()
        await self._upstream.close()
        await self._spares.requests.close()

    def send(self, message: FromLauncher) -> None:
        """Send a message to the coordinator."""
        if self._coordinator is not None:
            self._dispatch(
                self._coordinator.observe(self._state.node, message, self._state.clock.now())
            )
        else:
            self._upstream.send(message)

    def on_order(self, order: RestartOrder) -> None:
        """Pass the site's restart order on to the coordinator."""
        # After that time the launchers stop a failed attempt themselves, and let its ranks save.
        if self._state.clock.has_resumed_within(self._state.options.plan.order_seconds):
            order = order.with_time_to_save()
        if self._state.order is None or order.fence > self._state.order.fence:
            self._state.order = order
        self.send(order)

    def on_release(self) -> None:
        """Join as a spare, if this node was left out and is in service again."""
        if self._state.node in self._state.layout.without:
            self.is_new = True
            self._introduce()

    def _handle(self, message: ToLauncher) -> None:
        if isinstance(message, Layout):
            node = self._state.node
            if message.running and node in message.spares and not self._spares.last_slots:
                self._state.log(f"{node} waits as a spare of job {self._state.options.plan.job}")
            self._state.layout = message
            if message.running:
                self._spares.last_slots = message.slots
            self.is_new &= not message.attempt
        elif isinstance(message, Finish):
            self._spares.requests.on_job_end()
        self._on_message(message)

    async def _serve(self, channel: AuthenticatedChannel) -> None:
        """Receive the messages of one launcher, while the coordinator is here."""
        node = ""
        try:
            await self._listener.accept(channel)
            while line := await channel.receive():
                message = decode_from_launcher(line)
                if isinstance(message, Fetch):
                    if self.has_secret and not node:
                        await self._supply(channel)
                    break
                if isinstance(message, RestartOrder) and not node:
                    self.on_order(message)  # from a launcher that took over
                if isinstance(message, Claim):
                    self._state.spawn(self._election.settle_claim(message))
                if self._coordinator is None:
                    break
                if isinstance(message, Join) and not node:
                    node = message.node
                    if not self._admit(message, channel):
                        node = ""
                        break
                elif node:
                    self._dispatch(
                        self._coordinator.observe(node, message, self._state.clock.now())
                    )
                else:
                    channel.send(b"\n")  # the answer to `send_once`
                    break
        except (OSError, ValueError, AuthenticationError, *UNREADABLE):
            pass  # a stranger, or a connection that broke: handled below
        finally:
            if node and self._listener.followers.get(node) is channel:
                del self._listener.followers[node]
                if self._coordinator is not None:
                    self._dispatch(self._coordinator.disconnected(node, self._state.clock.now()))
            await channel.flush(LAST_SECONDS)
            channel.close()

    def _admit(self, join: Join, channel: AuthenticatedChannel) -> bool:
        """Add a launcher, or answer why it cannot take part."""
        assert self._coordinator is not None
        out = self._coordinator.observe(join.node, join, self._state.clock.now())
        refusals = [message for _, message in out if isinstance(message, Refused)]
        if refusals:
            channel.send(encode(refusals[0]))
            return False
        self._listener.followers[join.node] = channel
        self._dispatch(out)
        return True

    def _dispatch(self, messages: list[tuple[str, ToLauncher]]) -> None:
        """Send the coordinator's messages."""
        coordinator = self._coordinator
        if coordinator is None:
            return
        for line in coordinator.log:
            self._state.log(line)
        coordinator.log.clear()
        lines: dict[int, bytes] = {}  # by identity: many launchers may get one large message
        for node, message in messages:
            if node == self._state.node:
                self._handle(message)
            elif (channel := self._listener.followers.get(node)) is not None:
                if id(message) not in lines:
                    lines[id(message)] = encode(message)
                channel.send(lines[id(message)])
        if coordinator.needs_fixed_size and not self._is_reading_size:
            self._is_reading_size = True
            self._state.spawn(self._read_fixed_size(coordinator))
        attempt = coordinator.layout.attempt
        if coordinator.phase is Phase.PREPARING and attempt != self._prepared_attempt:
            self._prepared_attempt = attempt
            self._state.spawn(self._prepare(coordinator, attempt))
            self._spares.on_attempt(coordinator)

    async def _read_fixed_size(self, coordinator: Coordinator) -> None:
        """Let the coordinator know whether the job's saved state fits another number of ranks."""
        size = await self._folder.fixed_size(sum(coordinator.layout.ranks))
        self._is_reading_size = False
        if coordinator is self._coordinator:
            self._dispatch(coordinator.set_fixed_size(size, self._state.clock.now()))

    async def _prepare(self, coordinator: Coordinator, attempt: int) -> None:
        """Raise the fence, so that nothing of the attempt before writes a snapshot any more."""
        fence = max(coordinator.layout.fence, coordinator.layout.order_fence)
        if conflict := await self._folder.claim(coordinator.layout.launch):
            self._dispatch(coordinator.refuse_start(conflict, self._state.clock.now()))
            return
        fence = await self._folder.raise_fence(fence)
        if coordinator.phase is Phase.PREPARING and coordinator.layout.attempt == attempt:
            self._dispatch(coordinator.begin(fence, self._state.clock.now()))

    async def _tick(self) -> None:
        """Move the coordinator's time on, and send signs of life."""
        for count in itertools.count():
            await asyncio.sleep(TICK_SECONDS)
            now = self._state.clock.now()
            if self._coordinator is not None:
                self._dispatch(self._coordinator.advance(now))
            else:
                self._election.leave_faulty_coordinator(now)
            if count % round(PING_SECONDS / TICK_SECONDS) == 0:
                self.send(self._make_ping())
                if self._coordinator is not None:
                    self._spares.on_tick(self._coordinator, now)
                for channel in self._listener.followers.values():
                    channel.send(b"\n")


def _job_secrets(options: LaunchOptions) -> JobSecrets | None:
    """Return this launcher's secrets, none of which is read yet; None: the job is to have none."""
    job = options.plan.job
    if options.secret_file == NONE:
        return None
    if options.given_secrets:
        return JobSecrets(job, {options.secret_file: lambda: options.given_secrets})
    return JobSecrets(job, default_sources(job, options.snapshots, options.agent))
