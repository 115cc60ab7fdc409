"""The side thread of a rank: checks every 20 to 100 ms, also while the training is blocked.

It executes the agent's commands, detects a stall, an exception and SIGTERM, makes copies of the
state, has them written, and ends the process when that is ordered. Python's signal handlers cannot
do this: they do not run while the training thread hangs in a collective. An exception in a check
is logged, and the next check follows.
"""

import contextlib
import dataclasses
import math
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from outrider.base.system.threads import checked_thread
from outrider.protocol import cells, progress_page
from outrider.protocol.area import EACH_STEP, LAST_CELLS, CopyArea, Label
from outrider.protocol.local_socket.rank import RankHello
from outrider.sdk import overhead
from outrider.sdk.agent_connection import AgentConnection, AgentFiles, close_files, rank_hello
from outrider.sdk.devices import graph_captures
from outrider.sdk.log import warn_once
from outrider.sdk.restore.late_copies import AgentStatus
from outrider.sdk.save.last_snapshot import LastSnapshot
from outrider.sdk.save.memory_claims import local_ranks
from outrider.sdk.save.missing_copies import MissingCopies, why_missing
from outrider.sdk.save.protection import ProtectionReport
from outrider.sdk.save.snapshotter import RankContext, Snapshotter
from outrider.sdk.save.steps_at_risk import NewestSteps, StepsAtRisk, steps_at_risk
from outrider.sdk.watch.failures import PeerTimeout, SigtermListener, StallDetector
from outrider.snapshots.errors import SnapshotError

#: Exit codes of a process that the side thread ends.
EXIT_ORDERED: Final = 75  # EX_TEMPFAIL of sysexits.h: try again
EXIT_FENCED: Final = 77  # EX_NOPERM
EXIT_SIGTERM: Final = 143
#: Time for the last events to be sent before the process ends.
_LAST_EVENTS_SECONDS: Final = 0.2
#: The same when the run is closed.
_CLOSE_SECONDS: Final = 1.0
#: Interval at which the size of the state is compared with the copy area.
_AREA_CHECK_SECONDS: Final = 60.0
#: The first pause before a rank asks again for memory that was refused; it doubles up to the above.
_ASK_AGAIN_SECONDS: Final = 0.5
#: A script with its own handler that still trains this long after SIGTERM was not stopped by it.
_SIGTERM_IGNORED_SECONDS: Final = 60.0
#: One command is often followed by another. For this long after it no check is put off.
_ALERT_SECONDS: Final = 60.0


class SideThread:
    """Does a rank's work that cannot wait for the training thread.

    Args:
        context: of the run.
        snapshotter: makes copies and snapshots.
        sigterm: listener, installed before the thread starts.
        peers: `address:port` -> (rank, address of its node).
        end_process: ends the process with an exit code.
        gpu_uuid: of the GPU that holds the model.
    """

    def __init__(
        self,
        context: RankContext,
        snapshotter: Snapshotter,
        sigterm: SigtermListener,
        peers: Mapping[str, tuple[int, str | None]],
        end_process: Callable[[int], None] = os._exit,
        *,
        gpu_uuid: str | None = None,
        is_uploading: Callable[[], bool] = bool,
    ) -> None:
        self.thread = checked_thread("side", self.run)
        self._context = context
        self._is_uploading = is_uploading
        self._identity = context.identity
        self._limits = context.options.limits
        self._progress = context.progress
        self._copier = context.copier
        self._writer = context.writer
        self._snapshotter = snapshotter
        self._sigterm = sigterm
        self._peers = peers
        self._gpu_uuid = gpu_uuid
        self._end_process = end_process
        self.wake = threading.Event()
        #: Called in each check, with the time and `has_sigterm`.
        self.on_check: Callable[[float, bool], None] = lambda *_: None
        #: Called before this thread ends the process.
        self.before_exit: Callable[[], None] = lambda: None
        self._stop_at = math.inf
        self._connection: AgentConnection | None = None
        if self._identity.agent:
            self._connection = AgentConnection(
                self._identity.agent,
                hello=self._hello,
                reconnect_seconds=self._limits.reconnect_seconds,
                on_files=self._use_files,
            )
        self._progress_page = progress_page.SideWriter(self._progress.memory)
        self._files: AgentFiles | None = None
        self._has_agent_area = False
        self.copies_each_step = False
        self._partners = ("", "")
        self._copies_key = ""
        #: The agent does not have this rank's partner yet.
        self._reconnect = False
        self._stall = StallDetector(self._limits.stall_steps, self._limits.stall_seconds)
        #: Number of the last command that was executed.
        self._ack = 0
        self._ack_state: cells.Ack = "none"
        self._peer_timeout = PeerTimeout(os.environ)
        self._situation: cells.Situation = "running"
        self._exit_reason: cells.ExitReason = "none"
        self._exit_code = 0
        self._text = ""
        self._last_check = time.monotonic()
        #: Until when a rank that raised waits for a command.
        self._hold_until: float | None = None
        #: When SIGTERM arrived; None: it has not, or the script has trained on for long.
        self._sigterm_t: float | None = None
        #: The script's own handler of SIGTERM was in place at the last check since the signal.
        self._script_handled = False
        self._last_snapshot = LastSnapshot(context, snapshotter)
        #: The step at which a stall was copied.
        self._stall_copied_step: int | None = None
        #: The step at which the site has ordered a copy, because it suspected a fault of the job.
        self._order_copied_step: int | None = None
        self._check_area_at = 0.0
        self._ask_again_at = 0.0
        self._ask_again_seconds = _ASK_AGAIN_SECONDS
        #: The agent's reason while it keeps no copies of this rank, also while it is asked again.
        self._refusal = ""
        self._missing_copies = MissingCopies(self.notify_snapshot)
        self._why_no_copies = ""
        self._protection = ProtectionReport(context, lambda: self._size(self._copier.size_bytes))
        self._check_interval = overhead.CheckInterval(self._limits.poll_seconds)
        self._alert_until = 0.0
        self._has_other_nodes = self._identity.world > local_ranks()

    @property
    def node(self) -> str:
        """Name of this rank's node from its agent; else that of the host."""
        files = self._files
        return (files.node if files else "") or socket.gethostname()

    @property
    def has_sigterm(self) -> bool:
        """Whether the process has been asked to end."""
        return self._sigterm_t is not None

    def agent_files(self) -> AgentFiles | None:
        """Return the agent's answer; wait a moment if the rank has only just started."""
        if self._connection is not None:
            self._connection.wait_for_answer()
        return self._files

    def wait_for_area(self) -> None:
        """Wait for the memory that the agent allocates while a restarted rank restores."""
        if self._connection is not None:
            self._connection.wait_for_area()

    def agent_status(self) -> AgentStatus:
        """Return what the agent has for a restore, or why it has not answered. For any thread."""
        if self._connection is None:
            return AgentStatus(self.node)
        return self._connection.status(self._files)

    def set_partners(self, nodes: tuple[str, str], copies_key: str) -> None:
        """Have the agent send this rank's copies to two nodes, and hand them out for a key.

        An empty name is no node, and an empty key is none.
        """
        if (nodes, copies_key) != (self._partners, self._copies_key):
            self._copies_key = copies_key
            self._partners = nodes
            self._reconnect = True
            self.wake.set()

    def notify_snapshot(
        self, state: str, step: int | None, text: str | None = None, **data: Any
    ) -> None:
        """Notify the agent of a snapshot's state. For any thread."""
        if self._connection is not None:
            self._connection.notify("snapshot", step, text, state=state, **data)

    @property
    def wants_metrics(self) -> bool:
        """Whether the agent has asked for the metrics of steps that go wrong."""
        files = self._files
        return files is not None and files.wants_metrics

    def notify_metrics(self, step: int, **data: Any) -> None:
        """Send the agent the metrics around a step. For any thread."""
        if self._connection is not None:
            self._connection.notify("figures", step, **data)
            self.wake.set()

    def stop(self, farewell: cells.ExitReason, seconds: float) -> None:
        """End the thread after its last events and writes; wait for it while they progress."""
        self._exit_reason = farewell
        self._stop_at = time.monotonic()
        self.wake.set()
        if self.thread.ident is not None:
            self._writer.join(self.thread, seconds)

    def run(self) -> None:
        """Check until the process ends or `stop` is called."""
        while not self._finished(time.monotonic()):
            self.wake.wait(self._pause_seconds(time.monotonic()))
            self.wake.clear()
            try:
                self._check(time.monotonic())
            except Exception as error:  # monitoring must not stop the training
                warn_once("side", f"error in monitoring, training continues: {error!r}")
        self._send_last_events()
        self._release_previous()

    def _pause_seconds(self, now: float) -> float:
        """Charge this thread's time to the budget; return how long to wait for the next check."""
        total_seconds = overhead.python_seconds(self._copier.steps.device.first)
        self._context.budget.side_thread_seconds = total_seconds
        routine = self._check_interval.pause_seconds(total_seconds)
        is_quiet = self._situation == "running" and self._alert_until <= now < self._stop_at
        return routine if is_quiet and self._progress.finished >= 0 else self._limits.poll_seconds

    def _finished(self, now: float) -> bool:
        """Return whether `stop` was called and nothing is left to do or to send."""
        if now < self._stop_at or self._writer.busy():
            return False
        self._snapshotter.collect()
        if self._connection is None or self._connection.flush(now):
            return True
        return now > self._stop_at + _CLOSE_SECONDS

    def _check(self, now: float) -> None:
        gap = now - self._last_check
        self._last_check = now
        if gap > self._limits.freeze_seconds:
            self._snapshotter.check_superseded()
        self._progress.update()
        self._copier.check_groups()
        self._check_sigterm(now)
        self._snapshotter.collect()
        self._snapshotter.report_writing(now, agent_keeps_copies=self._has_agent_area)
        if self._snapshotter.superseded:
            self._exit(EXIT_FENCED, "fenced", self._snapshotter.superseded)
        if self._connection is not None:
            if self._reconnect and self._connection.flush(now):
                self._reconnect = False
                self._connection.reconnect()
            self._connection.poll(now)
            if self._progress.progress_page.step >= 0:
                self._release_previous()
                self._ask_again(self._connection, now)
            self._check_area(now)
            self._check_copies(now)
        self._peer_timeout.check(now)
        self._execute_command(now)
        self._check_failure()
        self._check_stall()
        self.on_check(now, self.has_sigterm)
        if self._sigterm_t is not None:
            self._follow_sigterm(self._sigterm_t, now)
        elif self._hold_until is not None:
            self._release_failed(self._hold_until, now)
        self._write_progress_page(now)
        if self._situation == "running":
            self._protection.update(now, self._why_no_copies)

    # The agent.

    def _hello(self) -> RankHello:
        copy_bytes = 0
        if not self._copier.not_saved and not self._has_no_room():
            copy_bytes = self._wanted_bytes()
        return dataclasses.replace(
            rank_hello(self._identity),
            copy_bytes=copy_bytes,
            node_ranks=len(self._identity.node_slots),
            partner_nodes=self._partner_nodes() or None,
            restores=self._files is None and self._identity.attempt > 1,
            gpu_uuid=self._gpu_uuid or "",
            partner=self._partners[0],
            second_partner=self._partners[1],
            copies_key=self._copies_key,
            saves=not copy_bytes and not self._copier.not_saved,
        )

    def _partner_nodes(self) -> int:
        # Without a launcher's memory to fall back on, a refused rank asks for its own copies alone.
        if not self.copies_each_step or (self._refusal and not self._identity.copies):
            return 0
        return (self._identity.world - 1) // local_ranks()

    def _wanted_bytes(self) -> int:
        """Return the capacity to ask for. A larger one would replace the area and its copies."""
        area = self._copier.area if self._has_agent_area else None
        if area is not None and self._size(self._copier.size_bytes) <= area.room:
            return area.room
        return self._size(self._copier.required_bytes)

    def _has_no_room(self) -> bool:
        return self._connection is not None and bool(self._connection.refusal)

    def _size(self, size: Callable[[], int]) -> int:
        """Return a size of the state; 0, and one warning, if it cannot be saved."""
        try:
            return size()
        except (SnapshotError, RuntimeError) as error:  # RuntimeError: a dict grew in iteration
            warn_once("state", f"the state cannot be saved: {error}")
            return 0

    def _use_files(self, files: AgentFiles) -> None:
        """Move to the agent's memory, unless it is the same as before."""
        known = self._files
        self._refusal = self._connection.refusal if self._connection is not None else ""
        if known is not None and known.inodes == files.inodes:
            close_files(files.previous)
            if known.is_reserving:
                self._copier.use_area(CopyArea.open(files.copy))
                self._has_agent_area = True
                self._files = dataclasses.replace(known, is_reserving=False)
            return
        memory = progress_page.open_progress_page(files.progress)
        is_new = known is None or known.is_reserving or known.inodes[1] != files.inodes[1]
        area = CopyArea.open(files.copy) if is_new and not files.is_reserving else None
        self._progress.move_to(memory)
        self._progress_page = progress_page.SideWriter(memory)
        if area is not None and not self._has_no_room():
            self._copier.use_area(area)
        elif area is not None and known is not None and self._has_agent_area:
            self._copier.leave_area()
        self._has_agent_area = not (self._has_no_room() or files.is_reserving)
        self._release_previous()
        self._files = files
        self._ack = 0
        self._ack_state = "none"

    def _release_previous(self) -> None:
        """Let the agent free the copies of the last attempt."""
        if self._files is not None:
            close_files(self._files.previous)

    def _ask_again(self, connection: AgentConnection, now: float) -> None:
        """Ask for memory that was refused: the last attempt's copies or another job had it."""
        is_due = connection.refusal and connection.is_connected and now >= self._ask_again_at
        if is_due and connection.flush(now):
            self._ask_again_at = now + self._ask_again_seconds
            self._ask_again_seconds = min(2 * self._ask_again_seconds, _AREA_CHECK_SECONDS)
            connection.ask_again()

    def _check_copies(self, now: float) -> None:
        """Report if this rank's state has to be copied after each step, and is not."""
        why = ""
        if self._identity.root is not None and not self._copier.not_saved:
            area = self._copier.area
            why = why_missing(
                self._context.holders.found,
                self._identity,
                copy_error=self._copier.each_step_error,
                refusal=self._refusal,
                refusing_node=area.refusing_node if area and self._has_agent_area else "",
            )
        self._missing_copies.update(why, self._progress.completed, now)
        self._why_no_copies = why if self._missing_copies.is_reported else ""

    def _check_area(self, now: float) -> None:
        """Request a larger copy area if the state has outgrown it.

        Its true size is known once the optimizer has its moments.
        """
        area = self._copier.area
        if (
            not self._has_agent_area
            or area is None
            or self._progress.finished < 0
            or now < self._check_area_at
            or self._copier.not_saved
        ):
            return
        self._check_area_at = now + _AREA_CHECK_SECONDS
        if self._connection is not None and self._size(self._copier.size_bytes) > area.room:
            self._connection.reconnect()

    def _execute_command(self, now: float) -> None:
        command = self._progress_page.command(self._ack)
        if command is None:
            return
        self._alert_until = now + _ALERT_SECONDS
        self._ack = command.number
        self._ack_state = "failed"  # if it raises
        match command.command:
            case "copy":
                self._order_copied_step = self._progress.completed
                copied = self._snapshotter.copy("copy", command.incident)
                self._ack_state = "done" if copied else "failed"
            case "publish":
                begun = self._snapshotter.write_ordered(command, now)
                self._ack_state = "working" if begun else "failed"
            case "drop":
                self._order_copied_step = None
                self._copier.drop()
                self._ack_state = "done"
            case "exit":
                self._ack_state = "done"
                self._exit(EXIT_ORDERED, "told", f"exit ordered by the agent: {command.incident}")
            case "none":
                self._ack_state = "done"

    # Failures of this rank.

    def _check_sigterm(self, now: float) -> None:
        """Note SIGTERM, and copy the state."""
        if self._sigterm.received() and self._sigterm_t is None:
            self._sigterm_t = now
            self._situation = "sigterm"
            self._progress.ending = self._sigterm.ends_process
            self._snapshotter.copy("sigterm")

    def _check_failure(self) -> None:
        failure = self._progress.failure
        if failure is None or self._hold_until is not None:
            return
        now = time.monotonic()  # this turn may have begun before the failure
        if self._sigterm_t is not None:  # its peers and its loader's workers were stopped as well
            self._hold_until = now
            return
        self._situation = "exception"
        self._text = failure.text
        if failure.communication and self._connection is not None:
            rank, address = self._peers.get(f"{failure.peer}:{failure.port}", (None, None))
            self._connection.notify(
                "collective_error",
                None,
                failure.text,
                library=failure.library,
                peer=address or failure.peer,
                port=failure.port,
                peer_rank=rank,
                step=self._progress.finished + 1,
            )
            self._connection.poll(now)
        elif self._connection is not None:
            self._connection.notify("rank_error", None, failure.text)
            self._connection.poll(now)
        self._snapshotter.copy("exception")
        self._hold_until = now
        if failure.communication and self._awaits_command():
            self._hold_until += self._limits.hold_seconds

    def _awaits_command(self) -> bool:
        """Return whether the agent may order a snapshot of this rank."""
        return self._connection is not None and not self._copier.not_saved

    def _check_stall(self) -> None:
        progress = self._progress
        step = progress.completed
        stalled = self._stall.stalled(
            now_ns=time.monotonic_ns(),
            training=progress.shows_training and not graph_captures.is_active(),
            step=step,
            since_ns=progress.last_progress_ns,
            durations=progress.durations(),
        )
        if self._situation not in ("running", "stalled"):
            return
        self._situation = "stalled" if stalled else "running"
        if stalled and self._stall_copied_step != step:
            self._stall_copied_step = step
            self._copier.note_stall()
            self._snapshotter.copy("stall")

    def _release_failed(self, hold_until: float, now: float) -> None:
        """Let the exception of a rank end the process, once its state is safe."""
        progress = self._progress
        if progress.released.is_set():
            return
        communication = progress.failure is not None and progress.failure.communication
        ordered = self._snapshotter.ordered_step >= self._copier.last_step >= 0
        is_late = now >= hold_until
        # A rank that was stalled may have lost its peers unnoticed, and so hold the only copy.
        was_stalled = progress.completed in (self._stall_copied_step, self._order_copied_step)
        must_save = communication or (was_stalled and not self._context.holders.found.copied)
        if ordered or not must_save or (is_late and self._last_snapshot.advance(now)):
            progress.released.set()

    def _follow_sigterm(self, sigterm_t: float, now: float) -> None:
        """Save at once, then end the process unless the script has a handler of its own.

        No order comes when a scheduler stops a job, and SIGKILL follows within seconds.
        """
        progress = self._progress
        ends_process = self._sigterm.ends_process
        if ends_process and self._script_handled:
            # It has trained on and then put our handler back, as Lightning does.
            self._last_snapshot = LastSnapshot(self._context, self._snapshotter)
        self._script_handled = not ends_process
        has_time = now < sigterm_t + self._limits.grace_seconds
        self._writer.is_needless = not has_time and self._snapshotter.can_leave_unwritten()
        is_over = self._last_snapshot.advance(now) or self._writer.is_needless
        if not ends_process:
            if is_over and progress.failure is not None:
                progress.released.set()
            elif is_over and progress.last_progress_ns / 1e9 > sigterm_t + _SIGTERM_IGNORED_SECONDS:
                self._sigterm_t = None
                self._writer.is_needless = False
                self._last_snapshot = LastSnapshot(self._context, self._snapshotter)
                self._situation = "running"
            return
        saved_step = max(self._snapshotter.written, progress.restored_on_disk)
        if has_time and self._is_uploading():
            return
        may_be_ordered = has_time and self._awaits_command()
        if saved_step >= self._copier.last_step or (is_over and not may_be_ordered):
            self._exit(EXIT_SIGTERM, "sigterm", "SIGTERM")

    # The end.

    def _exit(self, code: int, farewell: cells.ExitReason, text: str) -> None:
        """End the process from this thread: the training thread may be stuck for good."""
        if code != EXIT_FENCED:  # a newer attempt owns the folder
            self.before_exit()
        self._exit_code = code
        self._exit_reason = farewell
        self._text = text
        self._situation = "leaving"
        self._send_last_events()
        # In a thread, because the training thread may hold the locks of the streams.
        flush = checked_thread("flush", _flush_output)
        flush.start()
        flush.join(_LAST_EVENTS_SECONDS)
        self._end_process(code)

    def _send_last_events(self) -> None:
        self._write_progress_page(time.monotonic())
        if (
            area := self._copier.area
        ) is not None:  # the progress page ends with this process and the agent
            area.memory[LAST_CELLS] = self._progress.memory[progress_page.RANK_CELLS]
        deadline = time.monotonic() + _LAST_EVENTS_SECONDS
        while self._connection is not None and time.monotonic() < deadline:
            if self._connection.flush(time.monotonic()):
                return
            time.sleep(0.005)

    def _write_progress_page(self, now: float) -> None:
        if self._ack_state == "working":
            done = self._snapshotter.result(self._ack)
            if done is not None:
                self._ack_state = "done" if done else "failed"
        area = self._copier.area
        copies = area.whole() if area else []
        steps = {label.half: label.step for label in copies}
        at_risk = self._steps_at_risk(area, copies)
        self._progress_page.write(
            cells.SideCell(
                beat_ns=int(now * 1e9),
                ack=self._ack,
                ack_state=self._ack_state,
                pid=os.getpid(),
                rank=self._identity.rank,
                world=self._identity.world,
                labels=(steps.get(0, -1), steps.get(1, -1)),
                situation=self._situation,
                farewell=self._exit_reason,
                exit_code=self._exit_code,
                median_ns=self._stall.median_ns,
                text=self._text,
                overhead=self._context.budget.share,
                rank_risk_steps=at_risk.rank if at_risk else None,
                node_risk_steps=at_risk.node if at_risk else None,
            )
        )

    def _steps_at_risk(self, area: CopyArea | None, copies: list[Label]) -> StepsAtRisk | None:
        """Return None for a job that is not saved: its own checkpoints are not known."""
        identity = self._identity
        if identity.root is None or self._copier.not_saved:
            return None
        progress = self._progress
        finished = progress.completed
        on_node = on_partner = -1
        if area is not None and (self._has_agent_area or identity.copies):
            on_node = next((label.step for label in copies if label.cause == EACH_STEP), -1)
            if area.sent_step <= finished:  # a later one is of an earlier run of this process
                on_partner = area.sent_step
        on_disk = max(self._snapshotter.written, progress.restored_on_disk, progress.own_checkpoint)
        return steps_at_risk(
            NewestSteps(finished, on_node, on_partner, on_disk),
            self._context.holders,
            slot=identity.slot,
            world=identity.world,
            has_other_nodes=self._has_other_nodes,
        )


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()
