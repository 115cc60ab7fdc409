"""Requests stay within slurmctld's rate limit, and orders do not wait behind polls."""

import asyncio
import time

import pytest

from alerts.schedulers import slurm_api
from alerts.schedulers.slurm_rate import RequestLimit, parse_limit
from drills.harness.virtual_time import VirtualLoop
from outrider.config.targets import SlurmTarget

CONFIG = "SlurmUser               = slurm(64030)\nSlurmctldParameters     = {}\n"


@pytest.mark.parametrize(
    ("parameters", "user", "limit"),
    [
        ("(null)", "outrider", None),
        ("rl_enable", "slurm", None),
        ("enable_configless,RL_enable", "outrider", RequestLimit(30, 2, 1)),
        ("rl_enable,rl_bucket_size=50,rl_refill_period=10", "outrider", RequestLimit(50, 2, 10)),
    ],
)
def test_the_limit_is_read_from_slurms_configuration(parameters, user, limit):
    assert parse_limit(CONFIG.format(parameters), user) == limit


def test_slurm_refuses_no_request_and_a_drain_goes_ahead_of_polls(monkeypatch):
    sent = []

    async def call(self, *words, program=""):
        sent.append(time.monotonic())
        return CONFIG.format("rl_enable")

    async def play():
        target = SlurmTarget(name="slurm")
        polls = slurm_api.make_api(target, is_poll=True)
        waiting = asyncio.gather(*(polls.command("ping") for _ in range(100)))
        await asyncio.sleep(20)
        asked_t = time.monotonic()
        for _ in range(4):
            await slurm_api.make_api(target).update("NodeName=n1", "State=DRAIN")
        delay = time.monotonic() - asked_t
        await waiting
        return delay

    monkeypatch.setattr(slurm_api.ScontrolApi, "_call", call)
    monkeypatch.setattr(slurm_api, "_own_user", lambda: "outrider")
    monkeypatch.setattr(slurm_api, "_BUDGETS", {})
    assert VirtualLoop().run(play()) < 0.1
    tokens, second = 30, int(sent[0])
    for t in sent:  # slurmctld's own arithmetic, with two requests for each command
        tokens, second = min(30, tokens + 2 * (int(t) - second)) - 2, int(t)
        assert tokens >= -1  # the configuration takes one
    assert len(sent) == 105
