"""Open and keep the connections between the launchers of a job.

Every connection is an `AuthenticatedChannel`, so both sides have proved a secret of the job before
a message counts.
"""

import asyncio
import contextlib
import math
import resource
import time
from collections.abc import Awaitable, Callable
from typing import Final

from outrider.launcher.channel import AuthenticatedChannel
from outrider.launcher.handshake import (
    AuthenticationError,
    NoCommonSecretError,
    OtherJobError,
    OtherProtocolError,
)
from outrider.launcher.job_secrets import SECRET_VARIABLE, JobSecrets
from outrider.launcher.launch_plan import is_own_address, is_own_name
from outrider.launcher.link_state import LinkState
from outrider.launcher.messages import (
    FromLauncher,
    LauncherMember,
    ToLauncher,
    decode_to_launcher,
    encode,
)
from outrider.protocol.wire import UNREADABLE

#: Longest line on a connection: a layout of 10,000 nodes.
LINE_BYTES_MAX: Final = 8 << 20
#: Connections that wait to be accepted: all launchers of a job connect within a second.
BACKLOG: Final = 8192
#: Files that a coordinating launcher has open besides one for each other launcher.
OWN_FILES: Final = 64
#: Connections that may be in their handshake besides one for each launcher, and for how long.
UNPROVEN_EXTRA: Final = 256
UNPROVEN_SECONDS: Final = 10.0
#: How often the coordinator looks at the time, and how often signs of life are sent, seconds.
TICK_SECONDS: Final = 0.1
PING_SECONDS: Final = 1.0
#: A coordinator that sends nothing for this long is gone, seconds.
SILENT_SECONDS: Final = 5.0
CONNECT_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 0.2
#: A launcher that finds no coordinator, or none with its secret, logs that after this time,
#: seconds.
TIMEOUT_SECONDS: Final = 15.0
#: Time for the last messages to leave, seconds.
LAST_SECONDS: Final = 1.0
#: How long the file system and a launcher may take to answer, seconds.
ANSWER_SECONDS: Final = 1.0

Address = tuple[str, int]


async def send_once(launcher: Address, message: FromLauncher, secrets: JobSecrets | None) -> bool:
    """Send one message to a launcher without joining it; return whether it coordinates."""
    with contextlib.suppress(AuthenticationError):
        return await exchange(launcher, message, secrets)
    return False


async def exchange(launcher: Address, message: FromLauncher, secrets: JobSecrets | None) -> bool:
    """Do what `send_once` does, but raise AuthenticationError."""
    with contextlib.suppress(OSError, TimeoutError, ValueError):
        async with asyncio.timeout(ANSWER_SECONDS):
            channel = AuthenticatedChannel(*await asyncio.open_connection(*launcher), secrets)
            with contextlib.closing(channel):
                await channel.authenticate()
                channel.send(encode(message))
                return await channel.receive() == b"\n"
    return False


class LauncherError(Exception):
    """This launcher cannot take part in the job."""


class FailedHandshakes:
    """Explains why a launcher that has yet to join cannot, and decides when it gives up."""

    def __init__(self, secrets: JobSecrets | None, say: Callable[[str], None]) -> None:
        self._secrets = secrets
        self._log = say
        self._warn_at: float | None = None
        #: Since when neither side has waited for a source of secrets.
        self._settled_t: float | None = None

    def add(self, target: Address, error: AuthenticationError, now: float) -> None:
        """Note a failure. Raises LauncherError when waiting will not help."""
        assert self._secrets is not None
        if isinstance(error, OtherJobError):
            raise LauncherError(str(error))
        peer = f"the launcher at {target[0]}:{target[1]}"
        if isinstance(error, NoCommonSecretError):
            is_pending = error.is_pending or self._secrets.is_pending
            text = (
                f"{peer} has no secret in common with this one ({self._secrets.describe()}): let "
                "the nodes share OUTRIDER_SNAPSHOTS, or give each the same --secret-file"
            )
        else:
            is_pending = False
            text = (
                f"{peer} proves no secret: run the same release on all nodes, or set "
                f"{SECRET_VARIABLE}=none for all, which leaves the job unprotected"
            )
        if self._warn_at is None:
            self._warn_at = now + TIMEOUT_SECONDS
        if is_pending:
            self._settled_t = None
            if now >= self._warn_at:
                self._warn_at = now + 4 * TIMEOUT_SECONDS
                self._log(f"waiting: {text}")
        elif self._settled_t is None:
            self._settled_t = now
        elif now - self._settled_t >= TIMEOUT_SECONDS:
            raise LauncherError(text)


async def connect(member: LauncherMember, secrets: JobSecrets | None) -> AuthenticatedChannel:
    """Open a connection to another launcher. Raises OSError, AuthenticationError."""
    async with asyncio.timeout(SILENT_SECONDS):
        ends = await asyncio.open_connection(member.address, member.port, limit=LINE_BYTES_MAX)
        channel = AuthenticatedChannel(*ends, secrets)
        try:
            await channel.authenticate()
        except BaseException:
            channel.close()
            raise
    return channel


class Listener:
    """Accepts the connections of other launchers.

    Args:
        serve: runs for each connection, and calls `accept` first.

    Attributes:
        followers: the connection of each launcher that has joined the coordinator here, by node.
    """

    def __init__(
        self, state: LinkState, serve: Callable[[AuthenticatedChannel], Awaitable[None]]
    ) -> None:
        self._state = state
        self._serve = serve
        self.followers: dict[str, AuthenticatedChannel] = {}
        self._own_server: asyncio.Server | None = None
        self._endpoint_server: asyncio.Server | None = None
        #: Connections in their handshake, the oldest first.
        self._unproven: dict[AuthenticatedChannel, None] = {}
        self._files_max = 0
        self._has_logged_refusal = False

    @property
    def has_endpoint(self) -> bool:
        """Whether this launcher listens at the job's endpoint."""
        return self._endpoint_server is not None

    async def open(self) -> int:
        """Listen at a free port, and return it. Raises LauncherError."""
        state = self._state
        self._files_max = _allow_connections(state.options.plan.nodes_max)
        if state.secrets is not None:
            await state.secrets.load(ANSWER_SECONDS)
        everywhere = "::" if ":" in state.options.address else "0.0.0.0"  # noqa: S104
        self._own_server = await self._listen(everywhere, 0)
        return int(self._own_server.sockets[0].getsockname()[1])

    async def open_endpoint(self) -> None:
        """Listen at the job's endpoint too, if that is on this host and free."""
        options = self._state.options
        assert options.endpoint is not None
        host, port = options.endpoint
        if not is_own_address(host):
            if not is_own_name(host):
                return
            host = options.address
        with contextlib.suppress(OSError):  # taken: by the first launcher on this host
            self._endpoint_server = await self._listen(host, port)

    def dismiss_followers(self) -> None:
        """Close their connections, and give up the job's endpoint."""
        for channel in self.followers.values():
            channel.close()
        if self._endpoint_server is not None:
            self._endpoint_server.close()
            self._endpoint_server = None

    async def close(self) -> None:
        """Stop listening, and send what is left."""
        for server in (self._own_server, self._endpoint_server):
            if server is not None:
                server.close()
        for channel in list(self.followers.values()):
            await channel.flush(LAST_SECONDS)
            channel.close()

    async def accept(self, channel: AuthenticatedChannel) -> None:
        """Wait for a peer's proof. Strangers must not use up the files that a restart needs."""
        free_files = self._files_max - OWN_FILES - len(self.followers)
        room = min(self._state.options.plan.nodes_max + UNPROVEN_EXTRA, free_files)
        if self._unproven and len(self._unproven) >= room:
            oldest = next(iter(self._unproven))
            del self._unproven[oldest]
            oldest.abort()
        self._unproven[channel] = None
        try:
            async with asyncio.timeout(UNPROVEN_SECONDS):
                await channel.accept()
        except OtherProtocolError:
            if not self._has_logged_refusal:
                self._has_logged_refusal = True
                self._state.log(
                    f"refused a connection from {channel.peer[0]} without the job's secret: a "
                    "launcher that has none, or another program"
                )
            raise
        finally:
            self._unproven.pop(channel, None)

    async def _listen(self, host: str, port: int) -> asyncio.Server:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await self._serve(AuthenticatedChannel(reader, writer, self._state.secrets))

        return await asyncio.start_server(serve, host, port, limit=LINE_BYTES_MAX, backlog=BACKLOG)


class Upstream:
    """The connection to a coordinator on another node.

    Args:
        introduce: called when a coordinator needs this launcher's `Join`.
        on_message: called with each message of the coordinator.

    Attributes:
        channel: None while there is no connection.
        heard_t: when the coordinator's last line arrived, or a connection was last tried.
        answered_t: when its last line arrived; infinite before the first.
    """

    def __init__(
        self,
        state: LinkState,
        introduce: Callable[[], None],
        on_message: Callable[[ToLauncher], None],
    ) -> None:
        self._state = state
        self._introduce = introduce
        self._on_message = on_message
        self.channel: AuthenticatedChannel | None = None
        self.heard_t = 0.0
        self.answered_t = math.inf

    def send(self, message: FromLauncher) -> None:
        """Send a message, if there is a connection."""
        if self.channel is not None:
            self.channel.send(encode(message))

    async def close(self) -> None:
        """Send what is left."""
        if (channel := self.channel) is not None:
            await channel.flush(LAST_SECONDS)
            channel.close()

    async def follow(self, target: Address, seconds: float) -> bool:
        """Follow the coordinator at an address until the connection ends.

        Args:
            seconds: how long a launcher that does not coordinate yet, or that cannot be reached
                before the first layout, is tried again.

        Returns:
            Whether a coordinator answered.

        Raises:
            LauncherError: this launcher has yet to join, and cannot prove that it belongs there.
        """
        deadline = time.monotonic() + seconds
        warn_at = time.monotonic() + TIMEOUT_SECONDS
        failures = FailedHandshakes(self._state.secrets, self._state.log)
        while not self._state.is_over:
            try:
                connection = asyncio.open_connection(*target, limit=LINE_BYTES_MAX)
                reader, writer = await self._state.clock.wait_for(connection, CONNECT_SECONDS)
            except (OSError, TimeoutError) as error:
                if self._state.layout.members:
                    return False
                if time.monotonic() >= warn_at:
                    warn_at += 4 * TIMEOUT_SECONDS
                    why = error.strerror or "no answer"
                    self._state.log(f"waiting for the first node at {target[0]}:{target[1]}: {why}")
            else:
                try:
                    if await self._receive(
                        AuthenticatedChannel(reader, writer, self._state.secrets)
                    ):
                        return True
                except AuthenticationError as error:
                    if not self._state.layout.members:
                        failures.add(target, error, time.monotonic())
                        await asyncio.sleep(PING_SECONDS)  # thousands may be trying
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(RETRY_SECONDS)
        return True

    async def _receive(self, channel: AuthenticatedChannel) -> bool:
        """Join, and handle the coordinator's messages until the connection ends.

        Raises:
            AuthenticationError: the peer has proved no secret of the job.
        """
        answered = False
        self.channel = channel
        self.heard_t = self._state.clock.now()
        try:
            await self._state.clock.wait_for(channel.authenticate(), SILENT_SECONDS)
            self.heard_t = self._state.clock.now()
            self._introduce()
            with contextlib.suppress(AuthenticationError):  # a changed line ends the connection
                while line := await self._next_line(channel):
                    answered = True
                    self.heard_t = self.answered_t = self._state.clock.now()
                    if line.strip():
                        self._on_message(decode_to_launcher(line))
        except (OSError, TimeoutError, ValueError, *UNREADABLE):
            pass
        finally:
            if self.channel is channel:
                self.channel = None
            channel.close()
        return answered

    async def _next_line(self, channel: AuthenticatedChannel) -> bytes:
        """Return the coordinator's next line. Raises TimeoutError if it is silent for too long."""
        while (seconds := self.heard_t + SILENT_SECONDS - self._state.clock.now()) > 0:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    return await channel.receive()
        raise TimeoutError


def _allow_connections(nodes: int) -> int:
    """Raise the limit of open files, often 1,024: any launcher may come to coordinate all others.

    Returns:
        The new limit.

    Raises:
        LauncherError: the hard limit is too low.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < nodes + OWN_FILES:
        raise LauncherError(
            f"{nodes} nodes need {nodes + OWN_FILES} open files, and the hard limit is {hard}:"
            " raise it (`ulimit -Hn`; LimitNOFILE of the scheduler's service)"
        )
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return hard
