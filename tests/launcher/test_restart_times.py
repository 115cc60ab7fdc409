"""The time of a restart is divided into phases without gap or overlap."""

import pytest

from outrider.launcher.messages import Downtime, Ended, Ping, RestartOrder
from outrider.launcher.restart_times import restart_phases
from outrider.protocol.start_times import Mark, Moment
from outrider.protocol.wire import Placement
from tests.launcher.test_coordinator import SimulatedJob


def marks(**seconds: tuple[float, float]) -> dict[Mark, Moment]:
    return {Mark[name]: Moment(int(t * 1e9), int(i * 1e9)) for name, (t, i) in seconds.items()}


def test_imports_are_taken_out_of_the_phase_in_which_they_occur() -> None:
    fast = marks(PROCESS=(11, 0), OPTIMIZER=(12, 0), FIRST_STEP=(40, 0))
    slow = marks(
        PROCESS=(11, 0),
        OPTIMIZER=(20, 6),
        RESTORE_BEGIN=(21, 6),
        RESTORE_END=(27, 7),
        FIRST_STEP=(40, 9),
    )
    phases = restart_phases(Downtime(1.5, 2, 0.5), 10 * 10**9, [fast, slow])
    assert str(phases) == (
        "34.00 s = detection 1.50 + saving 2.00 + start 1.50 + imports 9.00 + setup 4.00 + "
        "restore 5.00 + first step 11.00"
    )


def test_saving_begins_when_the_survivors_write() -> None:
    job = SimulatedJob(nodes=2)
    job.launchers["n0"].site_acts = True
    job.introduce(job.launchers["n0"])
    assert job.launchers["n0"].starts[0].downtime is None
    job.exit("n1", -9)
    job.wait(2)
    for _ in range(3):
        job.send("n0", Ping(writing=True))
        job.wait(1)
    job.send("n0", RestartOrder(attempt=1, fence=9))
    downtime = job.launchers["n0"].starts[1].downtime
    assert (downtime.detection_seconds, downtime.saving_seconds) == pytest.approx((2, 3))


@pytest.mark.parametrize("is_saved_early", [False, True])
def test_detection_of_a_hang_counts_from_the_last_step(is_saved_early) -> None:
    job = SimulatedJob(nodes=1)
    job.send("n0", Ping(writing=is_saved_early))
    job.wait(20)
    job.launchers["n0"].stuck = True
    job.send("n0", RestartOrder(attempt=1, fence=9))
    job.wait(1)
    job.launchers["n0"].attempt = 0
    job.send("n0", Ended(attempt=1, master_port=1, idle_seconds=31))
    downtime = job.launchers["n0"].starts[1].downtime
    assert (downtime.detection_seconds, downtime.saving_seconds) == pytest.approx((30, 1))


def test_restarts_of_a_site_are_not_called_those_of_max_restarts() -> None:
    job = SimulatedJob(nodes=1, max_restarts=0)
    job.send("n0", RestartOrder(attempt=1, fence=9, placement=Placement(failures=4)))
    job.exit("n0", 1)
    job.wait(1)
    assert job.launchers["n0"].finish.reason.endswith(
        "4 restarts in a row, and --max-restarts is 0"
    )
