"""An attacker with the credential of one node harms no other node and no job elsewhere.

`OUTRIDER_HOSTILE_REQUESTS=100000` sends more than the few thousand of a usual run.
"""

import math
import os
import random
from pathlib import Path

import msgspec
import pytest
from support.hostile_node import (
    ATTACKER,
    ILL_TYPED,
    STYLES,
    AttackedSite,
    attack,
    joining,
    many_names,
)

from detectors.ledger.protocol import Control
from outrider.signals import Signal, encode_batch

REQUESTS = int(os.environ.get("OUTRIDER_HOSTILE_REQUESTS", "2500"))
A_SEED = 500
LOST_GPU = Signal(t=0.0, kind="xid", node="n4", gpu=0, value=79)


@pytest.mark.slow
@pytest.mark.sampled(count=3)
@pytest.mark.parametrize("seed", range(math.ceil(REQUESTS / A_SEED)))
async def test_no_request_of_one_node_harms_others(tmp_path: Path, seed: int) -> None:
    style = STYLES[seed % len(STYLES)]
    assert await attack(tmp_path, seed, A_SEED, style, hangs=seed % 2 == 1) == []


async def test_the_same_report_counts_with_the_credential_of_its_node(tmp_path: Path) -> None:
    """Otherwise the test above could not fail."""
    site = AttackedSite(tmp_path, "site")
    by_uuid = Signal(t=0.0, kind="xid", uuid="GPU-n4", value=79)
    async with site.running():
        for credential in (ATTACKER, "n4"):
            await site.send(credential, [LOST_GPU, by_uuid])
            await site.live()
            assert any(site.harm()) == (credential == "n4")


@pytest.mark.parametrize("style", STYLES)
async def test_a_node_joins_no_job_that_runs_elsewhere(tmp_path: Path, style: str) -> None:
    site = AttackedSite(tmp_path, style)
    async with site.running():
        await site.start_jobs()
        for seed in range(100):
            await site.send(ATTACKER, joining(random.Random(seed)))
        await site.live()
        assert list(site.harm()) == []


@pytest.mark.parametrize("kind", ["job", "step"])
async def test_invented_jobs_displace_no_other(tmp_path: Path, kind: str) -> None:
    site = AttackedSite(tmp_path, "members")
    async with site.running():
        await site.start_jobs()
        assert await site.send(ATTACKER, many_names(kind, 0, 1100)) == 200
        assert not site.witness.recent_state.is_gone(site.foreign_key)
        await site.live()
        assert list(site.harm()) == []


async def test_ill_typed_jobs_are_not_stored(tmp_path: Path) -> None:
    site = AttackedSite(tmp_path, "site")
    async with site.running():
        for key in ("slots", "members", "fence", "launch", "groups", "limits", "spares", "other"):
            for attempt, value in enumerate(ILL_TYPED):
                data = {"slots": [[ATTACKER, 0]], key: value}
                job = Signal(t=0, kind="job", job=key, value=attempt, data=data)
                await site.send(ATTACKER, [job])
            await site.live()
        assert list(site.harm()) == []
    async with site.running():
        await site.live()
        assert list(site.harm()) == []


@pytest.mark.parametrize(
    "body",
    [
        b'{"t":1,"kind":"job","job":"x","value":1,"data":{"slots":[["n1","x"]]}}',
        b'{"t":null,"kind":"job"}',
        b'{"t":1,"kind":"xid"}',
        b"[]",
    ],
)
async def test_a_witness_decides_despite_a_malformed_stored_job(
    tmp_path: Path, body: bytes
) -> None:
    site = AttackedSite(tmp_path, "site")
    async with site.running():
        await site.witness.ledger.put_control(Control(kind="job", key="x", body=msgspec.Raw(body)))
        await site.live()
    async with site.running():
        await site.send("n4", [LOST_GPU])
        await site.live()
        assert site.witness.engine.errors
        assert await site.witness.ledger.incidents()


@pytest.mark.parametrize("count", [15, 2_000, 60_000, 66_000])
async def test_no_batch_uses_up_the_rate_of_other_nodes(tmp_path: Path, count: int) -> None:
    site = AttackedSite(tmp_path, "site")
    body = msgspec.msgpack.encode([{"t": 0, "kind": "power"}] * count)
    async with site.running():
        while (status := await site.send(ATTACKER, body)) == 200:
            pass
        assert await site.send("n4", encode_batch([LOST_GPU])) == 200
        assert await site.send(ATTACKER, body[:-1]) == status, "refused before it is decoded"
        assert site.witness.intake.counts["taken"] < 2_100
