"""Kill the deliverer at random points: no action is lost or takes effect out of order."""

import random
from pathlib import Path

import pytest

from testbed.kill_loop import run_kill_loop, unreliable_answer

KILLS = 50


@pytest.mark.slow
@pytest.mark.real
async def test_no_action_is_lost_or_reordered_by_50_kills(
    leader, serve, ledger_section, secret_file
) -> None:
    chance = random.Random(5)
    receiver = await serve(await unreliable_answer(chance))
    outcome = await run_kill_loop(
        leader, receiver, Path(ledger_section.path), secret_file, KILLS, chance
    )
    assert outcome.kills == KILLS
    assert outcome.lost == []
    assert outcome.out_of_order == []
    assert len(receiver.effects) == len(outcome.put) == 3 * KILLS
