"""Which jobs `attach` saves, and which it only watches; it never raises and never disturbs them."""

import contextlib
import dataclasses
import math
import random
import signal
import threading
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from sdk_fakes import FakeAgent, other_ranks_hold_the_same, until
from support.time_limits import LONG

import outrider
from outrider.sdk.settings import RankIdentity, RunOptions
from outrider.sdk.watch import compute_timer
from outrider.snapshots import RestoreError, replicas
from outrider.snapshots.restore import newest_step

FAST = dataclasses.replace(LONG, poll_seconds=0.005, hold_seconds=1.0)
#: The tests start one rank only, so `close` would wait in vain for the others.
WITHOUT_PEERS = dataclasses.replace(FAST, patience_seconds=0.2, publish_seconds=0.2)


class Wrapper:
    """An optimizer wrapped like Accelerate does: all but the hooks is the inner one's."""

    def __init__(self, optimizer):
        self.optimizer = optimizer

    @property
    def param_groups(self):
        return self.optimizer.param_groups

    def step(self):
        self.optimizer.step()

    def zero_grad(self):
        self.optimizer.zero_grad()

    def state_dict(self):
        return self.optimizer.state_dict()


class WithAdditionalState(Wrapper):
    def state_dict(self):
        return {**super().state_dict(), "slow_weights": {}}


class Gathering(torch.optim.SGD):
    """Each call of `state_dict` gathers the state from all ranks."""

    def state_dict(self):
        state = super().state_dict()
        return {**state, "state": {0: {"moments": torch.zeros(4)}}}


class Partitioned(torch.optim.SGD):
    """Like ZeroRedundancyOptimizer: no rank has the state until all have gathered it."""

    def state_dict(self):
        raise RuntimeError("Optimizer state has not been consolidated on this rank.")


class Computing(torch.nn.Linear):
    """Like quantised layers: `state_dict` computes values."""

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[prefix + "scale"] = self.weight.abs().max()


@pytest.fixture
def attach(tmp_path):
    runs = []

    def make(**given):
        identity = given.pop(
            "place", RankIdentity(job="j", root=tmp_path, world=given.pop("world", 1))
        )
        options = RunOptions(
            save_every_steps=given.pop("save_every_steps", 2),
            shards=given.pop("shards", 1),
            limits=FAST if identity.world == 1 else WITHOUT_PEERS,
        )
        runs.append(outrider.attach(place=identity, plan=options, **given))
        return runs[-1]

    yield make
    for run in runs:
        run.close()


@pytest.fixture
def agent(tmp_path_factory):
    fake = FakeAgent(tmp_path_factory.mktemp("agent")).start()
    yield fake
    fake.stop()


def train(run, model, optimizer, steps=4, loss=None):
    for _ in range(steps):
        with run.step() as step:
            optimizer.zero_grad()
            value = model(torch.ones(1, 4)).square().mean()
            value.backward()
            optimizer.step()
            step.report(loss=value.item() if loss is None else loss)


def linear():
    return torch.nn.Linear(4, 4)


@pytest.mark.parametrize(
    ("model", "optimizer", "reason"),
    [
        (
            linear,
            lambda model: WithAdditionalState(torch.optim.SGD(model.parameters(), lr=0.1)),
            "additional state",
        ),
        (lambda: None, lambda _: torch.optim.SGD(linear().parameters()), "pass it as `model=`"),
        (linear, lambda model: Gathering(model.parameters(), lr=0.1), "computes new tensors"),
        (
            linear,
            lambda model: Partitioned(model.parameters(), lr=0.1),
            "Partitioned.state_dict() cannot be called",
        ),
        (
            linear,
            lambda model: SimpleNamespace(step=lambda: None, zero_grad=lambda: None),
            "no step hooks",
        ),
        (linear, lambda model: 5, "no step hooks"),
        (
            lambda: Computing(4, 4),
            lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
            "scale is computed",
        ),
        (lambda: "a model", lambda model: None, "cannot be read"),
    ],
    ids=[
        "slow weights",
        "no model",
        "gathers",
        "partitioned",
        "no torch optimizer",
        "a number",
        "computed state",
        "a string",
    ],
)
def test_watches_a_job_that_cannot_be_saved_and_logs_the_reason_once(
    attach, sdk_log, tmp_path, model, optimizer, reason
):
    model = model()
    optimizer = optimizer(model)
    torch.manual_seed(7)
    generator = torch.get_rng_state()
    run = attach(model=model, optimizer=optimizer)
    assert torch.equal(torch.get_rng_state(), generator), "the job's random numbers must not change"
    for _ in range(4):
        with run.step():
            torch.rand(1)
    assert run.finished == 3
    (line,) = sdk_log()
    assert "watched, not saved" in line and reason in line
    assert run.restore.__self__ is run and newest_step(tmp_path, "j") is None
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "given",
    [{"save_every_steps": "5"}, {"peers": 5}],
    ids=["string for a number", "number for a table"],
)
def test_an_argument_of_the_wrong_type_leaves_one_run_and_restores_sigterm(
    sdk_log, tmp_path, given
):
    before = signal.getsignal(signal.SIGTERM)
    model = linear()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = outrider.attach(
        model=model, optimizer=optimizer, place=RankIdentity(job="j", root=tmp_path), **given
    )
    assert [thread.name for thread in threading.enumerate()].count("outrider-side") == 1
    train(run, model, optimizer)
    run.close()
    assert run.finished == 3 and signal.getsignal(signal.SIGTERM) == before
    assert "watched, not saved" in sdk_log()[0]


def test_trains_and_restores_sigterm_where_no_thread_can_be_started(attach, sdk_log, monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    before = signal.getsignal(signal.SIGTERM)
    monkeypatch.setattr(threading.Thread, "start", refuse)
    model = linear()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = attach(model=model, optimizer=optimizer, save_every_steps=None)
    assert signal.getsignal(signal.SIGTERM) == before
    train(run, model, optimizer)
    run.close()
    assert run.finished == 3
    assert "neither watched nor saved: can't start new thread" in sdk_log()[0]
    again = attach(model=model, optimizer=optimizer)
    again.restore()
    with pytest.raises(RestoreError, match="cannot be saved: can't start new thread"):
        train(again, model, optimizer)


class WithAnEmptyExtraState(torch.nn.Linear):
    """Like Megatron's layers, for checkpoints of other programs, and Transformer Engine's."""

    extra = None

    def get_extra_state(self):
        return None if self.extra is None else self.extra.clone()

    def set_extra_state(self, state):
        assert state is None if self.extra is None else state.equal(self.extra)


def test_refuses_a_layer_whose_extra_state_is_filled_by_its_first_pass(attach):
    model = WithAnEmptyExtraState(4, 4)
    model.extra = torch.empty(0, dtype=torch.uint8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = attach(model=model, optimizer=optimizer)
    model.extra = torch.ones(2, dtype=torch.uint8)
    with pytest.raises(RestoreError, match="_extra_state is computed"):
        train(run, model, optimizer, steps=1)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method`:DeprecationWarning")
def test_a_compiled_optimizer_does_not_trace_the_sdk(attach):
    from torch._dynamo.convert_frame import ConvertFrame

    traced = []
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = attach(model=model, optimizer=optimizer)
    plain = ConvertFrame.__call__
    with mock.patch.object(
        ConvertFrame,
        "__call__",
        lambda self, frame, *more, **named: (
            traced.append(frame.f_code.co_filename) or plain(self, frame, *more, **named)
        ),
    ):
        step = torch.compile(lambda: optimizer.step(), backend="eager")
        with run.step():
            model(torch.ones(4)).sum().backward()
            step()
    # The two hooks of `compute_timer` consist of a call that is not traced.
    assert traced and {name for name in traced if "outrider/sdk/" in name} <= {
        compute_timer.__file__
    }


@pytest.mark.parametrize("extra", [None, torch.empty(0, dtype=torch.uint8)])
def test_saves_and_restores_a_layer_with_an_empty_extra_state(attach, sdk_log, tmp_path, extra):
    model = WithAnEmptyExtraState(4, 4)
    model.extra = extra
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = attach(model=model, optimizer=optimizer)
    train(run, model, optimizer, steps=2)
    until(lambda: newest_step(tmp_path, "j") == 1)
    good = model.weight.detach().clone()
    train(run, model, optimizer, steps=1)
    run.close()
    assert attach(model=model, optimizer=optimizer).restore() == 1
    assert torch.equal(model.weight, good)
    assert "restored step 1" in sdk_log()[0]
    assert "1 step is lost" in sdk_log()[1]
    assert not any("not saved" in line for line in sdk_log())


def test_saves_an_optimizer_inside_a_wrapper(attach, sdk_log, tmp_path):
    model = linear()
    optimizer = Wrapper(torch.optim.AdamW(model.parameters()))
    run = attach(model=model, optimizer=optimizer, save_every_steps=4)
    train(run, model, optimizer)
    until(lambda: newest_step(tmp_path, "j") is not None)
    assert run.copier.copy("test", seconds=120).step == 3
    assert sdk_log() == []


class PerturbingSgd(torch.optim.SGD):
    """Changes the parameters before the gradients, like sharpness-aware minimisation."""

    def step(self, closure):
        with torch.no_grad():
            self.param_groups[0]["params"][0].add_(1.0)
        return super().step(closure)


@pytest.mark.parametrize(
    ("kind", "copied"), [(torch.optim.SGD, True), (torch.optim.AdamW, True), (PerturbingSgd, False)]
)
@pytest.mark.parametrize("by_name", [True, False])
def test_copies_a_rank_that_hangs_in_the_optimizers_closure(attach, kind, copied, by_name):
    """Lightning runs forward and backward there. A state changed before is not copied."""
    model = linear()
    optimizer = kind(model.parameters(), lr=0.1)
    run = attach(model=model, optimizer=optimizer, save_every_steps=None)
    found = []

    def compute():
        optimizer.zero_grad()
        loss = model(torch.ones(1, 4)).square().mean()
        loss.backward()
        if run.finished == 2:
            found.append(run.copier.newest())
            with contextlib.suppress(outrider.snapshots.SnapshotError):
                found.append(run.copier.copy("test", seconds=0))
        return loss

    for _ in range(4):
        with run.step():
            loss = optimizer.step(closure=compute) if by_name else optimizer.step(compute)
    assert loss.requires_grad and run._progress.progress_page.motion % 2 == 0
    assert [label and label.step for label in found] == ([None, 2] if copied else [None])


def test_saves_the_last_optimizer_step_while_gradients_are_accumulated(attach, sdk_log, tmp_path):
    """Accumulate gradients over three steps; snapshots are due in between."""
    model = linear()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = attach(model=model, optimizer=optimizer, save_every_steps=4)
    for number in range(12):
        with run.step():
            model(torch.ones(1, 4)).square().mean().backward()
            if number % 3 == 2:
                optimizer.step()
                optimizer.zero_grad()
        until(lambda: not run.writer.busy())
        if number >= 2:
            assert (
                run.copier.copy("test", seconds=0).step
                == run._progress.boundary.step
                == (number + 1) // 3 * 3 - 1
            )
    saved = {path.parent.name for path in tmp_path.glob("j/*/MANIFEST.json")}
    assert saved == {"step-00000005", "step-00000008", "step-00000011"}
    assert sdk_log() == []


def test_reports_no_failed_snapshot_if_the_optimizer_never_runs(attach, agent, sdk_log, tmp_path):
    model = linear()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = attach(
        model=model,
        optimizer=optimizer,
        place=RankIdentity(job="j", root=tmp_path, agent=agent.socket),
    )
    for _ in range(1005):
        with run.step():
            pass
    until(lambda: agent.hellos)
    number = agent.command(0, "copy")
    until(lambda: agent.page(0).side().ack == number)
    assert not agent.events_of("snapshot")
    (line,) = sdk_log()
    assert "has not run in 1001 steps" in line


def test_saves_a_step_that_the_gradient_scaler_skipped(attach, sdk_log):
    model = linear()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler = torch.amp.GradScaler("cpu")
    run = attach(model=model, optimizer=optimizer, scaler=scaler, save_every_steps=None)
    for factor in (1.0, math.inf, 1.0):
        with run.step():
            optimizer.zero_grad()
            scaler.scale(model(torch.ones(1, 4)).square().mean() * factor).backward()
            scaler.step(optimizer)
            scaler.update()
        assert run.copier.copy("test", seconds=0).step == run.finished
    assert sdk_log() == []


def test_saves_an_added_layer_from_the_next_step_on(attach, tmp_path):
    model = torch.nn.Sequential(linear())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = attach(model=model, optimizer=optimizer, save_every_steps=None)
    train(run, model, optimizer)
    model.append(linear())
    optimizer.add_param_group({"params": list(model[1].parameters())})
    with pytest.raises(outrider.snapshots.SnapshotError, match="new parameters"):
        run.copier.copy("test", seconds=0)
    train(run, model, optimizer, steps=1)
    assert "1.weight" in run._state.tree()["model"]["main"]
    assert run.copier.copy("test", seconds=120).step == 4


def test_calls_the_module_on_the_training_thread_only(attach):
    """Copies are made by other threads at random moments of a run."""
    callers = set()

    class Watched(torch.nn.Linear):
        def state_dict(self, *args, **kwargs):
            callers.add(threading.current_thread())
            return super().state_dict(*args, **kwargs)

        def named_parameters(self, *args, **kwargs):
            callers.add(threading.current_thread())
            return super().named_parameters(*args, **kwargs)

    model = Watched(4, 4)
    optimizer = torch.optim.AdamW(model.parameters())
    run = attach(model=model, optimizer=optimizer, save_every_steps=3)
    chance = random.Random(4)
    for _ in range(20):
        train(run, model, optimizer, steps=chance.randrange(1, 4))
        other = threading.Thread(
            target=lambda: (run.copier.required_bytes(), run.copier.copy("test", seconds=120))
        )
        other.start()
        other.join()
    assert callers == {threading.current_thread()}


def test_no_memory_is_asked_for_the_moments_of_frozen_parameters(attach) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(1000, 1000), torch.nn.Linear(1000, 100))
    model[0].requires_grad_(False)
    optimizer = torch.optim.AdamW(model.parameters())
    run = attach(model=model, optimizer=optimizer)
    run.restore()
    asked = run.copier.required_bytes()
    with run.step():
        model(torch.ones(1000)).sum().backward()
        optimizer.step()
    assert run.copier.size_bytes() <= asked < 1.5 * run.copier.size_bytes()


def test_every_rank_writes_periodic_snapshots_if_all_hold_different_states(
    attach, sdk_log, tmp_path
):
    """Two pipeline stages of equal shape: slot 1 recorded other numbers."""
    model = linear()
    optimizer = torch.optim.AdamW(model.parameters())
    run = attach(model=model, optimizer=optimizer, world=2, save_every_steps=4)
    train(run, model, optimizer, steps=2)
    held = until(
        lambda: (held := replicas.newest_record(tmp_path / "j", 0)) and held.step == 1 and held
    )
    replicas.record(tmp_path / "j", 1, held._replace(fingerprint="another"))
    until(lambda: run._parts.saving.holders.found.copied)
    assert run._parts.saving.holders.writers() == {0, 1}
    train(run, model, optimizer, steps=2)
    until(lambda: list(tmp_path.glob("j/step-00000003/slot-00000.*.json")))
    assert newest_step(tmp_path, "j") is None, "slot 1 has not written its state"
    (line,) = [line for line in sdk_log() if "no agent keeps copies" in line]
    assert "the states of 2 ranks are held by no other node" in line and not run.not_saved


def test_reads_no_file_that_the_script_opens_after_close(attach, tmp_path):
    """A snapshot that waits for other ranks keeps the side thread alive after `close`.

    The thread must not read a descriptor whose number the script gets for its next file.
    """
    model = linear()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = attach(model=model, optimizer=optimizer, world=2)
    train(run, model, optimizer, steps=2)
    assert run.writer.busy()
    run.close()
    assert run._side.thread.is_alive(), "the test needs a side thread that is still alive"
    text = tmp_path / "text"
    text.write_text("x" * 100)
    with contextlib.ExitStack() as opened:
        files = [opened.enter_context(text.open("rb", buffering=0)) for _ in range(8)]
        beat = run._side._last_check
        until(lambda: run._side._last_check > beat + 5 * FAST.poll_seconds)
        assert [len(file.read()) for file in files] == [100] * 8


def test_fingerprints_are_equal_for_equal_states_only():
    def made(change=lambda model, optimizer: None, data=3):
        torch.manual_seed(1)
        model = torch.nn.Sequential(torch.nn.Linear(100, 100), torch.nn.BatchNorm1d(100))
        optimizer = torch.optim.AdamW(model.parameters())
        model(torch.ones(2, 100) * torch.arange(2)[:, None]).square().sum().backward()
        optimizer.step()
        change(model, optimizer)
        subject = outrider.sdk.state.training_state.TrainingState(
            model=model,
            optimizer=optimizer,
            scheduler=None,
            scaler=None,
            data=None,
            sampler=None,
            extra=None,
        )
        assert not subject.why_not_saved()
        return subject.fingerprint({"position": data})

    def other_slice(model, optimizer):
        with torch.no_grad():
            model[0].weight.copy_(torch.roll(model[0].weight, 1, 0))

    def other_moments(model, optimizer):
        optimizer.state[model[0].bias]["exp_avg"] += 1e-6

    def other_rate(model, optimizer):
        optimizer.param_groups[0]["lr"] *= 2

    def other_statistics(model, optimizer):
        model[1].running_mean += 1

    same = made()
    assert made() == same
    assert made(other_statistics) == same, "replicas may differ in batch statistics"
    assert len({same, made(other_slice), made(other_moments), made(other_rate), made(data=4)}) == 5


@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
def test_never_saves_a_step_with_a_loss_that_is_not_finite(attach, agent, sdk_log, tmp_path, bad):
    model = linear()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = attach(
        model=model,
        optimizer=optimizer,
        place=RankIdentity(job="j", root=tmp_path, agent=agent.socket),
    )
    train(run, model, optimizer, steps=2)
    until(lambda: newest_step(tmp_path, "j") == 1)
    for _ in range(8):
        train(run, model, optimizer, steps=2, loss=bad)
        until(lambda: not run.writer.busy())
    assert newest_step(tmp_path, "j") == 1
    until(lambda: [line for line in sdk_log() if "older snapshots are kept" in line])
    until(lambda: agent.events_of("snapshot", state="failed", reason="not_finite"))


def test_never_saves_the_same_parameters_and_moments_again(attach, sdk_log, tmp_path):
    """The optimizer ran, so they should have changed: the copy would be of old memory."""
    model = linear()
    optimizer = torch.optim.AdamW(model.parameters())
    run = attach(model=model, optimizer=optimizer, save_every_steps=1)
    train(run, model, optimizer, steps=1)
    until(lambda: newest_step(tmp_path, "j") == 0)
    optimizer.zero_grad()
    for _ in range(2):
        with run.step():
            optimizer.step()
        until(lambda: not run.writer.busy())
    assert newest_step(tmp_path, "j") == 0
    until(lambda: [line for line in sdk_log() if "no parameter has changed since step 0" in line])


@pytest.mark.slow(quick=["nan-kind0", "inf-kind1"])
@pytest.mark.parametrize("kind", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_never_saves_parameters_that_are_not_finite(attach, tmp_path, kind, bad):
    """Also if the script reports no loss. The older snapshot is restored."""
    model = torch.nn.Sequential(torch.nn.Linear(700, 700), torch.nn.Linear(700, 1)).to(kind)
    model.register_buffer("mask", torch.full((4,), -math.inf))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    run = attach(model=model, optimizer=optimizer, save_every_steps=1)

    def steps(count):
        for _ in range(count):
            with run.step():
                optimizer.step()
            until(lambda: not run.writer.busy())

    steps(2)
    assert newest_step(tmp_path, "j") == 1
    good = model[0].weight.detach().clone()
    with torch.no_grad():
        model[0].weight[-1, -1] = bad
    steps(6)
    assert newest_step(tmp_path, "j") == 1
    again = attach(model=model, optimizer=optimizer)
    assert again.restore() == 1
    assert torch.equal(model[0].weight, good)


def test_a_replica_replaces_a_lost_rank(attach, tmp_path):
    model = linear()
    optimizer = torch.optim.AdamW(model.parameters())
    run = attach(model=model, optimizer=optimizer, world=3)
    train(run, model, optimizer, steps=2)
    assert newest_step(tmp_path, "j") is None, "the other ranks have not recorded their state yet"
    other_ranks_hold_the_same(tmp_path / "j", 1, 2)
    until(lambda: newest_step(tmp_path, "j") == 1)


def test_run_without_anything_attached_only_watches() -> None:
    """So it holds up no process that ends: there is nothing to wait for."""
    run = outrider.attach()
    assert run.not_saved == "nothing was attached"
    with run.step():
        pass
    assert run.finished == 0
    run.close()
