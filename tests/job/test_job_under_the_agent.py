"""A real job with a real agent: steps reach a witness, and its orders reach the ranks."""

import signal
import sys
from pathlib import Path

import pytest
from job_stage import WORLD
from sdk_fakes import until

sys.path.insert(0, str(Path(__file__).parent.parent / "collectors"))

from agent_site import Site

from outrider.snapshots.restore import usable_sets

pytestmark = [pytest.mark.real, pytest.mark.site, pytest.mark.slow]


@pytest.fixture
def site(tmp_path):
    started = Site(tmp_path, 1)
    started.start()
    until(started.socket.exists, 20)
    yield started
    started.close()


def _signals(site, kind, **data):
    found = [signal for signal in list(site.witnesses[0].signals) if signal.kind == kind]
    return [
        signal
        for signal in found
        if all(signal.data.get(key) == value for key, value in data.items())
    ]


def test_publishes_on_a_witness_order_after_the_agent_was_killed(
    stage, site, undisturbed, tmp_path
):
    pids = stage.start(tmp_path, agent=site.socket, DRILL_PACE=0.2)
    until(
        lambda: (
            {signal.rank for signal in _signals(site, "step") if signal.value >= 3}
            == set(range(WORLD))
        ),
        30,
    )
    site.processes[0].send_signal(signal.SIGKILL)
    site.processes[0].wait(10)
    site.start()
    reached = max(signal.value for signal in _signals(site, "step"))
    until(
        lambda: (
            {signal.rank for signal in _signals(site, "step") if signal.value > reached}
            == set(range(WORLD))
        ),
        30,
    )
    site.witnesses[0].order(
        number=1,
        id="o1",
        order="publish",
        job="j",
        ranks=tuple(range(WORLD)),
        fence=7,
        incident="i1",
        deadline_s=10.0,
    )
    committed = until(lambda: _signals(site, "snapshot", state="committed", fence=7), 20)[0]
    assert (
        committed.data["incident"] == "i1"
        and committed.data["attempt"] == 1
        and committed.value > reached - 2
    )
    assert stage.wait(pids) == [0] * WORLD
    saved = {
        snapshot.step: snapshot.manifest["cause"]
        for snapshot in usable_sets(tmp_path / "snapshots", "j").sets
    }
    assert saved[committed.value] == "emergency"
    assert stage.records(tmp_path) == undisturbed
    until(lambda: len(_signals(site, "process_exit")) == WORLD, 20)
    farewells = _signals(site, "process_exit")
    assert {signal.data.get("farewell") for signal in farewells} == {"end"}
