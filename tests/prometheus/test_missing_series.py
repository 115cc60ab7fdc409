"""Series that a store lacks, for whatever reason, may page but never take a node out."""

import json
import random
from collections.abc import Callable, Iterator
from contextlib import asynccontextmanager

import msgspec
import pytest
from aiohttp import web
from click.testing import CliRunner

from detectors.inspect.command import inspect
from detectors.prometheus.answers import ResultSeries
from detectors.prometheus.node_signals import NodeSignals
from detectors.replay.runner import Replay
from detectors.witness.sources.prometheus_watch import PrometheusWatch
from outrider.base.system.clock import ManualClock
from outrider.config.policy import FaultRule, Policy
from outrider.config.prometheus import PrometheusSection
from outrider.incidents import Action, IncidentChange
from outrider.model.fleet import Fleet, Job, Node
from outrider.signals import Signal

TEMP, XID = "DCGM_FI_DEV_GPU_TEMP", "DCGM_FI_DEV_XID_ERRORS"
END = 3600
NODE = Node(node="n1", gpus=4, nics={"mlx5_0": "leaf", "mlx5_1": "leaf"})
FLEET = Fleet(nodes=(NODE,), jobs=(Job(job="j1", slots=(("n1", 0),)),), witnesses=("w1",))


def series(name: str, value: float, *spans: tuple[int, int], **labels: str) -> ResultSeries:
    """Return a sample every 15 s within the spans; without any, throughout."""
    times = [t for start, end in spans or [(0, END)] for t in range(start, end, 15)]
    metric = {"__name__": name, "instance": "n1:9400", "Hostname": "n1", **labels}
    return ResultSeries(metric, [(float(t), str(value)) for t in times])


def gpu(index: int, *spans: tuple[int, int], name: str = TEMP, value: int = 60, **labels: str):
    return series(name, value, *spans, **{"gpu": str(index), "UUID": f"GPU-{index}", **labels})


def gpus(*indexes: int) -> list[ResultSeries]:
    return [gpu(index) for index in indexes]


def between(series: ResultSeries, start: float, end: float) -> ResultSeries:
    return ResultSeries(
        series.metric, [point for point in series.values if start < point[0] <= end]
    )


class Site:
    """A witness in mode `act`."""

    def __init__(self, faults: dict[str, FaultRule] | None = None) -> None:
        self._replay = Replay(FLEET, Policy(mode="act", faults=faults or {}))
        self._decisions: list[IncidentChange | Action] = []

    def observe(self, signal: Signal) -> None:
        self._decisions += self._replay.feed(signal)

    def watch(
        self, store: list[ResultSeries], hidden: Callable[[int], list[ResultSeries]] | None = None
    ):
        """Read the store every 30 s. `hidden`: what a partial answer at a time leaves out."""
        signals = NodeSignals("n1", NODE)
        for now in range(120, END, 30):
            left_out = hidden(now) if hidden else []
            piece = [between(series, now - 600, now) for series in store if series not in left_out]
            for reading in signals.read(piece, is_partial=bool(left_out), with_gauges=False):
                self.observe(msgspec.structs.replace(reading.signal, t=float(now)))
        return self

    def faults(self) -> set[tuple[str, str]]:
        changes = (decision for decision in self._decisions if isinstance(decision, IncidentChange))
        return {
            (change.fault, change.response) for change in changes if change.event == "confirmed"
        }

    def takes_out(self) -> bool:
        actions = {decision.action for decision in self._decisions if isinstance(decision, Action)}
        return bool(actions & {"drain", "quarantine", "restart", "repair"})


HEALTHY = {
    "a new pod follows another replica": [
        *gpus(0, 1, 2),
        gpu(3, (0, 900)),
        gpu(3, (907, END), pod="a"),
    ],
    "each GPU has its own times": [gpu(index, (3 * index, END)) for index in range(4)],
    "MIG is switched on": [
        *gpus(0, 1, 2),
        gpu(3, (0, 900)),
        *(gpu(3, (900, END), GPU_I_ID=instance) for instance in "12"),
    ],
    "MIG is switched off": [*gpus(0, 1, 2), gpu(3, (0, 900), GPU_I_ID="1"), gpu(3, (900, END))],
    "old and new labels overlap": [
        series
        for at in range(4)
        for series in (gpu(at, (0, 1200)), gpu(at, (900, END), UUID=f"x{at}"))
    ],
    "one gauge ends": [*gpus(0, 1, 2), gpu(3, (0, 900)), gpu(3, name="DCGM_FI_DEV_POWER_USAGE")],
    "an old Xid follows another replica": [*gpus(0, 1, 2, 3), gpu(0, (7, END), name=XID, value=79)],
    "an old Xid is repeated for MIG": [
        *gpus(0, 1, 2, 3),
        gpu(0, (0, 900), name=XID, value=79),
        gpu(0, (900, END), name=XID, value=79, GPU_I_ID="1"),
    ],
}


@pytest.mark.parametrize("case", HEALTHY)
def test_other_times_and_labels_are_no_loss(case: str) -> None:
    assert Site().watch(HEALTHY[case]).faults() == set()


@pytest.mark.parametrize("span", [(0, END), (0, 1500), (600, 2400)])
def test_absence_in_partial_answers_proves_nothing(span: tuple[int, int]) -> None:
    left_out = [gpu(3), gpu(0, name=XID, value=79)]
    store = [*gpus(0, 1, 2), *left_out]
    site = Site().watch(store, lambda now: left_out if span[0] <= now < span[1] else [])
    # An Xid whose series no complete answer has lacked may be new, or may be old.
    assert site.faults() == ({("gpu.fallen_off_bus", "page")} if span == (0, 1500) else set())
    assert not site.takes_out()


def test_a_gpu_without_series_pages_and_no_more() -> None:
    site = Site().watch([*gpus(0, 1, 2), gpu(3, (0, 900))])
    assert site.faults() == {("gpu.missing", "page")}
    assert not site.takes_out()


def test_an_xid_that_is_back_after_a_long_absence_pages_and_no_more() -> None:
    site = Site().watch([*gpus(0, 1, 2, 3), gpu(0, (0, 600), (2400, END), name=XID, value=79)])
    assert site.faults() == {("gpu.fallen_off_bus", "page")}
    assert not site.takes_out()


@pytest.mark.parametrize("response", ["drain", "restart"])
def test_a_policy_does_not_make_an_action_of_a_missing_series(response: str) -> None:
    faults = dict.fromkeys(("gpu.missing", "gpu.fallen_off_bus"), FaultRule(response=response))
    hidden_xid = gpu(0, (0, 600), (2400, END), name=XID, value=79)
    for store in ([*gpus(0, 1, 2), gpu(3, (0, 900))], [*gpus(0, 1, 2, 3), hidden_xid]):
        site = Site(faults).watch(store)
        assert site.faults() and not site.takes_out()


@pytest.mark.parametrize("xid_t", [900, 1500])
def test_an_xid_is_a_second_source(xid_t: int) -> None:
    store = [*gpus(0, 1, 2), gpu(3, (0, 900)), gpu(3, (xid_t, END), name=XID, value=79)]
    assert Site().watch(store).takes_out()


COUNT = {"name": "DCGM_EXP_XID_ERRORS_COUNT", "value": 1, "xid": "79"}
OLD_XID = gpu(0, name=XID, value=79)


@pytest.mark.parametrize(
    ("added", "acts"),
    [
        ([gpu(at, (1500, END), name=XID, value=79 * (at == 1)) for at in range(4)], False),
        ([OLD_XID, gpu(0, (1500, END), **COUNT, window_size_in_ms="86400000")], False),
        ([OLD_XID, gpu(0, (1500, 1800), **COUNT, window_size_in_ms="300000")], True),
    ],
)
def test_an_old_xid_in_a_metric_that_begins_to_be_stored_only_pages(added, acts) -> None:
    site = Site().watch([*gpus(0, 1, 2, 3), *added])
    assert site.faults() and bool(site.takes_out()) == acts


def test_a_new_xid_in_a_partial_answer_acts() -> None:
    store = [*gpus(0, 1, 2, 3), gpu(0, (1500, END), name=XID, value=79)]
    assert Site().watch(store, lambda now: gpus(3) if now > 600 else []).takes_out()


def test_an_agent_that_misses_a_gpu_acts_and_a_store_does_not_take_that_back() -> None:
    site = Site()
    for t, source in enumerate(["nvml", "nvml", "prometheus"]):
        data = {"expected": 4}
        site.observe(Signal(t=t, kind="gpu_count", node="n1", value=3, data=data, source=source))
    assert site.faults() == {("gpu.missing", "drain")}
    assert site.takes_out()


def healthy_node() -> Iterator[ResultSeries]:
    for index in range(4):
        yield gpu(index)
        yield gpu(index, name="DCGM_FI_DEV_ECC_DBE_VOL_TOTAL", value=2)
        yield gpu(index, name=XID, value=79 if index == 0 else 0)
    for device in NODE.nics:
        yield series("node_infiniband_state_id", 4, device=device, port="1")
        yield series("node_infiniband_rate_bytes_per_second", 5e10, device=device, port="1")
        yield series("node_infiniband_link_downed_total", 3, device=device, port="1")
    yield series("node_boot_time_seconds", 1)


@pytest.mark.slow(quick=["0", "1", "2"])
@pytest.mark.sampled(count=3)
@pytest.mark.parametrize("seed", range(20))
def test_no_series_that_a_store_drops_without_a_warning_take_a_node_out(seed: int) -> None:
    rng = random.Random(seed)
    store = []
    for series in healthy_node():
        start, end = sorted(rng.uniform(100, END) for _ in range(2))
        kept = [point for point in series.values if not start < point[0] < end]
        store.append(ResultSeries(series.metric, kept) if rng.random() < 0.7 else series)
    assert not Site().watch(store).takes_out()


@pytest.mark.parametrize(
    ("envelope", "expected"),
    [
        ({}, ["page"]),
        ({"warnings": ["PromQL info: metric might not be a counter"]}, ["page"]),
        ({"isPartial": True}, []),
        ({"warnings": ["receive series from store-2: connection refused"]}, []),
    ],
)
async def test_both_ways_to_flag_an_answer_reach_inspect_and_witnesses(
    envelope: dict, expected: list[str]
) -> None:
    store = [*gpus(0, 1, 2), gpu(3, (0, 900))]

    def answer(result: list[ResultSeries]) -> dict:
        data = {"resultType": "matrix", "result": msgspec.to_builtins(result)}
        return {"status": "success", "data": data, **envelope}

    saved = json.dumps(answer(store))
    done = CliRunner().invoke(inspect, ["-", "--json"], input=saved, standalone_mode=False)
    assert [json.loads(line)["response"] for line in done.stdout.splitlines()[:-1]] == expected

    async def respond(request: web.Request) -> web.Response:
        if "query" not in request.query:
            return web.json_response({"status": "success", "data": [TEMP]})
        now = float(request.query["time"])
        if "__name__" in request.query["query"]:
            return web.json_response(answer([between(series, now - 600, now) for series in store]))
        return web.json_response(answer([ResultSeries(store[0].metric, value=(now, "4"))]))

    site = Site()
    clock = ManualClock(600)
    async with served(respond) as url:
        watch = PrometheusWatch(PrometheusSection(url=url), FLEET, 0.85, clock, (), site.observe)
        for _ in range(8):
            await watch.read()
            clock.advance(120)
        await watch.close()
    assert [response for _, response in site.faults()] == expected


@asynccontextmanager
async def served(respond):
    app = web.Application()
    app.router.add_get("/{path:.*}", respond)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


@pytest.mark.parametrize("blank", [float("nan"), 2147483634])
def test_an_exporter_without_values_is_a_blind_spot_and_no_fault(tmp_path, blank) -> None:
    def saved(*blank_gpus: int):
        rows = [gpu(index, (0, 600)) for index in range(2)]
        for index, row in enumerate(rows):
            row.values += gpu(index, (600, END), value=blank if index in blank_gpus else 60).values
        path = tmp_path / "answer.json"
        data = {"resultType": "matrix", "result": rows}
        path.write_bytes(msgspec.json.encode({"status": "success", "data": data}))
        return CliRunner().invoke(inspect, [str(path)], standalone_mode=False)

    result = saved(0, 1)
    assert (result.return_value, "0 incidents" in result.output) == (2, True)
    assert "NaN or blank" in result.output
    assert "NaN or blank" not in saved(0).output


def test_an_exporter_is_blind_only_while_its_values_stay_away() -> None:
    signals = NodeSignals("n1")
    reasons = []
    for start, end, value in ((0, 60, "NaN"), (60, 600, "NaN"), (600, 660, 60)):
        signals.read([gpu(0, (start, end), value=value)])
        reasons.append(bool(signals.gpu_blind_reason))
    assert reasons == [False, True, False]


@pytest.mark.parametrize(
    ("has_temperature", "is_partial", "states"),
    [(True, True, 4), (False, True, 3), (False, False, 4)],
)
def test_a_clock_is_not_judged_while_the_store_may_hide_what_explains_it(
    has_temperature: bool, is_partial: bool, states: int
) -> None:
    clocks = [gpu(index, name="DCGM_FI_DEV_SM_CLOCK", value=1100) for index in range(4)]
    piece = [*clocks, *gpus(*range(3 + has_temperature))]
    signals = [x.signal for x in NodeSignals("n1", NODE).read(piece, is_partial=is_partial)]
    assert {signal.gpu for signal in signals if signal.kind == "gpu_state"} == set(range(states))


def test_a_mount_that_hangs_is_over_when_it_is_unmounted() -> None:
    name = "node_filesystem_device_error"
    piece = [
        series(name, 0, mountpoint="/"),
        series(name, 0, (0, 600), mountpoint="/ckpt"),
        series(name, 1, (600, 1200), mountpoint="/ckpt"),
    ]
    readings = NodeSignals("n1").read(piece)
    assert [(x.signal.t, x.lasts) for x in readings] == [(600, True), (1200, False)]


def test_a_port_of_the_fleet_is_blind_only_while_it_has_no_series() -> None:
    store = [
        series("node_infiniband_state_id", 4, device="mlx5_0", port="1"),
        series("node_infiniband_state_id", 4, (1200, END), device="mlx5_1", port="1"),
    ]
    signals = NodeSignals("n1", NODE)
    blind = []
    for now in (120, 600, 1100, 1300):
        signals.read([between(own, now - 600, now) for own in store])
        blind.append(len(list(signals.parts.lasting())))
    assert blind == [0, 1, 1, 0]
