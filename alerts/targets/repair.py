"""Repair a node, check it, and return it to service: by commands of the site, or by NVSentinel.

Unlike other orders a reboot must not be repeated, so it is recorded in the ledger before it begins.
A deliverer that finds that record continues with the check.

Source of `RebootNode` and `GPUReset`: the API of NVSentinel's janitor, v1alpha1.
"""

import asyncio
import contextlib
import time
from collections.abc import Sequence
from typing import Final

from alerts.node_checks import result_signal
from alerts.schedulers.base import Scheduler, SchedulerError, order_node
from alerts.schedulers.kube_api import Conflict, KubeApi
from alerts.schedulers.spare_check import check_command
from alerts.schedulers.witness_client import Report
from alerts.sender import Attempt
from alerts.webhook_schema import Data, read_message
from detectors.ledger.protocol import (
    NO_JOBS,
    CommandOrigin,
    Control,
    Ledger,
    OutboxRow,
    encode_body,
)
from detectors.witness.operator_input import put_command
from outrider.base.shell_commands import outrider_command
from outrider.base.system.site_commands import fill, run_command, unsafe_value
from outrider.config.alerts import SpareCheck
from outrider.config.targets import NodeRepairTarget
from outrider.protocol.check_output import CHECK_OUTPUT_MAX

#: Kind of the ledger's entry that records that a repair has begun, and how long it is kept,
#: seconds.
BEGUN: Final = "repair_begun"
BEGUN_SECONDS: Final = 7 * 86_400.0
#: Exit status of a check that could not run yet: EX_TEMPFAIL, and ssh without a connection.
NOT_YET: Final = (75, 255)
JANITOR: Final = "janitor.dgxc.nvidia.com/v1alpha1"


class RepairSender:
    """One configured way to repair nodes.

    Args:
        schedulers: asked whether the node is out of service and idle; their senders open them.
        nvsentinel: the cluster whose NVSentinel does the repairs that have no command.
        spare_check, report: the test of spares, and where its result goes.
    """

    def __init__(
        self,
        target: NodeRepairTarget,
        ledger: Ledger,
        schedulers: Sequence[Scheduler],
        nvsentinel: KubeApi | None,
        spare_check: SpareCheck | None = None,
        report: Report | None = None,
    ) -> None:
        self.name = "repair"
        self.types: tuple[str, ...] = ("node.repair.requested",)
        self.attempts_max = 12
        self._target = target
        self._ledger = ledger
        self._schedulers = schedulers
        self._nvsentinel = nvsentinel
        self._spare_check = spare_check or SpareCheck()
        self._report = report

    async def open(self) -> None:
        if self._nvsentinel is not None:
            await self._nvsentinel.open()

    async def close(self) -> None:
        if self._nvsentinel is not None:
            await self._nvsentinel.close()

    async def send(self, row: OutboxRow, now_wall: float) -> Attempt:
        try:
            done = "a test repairs nothing" if row.type == "test" else await self._carry_out(row)
        except SchedulerError as error:
            if error.again:
                return Attempt(outcome="retry", reason=error.reason, reason_code=error.code)
            await self._mark(row, 0.0)  # `outrider outbox retry` begins again
            return Attempt(outcome="refused", reason=error.reason, reason_code=error.code)
        return Attempt(outcome="accepted", reason=done, reason_code="accepted")

    async def _carry_out(self, row: OutboxRow) -> str:
        """Return what was done. Raises SchedulerError."""
        order = read_message(row.body).data
        node = order_node(order)
        if not await self._wait_until_idle(row, node):
            return f"{node} was returned to service meanwhile: not repaired"
        command = (
            self._target.reset_gpu if order.repair == "reset_gpu" else self._target.reboot_node
        )
        if not command:
            await self._hand_over(row, order)
        elif (BEGUN, row.id) not in await self._controls():
            words = _command_argv(command, order)
            await self._mark(row, BEGUN_SECONDS)
            result = await run_command(words, self._target.timeout_seconds, row.body)
            if result.failure:
                raise _failed(f"{order.repair} of {node}: {result.failure}")
        checks = [_command_argv(self._target.check, order)] if self._target.check else []
        if order.needs_check and self._spare_check.command:
            checks.append(check_command(self._spare_check, node))
        if not checks:
            release = outrider_command("release", node)
            return f"{order.repair} of {node} is done: check it, then `{release}`"
        for words in checks:
            await self._check(node, words)
        done = f"{order.repair} of {node} is done, and it passed its check"
        if await self._wait_until_idle(row, node):
            await put_command(
                self._ledger, "release", node, CommandOrigin(who=self.name, reason=done)
            )
        return done

    async def _wait_until_idle(self, row: OutboxRow, node: str) -> bool:
        """Wait until no work and no operator holds the node. Return False if it is in service."""
        while True:
            rows = await self._ledger.list_rows(incident=row.incident)
            states = [
                state for scheduler in self._schedulers if (state := await scheduler.node(node))
            ]
            released = any(other.action == "release" and other.fence > row.fence for other in rows)
            if released or any(state.in_service for state in states):
                return False
            if other := next((state for state in states if not state.ours), None):
                raise _failed(f"{node} was taken out of service by others: {other.reason}")
            held = {("pause", "*"), ("maintenance", node)} & await self._controls()
            if not held and not any(state.busy for state in states):
                return True
            if time.monotonic() >= row.deadline:
                why = "a pause or maintenance holds it" if held else "jobs still use it"
                raise _failed(f"the time for the repair of {node} is over: {why}")
            await asyncio.sleep(self._target.poll_seconds)

    async def _check(self, node: str, words: Sequence[str]) -> None:
        """Run a check; again as long as the node cannot be reached, for it may be booting."""
        end = time.monotonic() + self._target.timeout_seconds
        while True:
            await asyncio.sleep(self._target.poll_seconds)
            result = await run_command(
                words, self._target.timeout_seconds, output_max=CHECK_OUTPUT_MAX
            )
            if result.status not in NOT_YET or time.monotonic() >= end:
                break
        if self._report is not None:
            await self._report([result_signal(node, result, "repair")])
        if result.failure is not None:
            raise _failed(f"{node} failed its check after the repair: {result.failure}")

    async def _hand_over(self, row: OutboxRow, order: Data) -> None:
        """Ask NVSentinel for the repair and wait for its end. A repeat finds the same object."""
        api = self._nvsentinel
        if api is None:
            raise _failed(f"[alerts.repair] has no command {order.repair}")
        spec: dict[str, object] = {"nodeName": order.node}
        kind = "GPUReset" if order.repair == "reset_gpu" else "RebootNode"
        if kind == "RebootNode":
            spec["force"] = False
        elif order.subject.uuid:  # otherwise all GPUs of the node
            spec["selector"] = {"uuids": [order.subject.uuid]}
        folder = f"/apis/{JANITOR}/{kind.lower()}s"
        name = f"outrider-{row.decision_id}"
        with contextlib.suppress(Conflict):
            body = {"apiVersion": JANITOR, "kind": kind, "metadata": {"name": name}, "spec": spec}
            await api.create(folder, body)
        end = time.monotonic() + self._target.timeout_seconds
        while True:
            status = (await api.get(f"{folder}/{name}")).get("status") or {}
            conditions = {
                condition["type"]: condition["status"]
                for condition in status.get("conditions") or ()
            }
            if status.get("phase") == "Succeeded" or conditions.get("NodeReady") == "True":
                return
            if status.get("completionTime") or time.monotonic() >= end:
                raise _failed(f"NVSentinel did not repair {order.node}: see the {kind} {name}")
            await asyncio.sleep(self._target.poll_seconds)

    async def _controls(self) -> set[tuple[str, str]]:
        return {(control.kind, control.key) for control in await self._ledger.controls(NO_JOBS)}

    async def _mark(self, row: OutboxRow, seconds: float) -> None:
        body = encode_body(CommandOrigin(who=self.name))
        await self._ledger.put_control(
            Control(kind=BEGUN, key=row.id, body=body, seconds_left=seconds)
        )


def _command_argv(command: Sequence[str], order: Data) -> list[str]:
    """Return a command with the order's values; `{gpu}` is a name that nvidia-smi accepts."""
    subject = order.subject
    gpu = subject.uuid or (f"{subject.pci.removesuffix('.0')}.0" if subject.pci else subject.gpu)
    if gpu is None and any("{gpu}" in word for word in command):
        raise _failed("the command needs {gpu}, and the incident names no single GPU")
    values = {"node": order.node, "gpu": gpu}
    if (unsafe := unsafe_value(command, values)) is not None:
        raise _failed(unsafe)
    return fill(command, values)


def _failed(reason: str) -> SchedulerError:
    return SchedulerError(reason, "repair_failed", again=False)
