"""The launcher of one node: starts and stops ranks for the coordinator, and reports exits.

Ranks are children of the `supervisor`, so a launcher that hangs does not hold them up.
"""

import asyncio
import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final, assert_never

import msgspec
from msgspec.structs import replace

from outrider.base.system.site_commands import scontrol
from outrider.launcher import parent_job
from outrider.launcher.agent_link import AgentLink, exit_line
from outrider.launcher.awake_clock import AwakeClock
from outrider.launcher.checkpoint_guard import combined, resumes, work_since
from outrider.launcher.checkpoint_use import CheckpointEvidence
from outrider.launcher.code_changes import CodeWatch
from outrider.launcher.coordinator import WRITING_SECONDS_MAX
from outrider.launcher.coordinator_link import CoordinatorLink
from outrider.launcher.deputies import DEPUTIES
from outrider.launcher.hang_sources import HangSources
from outrider.launcher.imports.record import ImportRecord
from outrider.launcher.launch_plan import LaunchOptions
from outrider.launcher.membership import SILENCE_LIMIT_SECONDS
from outrider.launcher.messages import (
    Checkpoints,
    Ended,
    Finish,
    Join,
    Layout,
    Leaving,
    Ping,
    RankExit,
    Refused,
    Start,
    Stop,
    ToLauncher,
)
from outrider.launcher.nvlink_domain import read_domain
from outrider.launcher.output import RankOutput, last_lines
from outrider.launcher.rank_memory import RankMemory
from outrider.launcher.rank_stacks import RankStacks
from outrider.launcher.rank_start import RankStart
from outrider.launcher.rank_variables import rank_environment
from outrider.launcher.repeated_errors import last_exception
from outrider.launcher.restart_times import restart_phases
from outrider.launcher.spare_supply import Receiver, Supplier
from outrider.launcher.standby_pool import StandbyPool
from outrider.launcher.start_observer import StartObserver
from outrider.launcher.store_port import StorePort
from outrider.launcher.supervisor_link import SupervisorLink
from outrider.launcher.threads import in_thread
from outrider.launcher.transport import PING_SECONDS, SILENT_SECONDS, TICK_SECONDS, LauncherError
from outrider.model import timeout_order
from outrider.protocol.lost_ranks import WRITER_COMMAND, LostRanks, WrittenSnapshot
from outrider.protocol.start_times import Mark, Moment
from outrider.snapshots.layout import job_folder

#: Launchers that report a change of the job's spares to their agents.
REPORTERS: Final = 3
#: How long the search for the cause of a failure may take, seconds.
INSPECT_SECONDS: Final = 20.0
#: How often it is checked that the node can keep its standbys, seconds.
STANDBY_SECONDS: Final = 2.0
#: Time between two looks at ranks that have made no step for as long, seconds.
STALL_SECONDS: Final = 6.0
#: A rank that has not begun to save this long after it was asked to end is taken to be frozen.
FROZEN_SECONDS: Final = 5.0
#: The writing of a frozen rank's copies is abandoned after this time without progress, seconds.
NO_PROGRESS_SECONDS: Final = 60.0
#: The time-outs of launchers that work alone.
WITHOUT_SITE: Final = timeout_order.SiteTimeouts(
    acts=False,
    heartbeat_seconds=PING_SECONDS,
    suspect_seconds=SILENT_SECONDS,
    lost_seconds=SILENCE_LIMIT_SECONDS,
    hang_seconds=0.0,
    snapshot_seconds=5.0,
)


@dataclass(slots=True)
class LaunchedRank:
    """One rank on this node. `code` is None while it runs; `error`: its last exception."""

    rank: int
    pid: int = 0
    code: int | None = None
    trained: bool = False
    error: str = ""
    files: tuple[Path, Path] = (Path(), Path())


class Launcher:
    """Runs the ranks of one node.

    Args:
        options: of this launcher.
        say: shows one line to the operator.
    """

    def __init__(self, options: LaunchOptions, say: Callable[[str], None]) -> None:
        self._options = options
        self._output = RankOutput(
            options.log_dir, options.log_bytes_max, options.shown, say, options.filters
        )
        self._log = self._output.show_message
        self._node = options.node
        self._store_port = StorePort()
        self._start: Start | None = None
        self._ranks: dict[int, LaunchedRank] = {}
        self._memory = RankMemory()
        self._stacks = RankStacks()
        self._code = CodeWatch(
            job_folder(options.snapshots, options.plan.job) if options.snapshots else None
        )
        self._attempt = 0  # the newest that had ranks here
        self._stopping = False
        self._ending: asyncio.Task[None] | None = None  # the time that the ranks get to end
        self._leaving = 0  # the signal that asked this launcher to end
        self._leave_task: asyncio.Task[None] | None = None  # what has to end before it does so
        self._was_interrupted = False  # by Ctrl-C
        self._exit_code: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._domain = ""
        self._tasks: set[asyncio.Task[Any]] = set()
        self._supplier = Supplier(lambda: list(self._standbys.records.values()))
        self._link = CoordinatorLink(
            options,
            self._log,
            self._spawn,
            self._handle,
            self._introduce,
            self._make_ping,
            self._supplier.serve,
        )
        plan = options.plan
        self._agent = (
            AgentLink(
                options.agent,
                self._link.on_order,
                self._link.on_release,
                options.batch_host,
                plan.launch,
                plan.nodes_min if plan.nodes_min < plan.nodes_max else 0,
                # A new launcher cannot join one that is alone, because that has no port.
                requests_nodes=bool(options.request_spare and options.endpoint)
                and "SLURM_JOB_ID" in os.environ,
            )
            if options.agent
            else None
        )
        if self._agent is not None:
            self._agent.on_broken = lambda: self._link.send(self._make_ping())
            self._agent.on_refused = lambda why: self._log(f"no site watches this job; {why}")
        if not options.agent and not options.node_rank and "SLURM_JOB_ID" in os.environ:
            self._log(
                "no agent's socket is in sight, so no site watches this job; a container needs "
                "--container-mounts=/run/outrider:/run/outrider:ro"
            )
        # Another program may start its ranks where this launcher's folders do not exist.
        self._hang_sources = (
            HangSources(self._output.folder, {**os.environ, **options.environment})
            if options.agent and options.kind != "command"
            else None
        )
        for_hangs = self._hang_sources.variables if self._hang_sources is not None else {}
        self._supervisor = SupervisorLink(
            options.environment | for_hangs, self._spawn, self._on_rank_report, self._on_ranks_lost
        )
        self._standbys: StandbyPool = StandbyPool(options, self._supervisor.send, self._log)
        self._fast_attempt = 0
        self._expects_steps = False  # the script is known to run an optimizer
        self._observer = StartObserver()
        self._receiver = Receiver(self._link.connect, self._prepare_standbys, self._log)
        #: While this is a spare: the attempt that runs, and the task that fetches from its nodes.
        self._receiving: tuple[int, asyncio.Task[None]] | None = None

    async def run(self) -> int:
        """Run until the job is over; return the exit status."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGUSR1, signal.SIGUSR2, *self._options.signals):
            loop.add_signal_handler(number, self._signal_ranks, number)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
            loop.add_signal_handler(number, self._on_signal, number)
        try:
            if self._agent is not None:
                self._node = await self._agent.connect(self._options.plan.job) or self._node
            await self._supervisor.open()
            await self._stacks.open()
            if self._options.kind != "command":
                self._spawn(self._follow_stalls())
            if self._options.plan.nodes_max > 1:
                self._spawn(self._read_domain())
            self._standbys.prepare()  # the modules of `--preload`, while nodes join
            self._spawn(self._watch_standbys())
            if await parent_job.has_ended(os.environ) or not await self._link.open(self._node):
                self._log("the job that asked for this spare has ended")
                return 0
            self._spawn(parent_job.follow(os.environ, self._on_parent_ended))
            if (config := self._options.watched_config) is None:
                return await self._exit_code
            from outrider.launcher.incident_report import IncidentReport

            incidents = IncidentReport(config, self._log)
            self._spawn(incidents.follow())
            code = await self._exit_code
            if not self._leaving:
                await incidents.report()
            return code
        finally:
            await self._close()
            if self._leaving:  # a repeated signal must not interrupt the caller's clean-up
                for number in (signal.SIGTERM, signal.SIGHUP):
                    loop.remove_signal_handler(number)
                    signal.signal(number, signal.SIG_IGN)

    async def _read_domain(self) -> None:
        self._domain = await read_domain()

    def _spawn(self, work: Any) -> asyncio.Task[None]:
        task: asyncio.Task[None] = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_end)
        return task

    def _on_task_end(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) and not self._exit_code.done():
            self._exit_code.set_exception(error)

    async def _close(self) -> None:
        """Send what is left, end the ranks, and show their last output."""
        self._signal_ranks(signal.SIGKILL)
        self._supervisor.is_over = True
        await self._link.close()
        for task in list(self._tasks):
            task.cancel()
        if self._agent is not None:
            await self._agent.close()
        await self._supervisor.close()
        self._memory.close()
        self._stacks.close()
        if self._hang_sources is not None:
            self._hang_sources.close()
        await asyncio.to_thread(self._output.close, lambda: bool(self._leaving))

    def _introduce(self) -> None:
        """Join the job, and repeat what happened in the running attempt."""
        options = self._options
        attempt = self._start.attempt if self._start is not None else 0
        site = self._agent.timeouts if self._agent is not None else None
        self._link.send(
            Join(
                job=options.plan.job,
                node=self._node,
                address=options.address,
                port=self._link.state.port,
                ranks=options.ranks,
                master_port=self._store_port.reserve(),
                node_rank=options.node_rank,
                attempt=attempt,
                site_acts=self._agent is not None and self._agent.site_acts,
                is_new=self._link.is_new,
                wait_seconds=site.wait_seconds if site else None,
                node_failure_seconds=site.node_failure_seconds if site else None,
                is_quarantined=self._agent is not None and self._agent.is_quarantined,
                is_broken=self._agent is not None and self._agent.is_broken,
                domain=self._domain,
                is_requested=bool(options.join),
                preflight=options.preflight,
                former_rank=self._agent.former_rank if self._agent is not None else None,
            )
        )
        if self._fast_attempt:
            self._link.send(self._make_ping())
        for local_rank, rank in self._ranks.items():
            if rank.code is not None and not self._stopping:
                self._report_exit(local_rank, rank)
        if self._link.state.order is not None:
            self._link.send(
                self._link.state.order
            )  # it may have gone to a coordinator that was lost

    def _make_ping(self) -> Ping:
        step_t = self._last_step_t()
        return Ping(
            stepped=(self._attempt, round(time.monotonic() - step_t, 1)) if step_t else None,
            writing=self._is_writing(),
            checkpoints=self._checkpoints(),
            taken_out=self._agent is not None and self._agent.is_out_of_service,
            broken=self._agent is not None and self._agent.is_broken,
            domain=self._domain,
            held=self._agent is not None and self._agent.is_held(self._attempt),
            released_fence=self._agent.released_fence if self._agent else 0,
            fast_attempt=self._fast_attempt,
            steps=self._memory.steps(),
        )

    def _checkpoints(self) -> Checkpoints | None:
        """Return what the ranks have shown of their checkpoints; None: nothing."""
        seen = self._memory.checkpoints()
        if not seen.evidence and self._options.kind == "command":
            return Checkpoints(int(CheckpointEvidence.UNSEEN), "the files of a --no-python program")
        return seen if seen.evidence else None

    def _last_step_t(self) -> float:
        """Return the monotonic time of this node's last step in the attempt; 0: there is none."""
        last = (self._memory.marks(local_rank).get(Mark.LAST_STEP) for local_rank in self._ranks)
        return max((step.ns / 1e9 for step in last if step), default=0.0)

    def _without_step(self, since_t: float) -> dict[int, int]:
        """Return the process of each running rank that has made no step since then."""
        return {
            rank.rank: rank.pid
            for local_rank, rank in self._ranks.items()
            if rank.code is None
            and self._memory.marks(local_rank).get(Mark.LAST_STEP, Moment()).ns / 1e9 < since_t
        }

    async def _follow_stalls(self) -> None:
        """Send the coordinator the ranks' answers for as long as they make no steps."""
        while True:
            await asyncio.sleep(STALL_SECONDS)
            start, since_t = self._start, time.monotonic() - STALL_SECONDS
            if start and not self._stopping and (pids := self._without_step(since_t)):
                if self._agent is not None and self._options.plan.guards_checkpoints:
                    seen = combined(start.checkpoints, self._checkpoints() or start.checkpoints)
                    self._agent.report_resumes(resumes(seen))
                sample = await self._stacks.sample(pids)
                if self._without_step(since_t).keys() >= pids.keys():
                    self._link.send(replace(self._make_ping(), stacks=(start.attempt, sample)))

    # --- what the coordinator asks for ---

    def _handle(self, message: ToLauncher) -> None:
        match message:
            case Layout():
                self._report_spares(message)
                self._warm_up_as_spare(message)
                if message.running and self._node not in message.slots:
                    self._memory.discard_copies()
                    self._standbys.leave_slot()
                    if self._node in message.spares:
                        self._prepare_standbys([])
            case Start():
                self._start_ranks(message)
            case Stop():
                self._stop_ranks(message)
            case Finish():
                self._spawn(self._finish(message))
            case Refused():
                raise LauncherError(message.reason)
            case _:
                assert_never(message)

    def _report_spares(self, layout: Layout) -> None:
        """Notify the site of spares that joined or left since the attempt began."""
        start = self._start
        if start is None or self._agent is None or self._stopping or start.is_part:
            return
        if start.attempt == layout.attempt and start.spares != layout.spares and not layout.is_part:
            self._start = replace(start, spares=layout.spares)
            at_once = self._node in start.slots[:REPORTERS]
            self._agent.describe(self._options.plan.job, self._start, at_once=at_once)

    def _warm_up_as_spare(self, layout: Layout) -> None:
        """Fetch the imports and compile caches of each attempt that runs without this node."""
        if not (layout.running and self._node in layout.spares and self._link.has_secret):
            return
        if self._receiving is None or self._receiving[0] != layout.attempt:
            self._stop_receiving()
            sources = [member for member in layout.members[:DEPUTIES] if member.node != self._node]
            self._receiving = (layout.attempt, self._spawn(self._receiver.follow(sources)))

    def _stop_receiving(self) -> None:
        if self._receiving is not None:
            self._receiving[1].cancel()
            self._receiving = None

    def _prepare_standbys(self, records: list[ImportRecord]) -> None:
        self._expects_steps |= any(record.has_stepped for record in records)
        self._standbys.learn(records)
        if not self._link.state.is_over:
            self._standbys.prepare()

    async def _watch_standbys(self) -> None:
        while True:
            await asyncio.sleep(STANDBY_SECONDS)
            self._standbys.check_memory()
            if self._agent is not None and self._agent.is_out_of_service:
                self._standbys.discard()  # a GPU cannot be reset while a process has it open

    def _start_ranks(self, start: Start) -> None:
        options = self._options
        self._observer = StartObserver()
        self._stop_receiving()
        self._standbys.unfit.add(start.unfit)
        if start.is_cold:
            self._standbys.discard()
            self._supervisor.send(remove=self._receiver.untried[::-1])
            self._receiver.untried.clear()
        is_fast = bool(start.restarts and (self._standbys or self._receiver.untried))
        self._start = start
        self._attempt = start.attempt
        self._stopping = False
        if self._ending is not None:
            self._ending.cancel()
            self._ending = None
        index = start.slots.index(self._node)
        first = start.first_rank(index)
        count = start.ranks[index]
        self._standbys.is_quiet = first > 0
        self._ranks = {}
        if self._agent is not None:
            self._agent.is_fast_start = is_fast
            self._agent.describe(options.plan.job, start)
        timeouts = self._site_timeouts(start) if first == 0 and not start.restarts else None
        if timeouts is not None:
            self._spawn(self._check_timeouts(timeouts))
        for local_rank in range(count):
            rank = LaunchedRank(first + local_rank)
            rank.files = self._output.add(
                local_rank,
                rank.rank,
                start.attempt,
                alone=start.world == 1,
                prefix=options.line_prefix(rank.rank, local_rank, start.world),
            )
            self._ranks[local_rank] = rank
            environment = rank_environment(options, start, index, local_rank)
            environment |= self._memory.prepare(local_rank, rank.rank, start)
            environment["TORCHELASTIC_ERROR_FILE"] = str(rank.files[1].with_suffix(".json"))
            if self._agent is not None:
                environment["OUTRIDER_AGENT"] = options.agent
                if (site := self._agent.timeouts) and site.wait_seconds is not None:
                    environment["OUTRIDER_WAIT_SECONDS"] = str(int(site.wait_seconds))
            if self._hang_sources is not None:
                environment |= self._hang_sources.prepare_start()
            trained_t = work_since(start.checkpoints, is_requeued=options.plan.first_attempt > 1)
            rank_start = RankStart(
                environment=environment,
                output=str(rank.files[0]),
                errors=str(rank.files[1]),
                watch_steps=options.hooks and self._agent is not None,
                timeouts=asdict(timeouts) if timeouts and local_rank == 0 else None,
                evidence=self._memory.evidence_path(local_rank),
                trained_t=trained_t if options.plan.guards_checkpoints else None,
                stack=self._stacks.name,
                report=self._memory.report_path(local_rank),
                records=options.preload is None,
            )
            self._standbys.start(local_rank, rank_start)
        if is_fast:
            self._fast_attempt = start.attempt
            self._link.send(self._make_ping())
        if options.kind != "command":
            self._spawn(self._follow_start(self._observer))
        if first == 0:
            self._spawn(self._check_code())

    async def _check_code(self) -> None:
        scripts = [Path(self._options.arguments[0])] if self._options.kind == "script" else []
        if line := await in_thread(self._code.check, scripts):
            self._log(f"warning: {line}")

    async def _follow_start(self, observer: StartObserver) -> None:
        while self._observer is observer and self._is_training() and not observer.has_stepped:
            self._observe_start()
            await asyncio.sleep(1.0 if observer.has_run_long else TICK_SECONDS)

    def _observe_start(self) -> None:
        """Act on what the ranks have reported of their start."""
        observer, start = self._observer, self._start
        if observer.has_stepped or start is None:
            return
        marks = list(map(self._memory.marks, self._ranks))
        stepped = [Mark.FIRST_STEP in reached for reached in marks]
        observer.has_stepped = all(stepped)
        has_settled = observer.has_settled(sum(map(self._memory.report_size, self._ranks)))
        if self._is_training() and not (observer.has_stepped or has_settled):
            return
        records = list(map(self._memory.imports, self._ranks))
        self._supplier.folders.update(*(record.cache_folders.items() for record in records))
        if has_settled or any(stepped):
            self._prepare_standbys(records)
        if observer.has_stepped:
            self._receiver.untried.clear()
        if self._ranks[0].rank:
            return
        if (changed := max(record.changed for record in records)) != observer.changed:
            observer.changed = changed
            self._log(f"{changed} has changed: the ranks import again")
        if sources := records[0].sources:
            threading.Thread(target=self._code.add, args=(sources,), daemon=True).start()
        if observer.has_stepped and start.downtime is not None:
            phases = restart_phases(start.downtime, observer.start_ns, marks)
            self._log(f"the restart took {phases}")
            if self._agent is not None:
                self._agent.report_restart(self._options.plan.job, start, phases)

    def _site_timeouts(self, start: Start) -> timeout_order.SiteTimeouts | None:
        """Return what the job's time-outs are compared with; None: one machine without a site."""
        if self._agent is not None and self._agent.timeouts is not None:
            return self._agent.timeouts
        return WITHOUT_SITE if start.node_count > 1 else None

    async def _check_timeouts(self, site: timeout_order.SiteTimeouts) -> None:
        """Name time-outs that fire too early or too late. Rank 0 checks its process group's."""
        in_slurm = "SLURM_JOB_ID" in os.environ
        slurm = await asyncio.to_thread(scontrol, "show", "config") if in_slurm else ""
        grace_seconds = self._options.plan.grace_seconds
        for text in (
            *timeout_order.site_warnings(site),
            *timeout_order.environment_warnings(site, os.environ),
            *timeout_order.grace_warnings(site, "--shutdown-timeout", grace_seconds),
            *timeout_order.slurm_warnings(site, slurm),
            *timeout_order.srun_warnings(slurm, os.environ),
        ):
            self._log(f"warning: {text}")

    def _stop_ranks(self, stop: Stop) -> None:
        """End the ranks of an attempt, then report that they are gone."""
        if self._start is None or self._start.attempt > stop.attempt:
            self._link.send(Ended(attempt=stop.attempt, master_port=self._store_port.reserve()))
            return
        self._stopping = True
        if stop.grace_seconds > 0:
            self._memory.announce_failure(stop.rank, None if self._leaving else stop.moved)
            self._end_ranks(signal.SIGTERM, stop.grace_seconds)
            self._signal_ranks(signal.SIGCONT)  # a stopped rank saves too
        elif self._ending is None or not self._is_writing():
            self._signal_ranks(signal.SIGKILL)
        self._check_ended()

    def _end_ranks(self, number: int, grace_seconds: float) -> asyncio.Task[None]:
        """Ask the ranks to end, once in an attempt; return the task that waits and kills them."""
        if self._ending is None:
            self._signal_ranks(number)
            self._ending = self._spawn(self._kill_after(grace_seconds))
        return self._ending

    async def _kill_after(self, grace_seconds: float) -> None:
        """Kill the ranks that outlast their time, and are not writing a snapshot."""
        clock = self._link.clock
        deadline = clock.now() + grace_seconds
        while self._is_training() and clock.now() < deadline:
            await asyncio.sleep(TICK_SECONDS)
        if grace_seconds > 0 and self._is_writing():
            self._log(
                f"a snapshot is still being written after {grace_seconds:g} s: waiting while it "
                f"makes progress, at most {WRITING_SECONDS_MAX / 60:g} minutes"
            )
            while self._is_writing() and clock.now() < deadline + WRITING_SECONDS_MAX:
                await asyncio.sleep(TICK_SECONDS)
            if self._is_training():
                why = "takes too long" if self._is_writing() else "is finished or stalled"
                self._log(f"the snapshot {why}: the remaining ranks are killed")
        if self._is_training():
            self._signal_ranks(signal.SIGKILL)

    def _is_writing(self) -> bool:
        return any(
            rank.code is None and self._memory.is_writing(local_rank, self._link.clock)
            for local_rank, rank in self._ranks.items()
        )

    def _check_ended(self) -> None:
        """Report the end of a stopped attempt when its last rank is gone."""
        if self._stopping and not self._is_training() and self._start is not None:
            attempt = self._start.attempt
            self._start = None
            step_t = self._last_step_t()
            self._link.send(
                Ended(
                    attempt=attempt,
                    master_port=self._store_port.reserve(),
                    checkpoints=self._checkpoints(),
                    idle_seconds=time.monotonic() - step_t if step_t else None,
                    is_starting=self._expects_steps and not step_t,
                )
            )

    async def _finish(self, finish: Finish) -> None:
        """End the ranks that still run, and this launcher."""
        self._link.state.is_over = True
        self._stopping = True
        self._memory.announce_failure(finish.rank)
        await self._end_ranks(signal.SIGTERM, self._options.plan.grace_seconds)
        if self._leave_task is not None:
            await self._leave_task
        for rank in self._ranks.values():
            if rank.rank == finish.rank:
                await self._explain_failure(rank)
        if self._link.coordinates and (path := self._options.status_file) is not None:
            try:
                path.write_text(f"{finish.code}\n", encoding="ascii")
            except OSError as error:
                self._log(f"{path}: cannot be written: {error.strerror}")
        self._set_exit_code(finish.code)

    def _is_training(self) -> bool:
        return any(rank.code is None for rank in self._ranks.values())

    def _set_exit_code(self, code: int) -> None:
        if not self._exit_code.done():
            self._exit_code.set_result(code)

    # --- the supervisor and its ranks ---

    def _on_rank_report(self, message: object) -> None:
        match message:
            case {"started": {"local_rank": int(local_rank), "pid": int(pid)}}:
                self._ranks[local_rank].pid = pid
            case {"exit": {"local_rank": int(local_rank), "code": int(code)}}:
                self._on_exit(local_rank, code, trained=self._observer.has_run_long)
            case {"standby_ready": dict(report)}:
                self._standbys.on_ready(**report)
            case {"standby_exit": dict(report)}:
                self._standbys.on_ended(**report)
            case _:
                pass

    def _on_ranks_lost(self) -> None:
        self._log("the process that starts ranks has ended; starting it again")
        self._standbys.discard()
        for local_rank, rank in self._ranks.items():
            if rank.code is None:
                self._on_exit(local_rank, -signal.SIGKILL, trained=True)

    def _signal_ranks(self, number: int) -> None:
        self._supervisor.send(kill=int(number))

    def _on_exit(self, local_rank: int, code: int, *, trained: bool) -> None:
        rank = self._ranks.get(local_rank)
        if rank is None or rank.code is not None or self._start is None:
            return
        rank.code = code
        rank.trained = trained or self._memory.has_stepped(local_rank)
        self._observe_start()
        # The site would pass a failure on to the scheduler, whose start replaces the checkpoint.
        is_refused = self._memory.checkpoints().evidence == CheckpointEvidence.UNREAD
        leaves = bool(self._leaving) or is_refused
        ended = self._stopping or leaves
        if code > 0 and not ended:
            rank.error = last_exception(last_lines(rank.files))
        if self._agent is not None:
            process = (self._options.plan.job, self._start, rank.rank, rank.pid)
            self._agent.send(
                exit_line(*process, code, ended=ended, error=rank.error, leaves=leaves)
            )
        if self._stopping:
            self._check_ended()
        elif not self._leaving:
            self._report_exit(local_rank, rank)

    def _report_exit(self, local_rank: int, rank: LaunchedRank) -> None:
        assert self._start is not None
        attempt = self._start.attempt
        code = rank.code or 0
        has_stepped = self._memory.has_stepped(local_rank)
        self._link.send(
            RankExit(
                attempt=attempt,
                local_rank=local_rank,
                code=code,
                trained=rank.trained,
                is_starting=not (has_stepped if self._expects_steps else rank.trained),
                unfit=self._memory.imports(local_rank).unfit,
                has_dropped_work=self._memory.notes(local_rank).has_dropped_work,
                error=rank.error,
                checkpoints=self._checkpoints(),
            )
        )

    async def _explain_failure(self, rank: LaunchedRank) -> None:
        """Show why the job failed: what `outrider inspect` finds, and the rank's last lines."""
        lines = [f"  | {line}" for line in last_lines(rank.files)]
        found = await _inspect(rank.files)
        code = rank.code or 0
        how = f"signal {-code}" if code < 0 else f"status {code}"
        heading = f"rank {rank.rank} failed first, with {how}" + (
            "; its last lines:" if lines else ""
        )
        self._log("\n".join([*found, heading, *lines]))

    # --- signals ---

    def _on_parent_ended(self) -> None:
        self._log("the job that asked for this spare has ended")
        self._on_signal(signal.SIGTERM)

    def _on_signal(self, number: int) -> None:
        """Leave the job: the scheduler or a person ends this launcher.

        Schedulers, shells and wrappers repeat SIGTERM and SIGHUP (Slurm sends two at a time limit)
        and have their own SIGKILL. So only a second Ctrl-C cuts the ranks' time to save short.
        """
        if number == signal.SIGINT:
            if self._was_interrupted:
                self._signal_ranks(signal.SIGKILL)
                self._set_exit_code(128 + number)
                return
            self._was_interrupted = True
            self._log("SIGINT: the ranks are asked to end; a second Ctrl-C kills them")
        elif not self._leaving:
            self._log(f"{signal.Signals(number).name}: the ranks are asked to end")
        if self._leaving:
            return
        self._leaving = number
        self._memory.announce_failure(-1)  # its copies end with it
        self._link.state.is_over = True
        passed_on = signal.SIGINT if number == signal.SIGINT else signal.SIGTERM
        asked_ns = time.monotonic_ns()
        ending = self._end_ranks(passed_on, self._options.plan.grace_seconds)
        saving = self._spawn(self._save_frozen_ranks(asked_ns))
        self._leave_task = self._spawn(asyncio.wait([ending, saving]))
        self._leave_task.add_done_callback(lambda _: self._set_exit_code(128 + number))
        self._link.send(Leaving(reason=signal.Signals(number).name))

    async def _save_frozen_ranks(self, asked_ns: int) -> None:
        """Write the copies in this launcher's memory if a rank does not react to its signal.

        It does not wait until that rank is killed: the scheduler's SIGKILL comes at the same time.
        """
        start, ranks, root = self._start, self._ranks, self._options.snapshots
        if start is None or not root:
            return
        frozen_t = self._link.clock.now() + FROZEN_SECONDS
        while self._is_training() and (self._link.clock.now() < frozen_t or self._is_writing()):
            await asyncio.sleep(TICK_SECONDS)
        paths = {local_rank: self._memory.copies_path(local_rank) for local_rank in ranks}
        if any(
            paths[local_rank]
            and rank.code in (None, -signal.SIGKILL)
            and self._memory.notes(local_rank).writing_ns < asked_ns
            for local_rank, rank in ranks.items()
        ):
            lost = LostRanks(
                copies=tuple((ranks[local].rank, path) for local, path in paths.items() if path),
                root=str(root),
                job=self._options.plan.job,
                world=start.world,
                fence=start.fence,
                attempt=start.attempt,
            )
            if result := await _write_copies(lost, self._link.clock):
                self._log(f"a rank has not saved its state: {result}")


async def _inspect(files: tuple[Path, Path]) -> list[str]:
    """Return what `outrider inspect` finds in a rank's output; nothing if it is not installed."""
    words = [sys.executable, "-P", "-m", "outrider.cli.shell", "inspect", "--kind", "train_log"]
    found = []
    for path in reversed(files):
        if not path.stat().st_size:
            continue
        process = await asyncio.create_subprocess_exec(
            *words,
            str(path),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
        )
        try:
            output, _ = await asyncio.wait_for(process.communicate(), INSPECT_SECONDS)
        except TimeoutError:
            process.kill()
            continue
        if process.returncode == 1:  # it found a fault
            found += output.decode(errors="replace").splitlines()
    return found


async def _write_copies(lost: LostRanks, clock: AwakeClock) -> str:
    """Run `outrider.snapshots.lost_ranks` while it makes progress; return its result in words."""
    try:
        process = await asyncio.create_subprocess_exec(
            *WRITER_COMMAND,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            start_new_session=True,  # schedulers repeat their SIGTERM
        )
    except OSError as error:
        return f"its copies cannot be written: {error}"
    assert process.stdin is not None and process.stdout is not None
    process.stdin.write(lost.encode())
    process.stdin.close()
    result = b""
    try:
        while line := await clock.wait_for(process.stdout.readline(), NO_PROGRESS_SECONDS):
            result = line.strip()
        if await process.wait():
            return "no snapshot is complete with this node's copies yet"
    except TimeoutError:
        return "the writing of its copies makes no progress"
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
    if not result:
        return ""
    written = msgspec.json.decode(result, type=WrittenSnapshot)
    return f"step {written.step} is saved from this node's copies"
