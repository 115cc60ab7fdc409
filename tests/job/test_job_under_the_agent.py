"""A real job with a real agent: steps reach a witness, and its orders reach the ranks."""

import sys
from pathlib import Path

import pytest
from job_stage import WORLD

sys.path.insert(0, str(Path(__file__).parent.parent / "collectors"))

from agent_site import Site
from support.launchers import SECONDS, until

from outrider.snapshots.restore import usable_sets

pytestmark = [pytest.mark.real, pytest.mark.slow, pytest.mark.xdist_group("stage")]


@pytest.fixture
def site(tmp_path):
    started = Site(tmp_path, 1)
    started.start()
    until(started.socket.exists)
    yield started
    started.close()


def _signals(site, kind, **data):
    found = [signal for signal in list(site.witnesses[0].signals) if signal.kind == kind]
    return [
        signal
        for signal in found
        if all(signal.data.get(key) == value for key, value in data.items())
    ]


def _have_finished(site, step):
    steps = _signals(site, "step")
    return {signal.rank for signal in steps if signal.value >= step} == set(range(WORLD))


def test_publishes_on_a_witness_order_after_the_agent_was_killed(
    stage, site, undisturbed, tmp_path
):
    pids = stage.start(tmp_path, agent=site.socket, HOLD="0 5,9 data")
    until(lambda: _have_finished(site, 4))
    site.processes[0].kill()
    site.processes[0].wait()
    stage.release(tmp_path, 5)
    site.start()
    until(lambda: _have_finished(site, 8))
    site.witnesses[0].order(
        number=1,
        id="o1",
        order="publish",
        job="j",
        ranks=tuple(range(WORLD)),
        fence=7,
        incident="i1",
        deadline_s=SECONDS,
    )
    committed = until(lambda: _signals(site, "snapshot", state="committed", fence=7))[0]
    assert (
        committed.data["incident"] == "i1"
        and committed.data["attempt"] == 1
        and committed.value >= 8
    )
    stage.release(tmp_path, 9)
    assert stage.wait(pids) == [0] * WORLD
    saved = {
        snapshot.step: snapshot.manifest["cause"]
        for snapshot in usable_sets(tmp_path / "snapshots", "j").sets
    }
    assert saved[committed.value] == "emergency"
    assert stage.records(tmp_path) == undisturbed
    until(lambda: len(_signals(site, "process_exit")) == WORLD)
    farewells = _signals(site, "process_exit")
    assert {signal.data.get("farewell") for signal in farewells} == {"end"}
