"""The audit of lasting commands: who gave, repeated or ended one, and why."""

import pytest
from witness_doubles import Office

from detectors.ledger.protocol import Control
from testbed.stored_incidents import encoded

ORDERS = pytest.mark.parametrize(
    ("kind", "key", "begins", "ends"),
    [("pause", "*", "pause", "resume"), ("maintenance", "n2", "maintenance_on", "maintenance_off")],
)


async def put_command(
    office: Office, kind: str, key: str, who: str, why: str, seconds: float | None = None
) -> None:
    await office.ledger.put_control(
        Control(kind=kind, key=key, body=encoded({"who": who, "reason": why}), seconds_left=seconds)
    )


async def audited(office: Office) -> list[tuple[str, str, str]]:
    entries = await office.ledger.audit()
    return [(entry.who, entry.what, str(entry.why)) for entry in reversed(entries)]


@ORDERS
async def test_audits_who_ended_a_command_not_who_began_it(
    office: Office, kind: str, key: str, begins: str, ends: str
) -> None:
    await put_command(office, kind, key, "ann", "a storm")
    await office.turn()
    await put_command(office, ends, key, "bob", "all is well", 60.0)
    await office.turn()
    assert len(await audited(office)) == 1, "the order still stands: its end is being written"
    await put_command(office, kind, key, "bob", "all is well", 0)
    await office.turn()
    await office.turn()
    assert await audited(office) == [("ann", begins, "a storm"), ("bob", ends, "all is well")]
    assert await office.ledger.controls() == []


@ORDERS
async def test_audits_a_repeated_command_with_its_reason(
    office: Office, kind: str, key: str, begins: str, ends: str
) -> None:
    await put_command(office, kind, key, "ann", "a storm")
    await office.turn()
    await put_command(office, kind, key, "bob", "the storm goes on")
    await office.turn()
    await office.turn()
    assert await audited(office) == [
        ("ann", begins, "a storm"),
        ("bob", begins, "the storm goes on"),
    ]


@ORDERS
async def test_handles_an_end_and_a_new_command_in_one_turn(
    office: Office, kind: str, key: str, begins: str, ends: str
) -> None:
    await put_command(office, kind, key, "ann", "a storm")
    await office.turn()
    await put_command(office, ends, key, "bob", "well", 60.0)
    await put_command(office, kind, key, "bob", "well", 0)
    await put_command(office, kind, key, "ann", "a storm")
    await office.turn()
    assert [what for _, what, _ in await audited(office)] == [begins, ends, begins]


async def test_a_maintenance_window_that_expires_is_ended_by_the_council(office: Office) -> None:
    await put_command(office, "maintenance", "n2", "ann", "a new fan")
    await office.turn()
    await office.ledger.put_control(
        Control(kind="maintenance", key="n2", body=encoded({}), seconds_left=0)
    )  # as the ledger drops it
    await office.turn()
    assert await audited(office) == [
        ("ann", "maintenance_on", "a new fan"),
        ("council", "maintenance_off", "its time is over"),
    ]
