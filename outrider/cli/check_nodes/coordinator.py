"""The coordinator of a node check: it admits the nodes, assigns tests and collects results."""

import asyncio
import contextlib
import ipaddress
import resource
from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec

from outrider.base.errors import OutriderError
from outrider.base.system.addresses import is_loopback
from outrider.cli.check_nodes.messages import (
    CHECK_FORMAT,
    GRACE_SECONDS,
    LINK_ERRORS,
    RAILS_MAX,
    CheckEnd,
    CheckJoin,
    Task,
    TaskDone,
    send,
)
from outrider.cli.check_nodes.procedure import Answers, CheckStep, Procedure
from outrider.cli.check_nodes.records import CheckVerdict, Reduce, Work, WorkOutcome
from outrider.cli.check_nodes.settings import CheckSettings
from outrider.launcher.channel import AuthenticatedChannel
from outrider.launcher.job_secrets import JobSecrets

#: Takes the title of a step, how many nodes have finished it, and how many take part.
OnProgress = Callable[[str, int, int], None]


class _Member(NamedTuple):
    channel: AuthenticatedChannel
    ports: tuple[int, ...]


class CheckCoordinator:
    """Conducts one check. Its own node joins like any other."""

    def __init__(
        self, settings: CheckSettings, secrets: JobSecrets | None, on_progress: OnProgress
    ) -> None:
        self._settings = settings
        self._expected = frozenset(settings.names)
        self._secrets = secrets
        self._on_progress = on_progress
        self._members: dict[str, _Member] = {}
        self._joining_over = asyncio.Event()
        self._own_address = ""

    async def listen(self, host: str, port: int) -> asyncio.Server:
        """Begin to accept nodes. Raises OSError."""
        _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
        try:
            address = str(ipaddress.ip_address(host))
        except ValueError:  # a node's own name often resolves to a loopback address
            address = None
        backlog = max(self._settings.count, 100)
        return await asyncio.start_server(self._accept, address, port, backlog=backlog)

    async def conduct(self) -> CheckVerdict:
        """Wait for the nodes, and test those that came.

        Raises:
            OutriderError: at most half of them came, so this node may be the one that is cut off.
        """
        settings = self._settings
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._joining_over.wait(), settings.join_seconds)
        self._joining_over.set()
        present = sorted(self._members)
        absent = [name for name in settings.names if name not in self._members]
        self._require_majority(f"joined {settings.node} within {settings.join_seconds:g} s")
        steps = Procedure(present, absent, settings.criteria).steps()
        try:
            step = next(steps)
            while True:
                answers = await self._carry_out(step)
                self._require_majority(f"still answer {settings.node}")
                step = steps.send(answers)
        except StopIteration as end:
            verdict: CheckVerdict = end.value
        return msgspec.structs.replace(verdict, unnamed_absent=settings.count - len(verdict.nodes))

    async def dismiss(self, end_of: Callable[[str], CheckEnd]) -> None:
        """Send each node its result, and disconnect."""
        channels = [member.channel for member in self._members.values()]
        for node, member in self._members.items():
            send(member.channel, end_of(node))
        await asyncio.gather(*(channel.flush(GRACE_SECONDS) for channel in channels))
        for channel in channels:
            channel.close()

    def _require_majority(self, what: str) -> None:
        if 2 * len(self._members) <= self._settings.count:
            raise OutriderError(
                f"no verdict: only {len(self._members)} of {self._settings.count} nodes {what}"
            )

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        channel = AuthenticatedChannel(reader, writer, self._secrets)
        try:
            async with asyncio.timeout(self._settings.join_seconds):
                await channel.accept()
                join = msgspec.json.decode(await channel.receive(), type=CheckJoin)
        except (*LINK_ERRORS, asyncio.CancelledError):
            channel.close()
            return
        if refusal := self._refusal(join):
            send(channel, CheckEnd(2, f"{join.node} cannot join the check: {refusal}"))
            channel.close()
            return
        if not is_loopback(address := writer.get_extra_info("sockname")[0]):
            self._own_address = address
        self._members[join.node] = _Member(channel, join.ports)
        self._on_progress("waiting for nodes", len(self._members), self._settings.count)
        if len(self._members) == self._settings.count:
            self._joining_over.set()

    def _refusal(self, join: CheckJoin) -> str:
        if join.node in self._members:
            return "another node has that name; give each its own with --node"
        if self._expected and join.node not in self._expected:
            return "it is not among --nodes"
        if join.format != CHECK_FORMAT or len(join.ports) != RAILS_MAX:
            return "it runs another release"
        return "it has begun" if self._joining_over.is_set() else ""

    async def _carry_out(self, step: CheckStep) -> Answers:
        timeout_seconds = self._settings.timeout_seconds
        for node, member in self._members.items():
            work = tuple((task, self._meeting(node, task)) for task in step.work.get(node, ()))
            send(member.channel, Task(work, timeout_seconds, CHECK_FORMAT))
        answers: dict[str, Sequence[WorkOutcome]] = {}

        async def collect(node: str) -> None:
            channel = self._members[node].channel
            with contextlib.suppress(*LINK_ERRORS):
                line = await asyncio.wait_for(channel.receive(), timeout_seconds + GRACE_SECONDS)
                outcomes = msgspec.json.decode(line, type=TaskDone).outcomes
                if len(outcomes) == len(step.work[node]):
                    answers[node] = outcomes
                    self._on_progress(step.title, len(answers), len(step.work))
                    return
            send(
                channel, CheckEnd(1, f"{node} did not answer in time and was left out of the check")
            )
            del self._members[node]
            channel.close()

        self._on_progress(step.title, 0, len(step.work))
        await asyncio.gather(*map(collect, step.work))
        return {node: answers[node] for node in step.work if node in answers}

    def _meeting(self, node: str, work: Work) -> tuple[str, int] | None:
        if not isinstance(work, Reduce):
            return None
        host = self._members[work.host or node]
        address = host.channel.peer[0] if work.host else "127.0.0.1"
        if work.host and is_loopback(address):
            address = self._own_address or address
        return address, host.ports[work.port_index]
