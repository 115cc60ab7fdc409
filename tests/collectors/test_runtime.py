"""Worker processes: collectors that hang, fail or crash do not affect others."""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from importlib.metadata import EntryPoint
from pathlib import Path
from unittest.mock import patch

import pytest
import runtime_samples

from collectors.agent.base.loop import EventLoop
from collectors.agent.supervisor import Supervisor
from collectors.runtime.discovery import DiscoveredCollectors, discover_collectors
from collectors.runtime.fork_server import restart_fork_server
from collectors.runtime.types import Collector, CollectorContext
from outrider.base.errors import InputError
from outrider.base.system.clock import ManualClock
from outrider.config.collectors import CollectorsSection
from outrider.signals import Signal

pytestmark = pytest.mark.real


class Bench:
    """A supervisor whose loop runs in a thread."""

    def __init__(self, folder: Path, kinds: list[type[Collector]]) -> None:
        self.mood = folder / "mood"
        self.signals: list[Signal] = []
        self.failures: list[BaseException] = []
        with patch.dict(os.environ, PYTHONPATH=str(Path(__file__).parent)):
            fork_server = restart_fork_server()
        self.loop = EventLoop(self.failures.append)
        context = CollectorContext(
            node="n1", boot="b", state_dir=str(folder), section=CollectorsSection()
        )
        self.supervisor = Supervisor(
            self.loop,
            fork_server,
            DiscoveredCollectors(
                kinds={kind.name: kind for kind in kinds},
                targets={kind.name: f"runtime_samples:{kind.__name__}" for kind in kinds},
                broken={"unloadable": "cannot be loaded: ImportError"},
            ),
            context,
            self.signals.append,
        )
        self.supervisor.start()
        self._thread = threading.Thread(target=self.loop.run)
        self._thread.start()

    def set(self, mood: str) -> None:
        temporary = self.mood.with_suffix(".new")
        temporary.write_text(mood)
        temporary.replace(self.mood)

    def wait(self, condition: Callable[[], object], seconds: float = 120.0) -> None:
        until = time.monotonic() + seconds
        while not condition():
            assert time.monotonic() < until, (self.supervisor.states, self.failures)
            time.sleep(0.01)

    def calls(self) -> list[Signal]:
        return [signal for signal in list(self.signals) if signal.kind == "driver_call"]

    def page(self) -> dict[str, list[tuple[dict[str, str], float]]]:
        return {family.name: family.samples for family in self.supervisor.families()}

    def close(self) -> None:
        if self._thread.is_alive():
            self.stop()
        assert not self.failures

    def stop(self) -> None:
        self.loop.stop()
        self._thread.join()
        self.supervisor.close()
        self.loop.close()


@pytest.fixture
def make_bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Bench]]:
    monkeypatch.setattr("collectors.agent.supervisor.CHECK_SECONDS", 0.05)
    benches: list[Bench] = []

    def make(*kinds: type[Collector]) -> Bench:
        benches.append(Bench(tmp_path, list(kinds)))
        return benches[-1]

    yield make
    for bench in benches:
        bench.set("")
        bench.close()


def test_pods_that_stay_the_same_are_passed_on_again_for_their_answers(make_bench) -> None:
    bench = make_bench(runtime_samples.InPod)
    found = []
    bench.supervisor.on_pods = found.append
    bench.wait(lambda: found.count(["uid"]) >= 2)


def test_readings_become_signals_and_metrics(make_bench: Callable[..., Bench]) -> None:
    bench = make_bench(runtime_samples.Steady)
    bench.wait(lambda: len(bench.signals) >= 3)
    assert bench.signals[0].kind == "gpu_count" and bench.signals[0].source == "steady"
    page = bench.page()
    assert page["outrider_gpus"] == [({"node": "n1"}, 8.0)]
    assert page["outrider_collector_success"][0][1] == 1.0


@pytest.mark.parametrize(
    ("mood", "success", "reason"),
    [
        ("error", False, "Input/output error"),
        ("bug", False, "ZeroDivisionError"),
        ("none", True, "nothing today"),
        ("absent", None, "no such device"),
    ],
)
def test_failed_and_missing_sources_are_not_shown_as_healthy(
    make_bench: Callable[..., Bench], tmp_path: Path, mood: str, success: bool | None, reason: str
) -> None:
    if mood == "absent":  # only a collector's start asks for that
        (tmp_path / "mood").write_text(mood)
    bench = make_bench(runtime_samples.Moody)
    if mood != "absent":
        bench.wait(lambda: bench.supervisor.states["moody"].success)
    bench.set(mood)
    state = bench.supervisor.states["moody"]
    bench.wait(lambda: reason in state.reason)
    assert state.success is success
    assert "outrider_gpus" not in bench.page()
    bench.set("")
    if mood != "absent":
        bench.wait(lambda: state.success and not state.reason)
        assert bench.page()["outrider_gpus"][0][1] == 2.0


def test_drops_unknown_metrics(make_bench: Callable[..., Bench]) -> None:
    bench = make_bench(runtime_samples.Moody)
    bench.set("strange")
    bench.wait(lambda: bench.page().get("outrider_gpus", [({}, 0.0)])[0][1] == 1.0)
    assert "outrider_no_such_metric" not in bench.page()


def test_reports_hung_call_and_keeps_other_collectors_running(
    make_bench: Callable[..., Bench],
) -> None:
    bench = make_bench(runtime_samples.Moody, runtime_samples.Steady)
    bench.wait(lambda: all(bench.supervisor.states[name].success for name in ("moody", "steady")))
    bench.set("stuck")
    bench.wait(bench.calls)
    call = bench.calls()[0]
    assert (call.gpu, call.data["call"], call.data["returned"]) == (
        3,
        "nvmlDeviceGetTemperature",
        False,
    )
    assert float(call.value) >= 2 * runtime_samples.DEADLINE_SECONDS
    bench.wait(lambda: bench.supervisor.states["moody"].success is False)
    bench.wait(lambda: [value for _, value in bench.page()["outrider_gpus"]] == [8.0])
    before = len(bench.signals)
    bench.wait(lambda: len(bench.signals) > before + 3)
    bench.set("")
    bench.wait(lambda: bench.calls()[-1].data["returned"])
    bench.wait(lambda: bench.supervisor.states["moody"].success)
    assert bench.supervisor.restarts == 0  # never killed in the middle of a call


def test_a_pause_of_the_whole_machine_is_no_hung_call(make_bench, tmp_path: Path) -> None:
    bench = make_bench(runtime_samples.Moody)
    bench.set("waits")
    bench.wait((tmp_path / "waiting").exists)
    bench.loop.stop()
    bench._thread.join()
    clock = bench.loop.clock = ManualClock(time.monotonic())
    with contextlib.closing(bench.loop), contextlib.closing(bench.supervisor):
        for seconds in (86_400, 1, 86_400, 1):
            clock.advance(seconds)
            bench.supervisor.check()
        assert bench.calls() == []
        for _ in range(int(runtime_samples.DEADLINE_SECONDS)):
            clock.advance(1)
            bench.supervisor.check()
        assert bench.calls()[0].value == pytest.approx(runtime_samples.DEADLINE_SECONDS, abs=1)


def test_restarted_agent_starts_no_second_worker_beside_a_hung_one(
    make_bench: Callable[..., Bench],
) -> None:
    first = make_bench(runtime_samples.Moody)
    first.wait(lambda: first.supervisor.states["moody"].success)
    first.set("stuck")
    first.wait(first.calls)
    first.stop()
    second = make_bench(runtime_samples.Moody)
    second.wait(second.calls)
    call = second.calls()[0]
    assert (call.gpu, call.data["returned"]) == (3, False)
    assert second.supervisor.restarts == 0 and all(
        child.pid == 0 for child in second.supervisor._workers
    )
    second.set("")
    second.wait(lambda: len(second.calls()) >= 2 and second.calls()[-1].data["returned"])
    second.wait(lambda: second.supervisor.states["moody"].success)


def test_kills_and_replaces_hung_worker_if_allowed(
    make_bench: Callable[..., Bench],
) -> None:
    bench = make_bench(runtime_samples.Killable)
    bench.wait(lambda: bench.supervisor.states["killable"].success)
    bench.set("stuck")
    bench.wait(
        lambda: (
            bench.supervisor.states["killable"].reason.endswith("exited with -9")
            or bench.supervisor.restarts
        )
    )
    bench.set("")
    bench.wait(lambda: bench.supervisor.restarts and bench.supervisor.states["killable"].success)


def test_collector_that_cannot_be_loaded_does_not_affect_others(
    make_bench: Callable[..., Bench], monkeypatch: pytest.MonkeyPatch
) -> None:
    points = [
        EntryPoint("gone", "collectors.no_such_module:X", "outrider.collectors"),
        EntryPoint("host", "collectors.host:Host", "outrider.collectors"),
    ]
    monkeypatch.setattr("importlib.metadata.entry_points", lambda group: points)
    found = discover_collectors({})
    assert list(found.kinds) == ["host"] and "no_such_module" in found.broken["gone"]
    bench = make_bench(runtime_samples.Steady)
    bench.wait(lambda: bench.supervisor.states["steady"].success)
    success = {
        labels["collector"]: value for labels, value in bench.page()["outrider_collector_success"]
    }
    assert success == {"steady": 1.0, "unloadable": 0.0}


def test_rejects_switch_for_unknown_collector() -> None:
    with pytest.raises(InputError, match="no collector nvlm"):
        discover_collectors({"nvlm": False})


def test_replaces_crashed_worker(make_bench: Callable[..., Bench], monkeypatch) -> None:
    # The check for a vanished process could come before the fork server's report of its exit.
    monkeypatch.setattr("collectors.agent.supervisor._alive", lambda _: True)
    bench = make_bench(runtime_samples.Moody)
    bench.wait(lambda: bench.supervisor.states["moody"].success)
    bench.set("crash")
    bench.wait(lambda: bench.supervisor.states["moody"].reason == "its process exited with 7")
    assert bench.supervisor.states["moody"].success is False
    bench.set("")
    bench.wait(lambda: bench.supervisor.states["moody"].success)
    assert bench.supervisor.restarts == 1


def test_sends_unchanged_result_again_after_a_hang(
    make_bench: Callable[..., Bench],
) -> None:
    """Unchanged results are normally sent once, but the agent discards them during a hang."""
    bench = make_bench(runtime_samples.Moody)
    state = bench.supervisor.states["moody"]
    bench.wait(lambda: [sample.value for sample in state.samples] == [2.0])
    bench.set("stuck")
    bench.wait(lambda: state.samples == [] and state.success is False)
    bench.set("")
    bench.wait(
        lambda: [sample.value for sample in state.samples] == [2.0] and state.success is True
    )


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_collector_in_the_agent_is_started_again_after_a_bug(
    make_bench: Callable[..., Bench], tmp_path: Path
) -> None:
    bench = make_bench(runtime_samples.InAgent)
    bench.wait(lambda: len(bench.signals) >= 3)
    assert (tmp_path / f"ended-in-{os.getpid()}").exists()
    assert bench.supervisor.restarts == 1
