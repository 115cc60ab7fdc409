"""Store operator commands in the ledger, and convert them into events for the leader."""

from dataclasses import dataclass, replace
from typing import Any, Final, cast

import msgspec

from detectors.core.rules.hosts.inventory import INVENTORY_FAULTS
from detectors.ledger.incident_record import iso
from detectors.ledger.protocol import CommandOrigin, Control, Ledger, encode_body
from detectors.ledger.views import IncidentView, read_leader_state
from outrider.incidents import OperatorEvent
from outrider.signals import Signal


@dataclass(frozen=True, slots=True)
class Lasting:
    """A command that lasts until it ends. `begin`, `end`: the events that the council gets."""

    begin: str
    end: str


#: Lasting commands by their kind in the ledger.
LASTING: Final = {
    "maintenance": Lasting("maintenance_on", "maintenance_off"),
    "pause": Lasting("pause", "resume"),
}
#: Event that ends a lasting command -> the command. The ledger has such an entry, with who ended it
#: and why, when the entry of the command itself is deleted already.
ENDS: Final = {lasting.end: kind for kind, lasting in LASTING.items()}
#: Commands about a job, and all that are carried out once.
JOB_COMMANDS: Final = frozenset({"restart", "move", "save"})
ONCE: Final = frozenset({"ack", "approve", "false_alarm", "release", "reset_brake", *JOB_COMMANDS})
#: How long they wait for a leader, seconds. A restart that comes much later would be a surprise.
ONCE_SECONDS: Final = 3600.0
RESTART_SECONDS: Final = 30.0
#: Credentials of one node that are refused; witnesses apply it, not the council.
REVOKED: Final = "revoked"
#: Entry for all witnesses that a node was released, and how long it stays, seconds: longer than
#: the signals that a restarted witness reads again.
RELEASED: Final = "released"
RELEASED_SECONDS: Final = 600.0
#: Entry with the signal that a part was accepted as it is. It stays as long.
ACCEPTED: Final = "part_accepted"
#: Entry that names the spares of a job's restart: witnesses believe them that they run the job.
MOVED: Final = "moved"
MOVED_SECONDS: Final = 3600.0
#: A maintenance window that has not begun. Its entry lasts until the end of the window.
PLANNED: Final = "maintenance_planned"
#: Who ends a maintenance window that ends by itself.
EXPIRED: Final = CommandOrigin(who="council", reason="its time is over")

#: Lasting commands in force, by kind and key.
InForce = dict[tuple[str, str], Control]


@dataclass(frozen=True, slots=True)
class CouncilCommand:
    """A command for the council. `entry`: the ledger's entry to delete when it is carried out."""

    event: OperatorEvent
    entry: Control | None = None


async def put_command(ledger: Ledger, kind: str, target: str, origin: CommandOrigin) -> None:
    """Write a command that is carried out once."""
    seconds = RESTART_SECONDS if kind in JOB_COMMANDS else ONCE_SECONDS
    command = Control(kind=kind, key=target, body=encode_body(origin), seconds_left=seconds)
    await ledger.put_control(command)
    if kind == "release":  # the leader deletes the command; every witness must read this
        await ledger.put_control(replace(command, kind=RELEASED, seconds_left=RELEASED_SECONDS))


async def begin_if_due(ledger: Ledger, planned: Control) -> None:
    """Begin a planned maintenance once its time has come. The leader calls this."""
    if (planned.origin.wall or "") <= iso(ledger.clock.wall()):
        await ledger.put_control(replace(planned, kind="maintenance"))
        await ledger.put_control(replace(planned, seconds_left=0))


async def forget_xids(ledger: Ledger, dismissed: IncidentView, origin: CommandOrigin) -> None:
    """After a false alarm, let the witnesses forget the faults of its node, as after a release.

    They would take its next Xid for a repetition. A node with another fault keeps what is known.
    """
    node = dismissed.subject.node
    if node is None or all(piece.kind != "xid" for piece in dismissed.evidence):
        return
    council = read_leader_state((await ledger.leader_state()).council)
    if set(council.node_faults.get(node, ())) <= {dismissed.incident}:
        body = encode_body(origin)
        await ledger.put_control(
            Control(kind=RELEASED, key=node, body=body, seconds_left=RELEASED_SECONDS)
        )


async def accept_part(ledger: Ledger, dismissed: IncidentView) -> None:
    """After a false alarm about a port or a GPU, let the witnesses expect it as it is."""
    part = dismissed.subject
    for kind, faults in INVENTORY_FAULTS.items():
        if dismissed.fault in faults:
            signal = Signal(
                t=0.0,
                kind=ACCEPTED,
                value=kind,
                node=part.node,
                nic=part.nic,
                port=part.port,
                pci=part.pci,
            )
            body = msgspec.Raw(msgspec.json.encode(signal))
            await ledger.put_control(
                Control(
                    kind=ACCEPTED, key=dismissed.incident, body=body, seconds_left=RELEASED_SECONDS
                )
            )


def read_commands(controls: list[Control], before: InForce) -> tuple[list[CouncilCommand], InForce]:
    """Return the commands given since the last call, and the lasting ones in force now.

    These are single commands, and lasting ones that began, ended, or were given again by someone
    else or for another reason.
    """
    commands = [
        CouncilCommand(_event(control.kind, control), control)
        for control in controls
        if control.kind in ONCE
    ]
    in_force = {
        (control.kind, control.key): control for control in controls if control.kind in LASTING
    }
    ends = {
        (ENDS[control.kind], control.key): control for control in controls if control.kind in ENDS
    }
    for control_key, end in ends.items():
        # Otherwise the end was written and the command itself is about to be deleted.
        if control_key not in in_force or in_force[control_key].number > end.number:
            commands.append(CouncilCommand(_event(end.kind, end), end))
    for control_key, control in before.items():
        if control_key not in in_force and control_key not in ends:
            origin = EXPIRED if control.kind == "maintenance" else CommandOrigin()
            expired = replace(control, body=encode_body(origin))
            commands.append(CouncilCommand(_event(LASTING[control.kind].end, expired)))
    for control_key, control in in_force.items():
        known = before.get(control_key)
        if (
            known is None
            or known.body != control.body
            or (control_key in ends and control.number > ends[control_key].number)
        ):
            commands.append(CouncilCommand(_event(LASTING[control.kind].begin, control)))
    return commands, in_force


def _event(kind: str, control: Control) -> OperatorEvent:
    origin = control.origin
    return OperatorEvent(
        kind=cast(Any, kind),  # the tables above have only kinds of operator events
        target=control.key,
        who=origin.who,
        reason=origin.reason,
        node=origin.nodes[0] if origin.nodes else "",
    )
