"""Loop shapes and samplers: attaching changes no number, and a kill none without a word."""

import itertools
import warnings

import pytest
import torch
import training_loops as loops
from support.examples import ALL
from support.forked_attempts import attempt
from training_loops import LOADERS, Script, run_job

import outrider
from outrider.snapshots import RestoreError

pytestmark = pytest.mark.real

LOOPS = [
    loops.by_run,
    loops.by_division,
    loops.by_sampler,
    loops.from_zero,
    loops.by_steps,
    loops.evaluates_within,
    loops.seeds_each_epoch,
    loops.halves_the_rate,
    loops.peeks,
    loops.accumulates_inside,
    loops.fetches_ahead_inside,
    loops.next_or_new_pass,
    loops.prefetches,
]
#: Moment -> next steps. An epoch has 4 steps.
FAULTS = {"in a step": (3, 6, 8), "between steps": (6, 8), "between epochs": (4,)}
NO_EPOCHS = (
    loops.evaluates_within,
    loops.seeds_each_epoch,
    loops.accumulates_inside,
    loops.fetches_ahead_inside,
    loops.next_or_new_pass,
)


@pytest.fixture(scope="module", autouse=True)
def _first_uses():
    """Train once here, so that torch sets up its operators before the forks, and not in each."""
    with warnings.catch_warnings(action="ignore"):
        for loader in LOADERS.keys() - {"worker"}:
            loops.by_run(Script(loader, attached=False, fault=None, log=lambda _: None))


def faults_of(loop, loader):
    """Return a fault at each kind of moment. The steps take turns: each loop and loader has all."""
    turn = LOOPS.index(loop) + list(LOADERS).index(loader)
    every_step = ALL or loop is loops.by_sampler  # which has one loader
    return [
        (moment, step)
        for moment, steps in FAULTS.items()
        for step in (steps if every_step else [steps[turn % len(steps)]])
    ]


def why_not_exact(loop, loader, fault):
    """Return a part of the line that excuses a resume; None: it has to be exact."""
    moment, step = fault
    if loop is loops.from_zero and loader != "distributed" and step > loops.BATCHES:
        return "the loop over epochs begins again with epoch 1"
    if loop is loops.by_division and moment != "in a step" and step % loops.BATCHES == 0:
        return "that code does not run again"
    if loop is loops.evaluates_within and moment != "in a step" and step % 3 == 0:
        return "it was not seen to its end"
    return None


@pytest.mark.parametrize(
    ("loop", "loader"),
    [
        pytest.param(loop, loader, id=f"{loop.__name__}-{loader}")
        for loop in LOOPS
        for loader in LOADERS
        if loop is not loops.by_sampler or loader == "distributed"
    ],
)
def test_losses_are_those_of_the_script_without_outrider(tmp_path, loop, loader):
    expected, _ = run_job(tmp_path / "plain", loop, loader, attached=False)
    assert len(expected) == loops.STEPS
    assert run_job(tmp_path / "attached", loop, loader) == (expected, [])
    wrong = {}
    for number, fault in enumerate(faults_of(loop, loader)):
        if fault[0] == "between epochs" and loop in NO_EPOCHS:
            continue
        losses, lines = run_job(tmp_path / str(number), loop, loader, fault=fault)
        excuse = why_not_exact(loop, loader, fault)
        if excuse is None and losses != expected:
            wrong[fault] = (len(losses), [a == b for a, b in zip(losses, expected, strict=False)])
        elif excuse is not None and not any(excuse in line for line in lines):
            wrong[fault] = lines
        elif loop is not loops.from_zero and len(losses) != loops.STEPS:
            wrong[fault] = len(losses)
        elif excuse is None and any("is not exact" in line for line in lines):
            wrong[fault] = lines
    assert not wrong


@pytest.mark.parametrize("fault", [("in a step", 6), ("in a step", 8), ("between epochs", 4)])
@pytest.mark.parametrize("options", [{}, {"seed": 4}, {"reseed": False}], ids=str)
def test_the_documented_loop_resumes_without_a_doubt(tmp_path, fault, options):
    expected, _ = run_job(tmp_path / "whole", loops.by_run, "shuffled", **options)
    losses, lines = run_job(tmp_path / "killed", loops.by_run, "shuffled", fault=fault, **options)
    assert losses == expected
    assert lines == [f"outrider: restored step {fault[1] - 1} from memory"]


@pytest.mark.parametrize("step", [6, 8])
def test_says_that_the_script_counts_its_epochs_from_zero_again(tmp_path, step):
    def loop(script):
        loops.next_or_new_pass(script, epoch=0)

    _, lines = run_job(tmp_path / "job", loop, "distributed", fault=("in a step", step))
    said = "is not exact: after epoch 1 the script gives the sampler epoch 1"
    assert any(said in line for line in lines), lines


def test_says_that_the_head_of_an_epoch_has_changed_the_rate_again(tmp_path):
    def loop(s):
        loops.halves_the_rate(s, range(s.run.next_step // loops.BATCHES, loops.EPOCHS))

    _, lines = run_job(tmp_path / "job", loop, "shuffled", fault=("in a step", 6))
    assert any("not exact: the script has changed the optimizer's" in line for line in lines), lines


@pytest.mark.parametrize("releases", [lambda epoch: epoch == 1, lambda epoch: epoch >= 1])
def test_says_that_a_layer_is_frozen_again(tmp_path, releases):
    def loop(s):
        s.model[0].requires_grad_(False)
        for epoch in s.run.epochs(loops.EPOCHS):
            if releases(epoch):
                s.model[0].requires_grad_(True)
            s.epoch(epoch)

    expected, _ = run_job(tmp_path / "plain", loop, "shuffled", attached=False)
    losses, lines = run_job(tmp_path / "job", loop, "shuffled", fault=("in a step", 9))
    assert (losses == expected) == releases(2)
    assert any("2 have `requires_grad` off, and 0" in line for line in lines) != releases(2)


def _start(folder, loop, number=1, **environment):
    def train(log):
        script = Script("shuffled", attached=True, fault=None, log=log)
        loop(script)
        script.run.close()

    return attempt(folder, train, number, **environment)


@pytest.mark.parametrize("last_step", [5, 7], ids=["within an epoch", "at its end"])
def test_a_run_that_stopped_early_is_not_trained_further_by_a_restart(tmp_path, last_step):
    def loop(s, stop_at=last_step):
        for _ in s.run.epochs(loops.EPOCHS):
            for batch in s.loader:
                s.step(batch)
                if s.run.finished == stop_at:
                    return

    assert len(_start(tmp_path, loop)[1]) == last_step + 1
    status, steps, lines = _start(tmp_path, loop, 2)
    assert (status, steps) == (0, [])
    assert any("left its loop in epoch 1 of 3" in line for line in lines), lines
    steps = _start(tmp_path, loop, 3, OUTRIDER_CONTINUE="1")[1]
    assert [record["step"] for record in steps] == list(range(last_step + 1, loops.STEPS))


def test_an_error_after_the_empty_rest_of_an_epoch_is_explained(tmp_path):
    def loop(s):
        with s.run:
            for _ in s.run.epochs(1):
                batches = len([s.step(batch) for batch in s.loader])
                assert 1 / batches

    assert _start(tmp_path, loop)[0] == 0
    status, _, lines = _start(tmp_path, loop, 2)
    assert status and any("the loop over the loader was empty" in line for line in lines), lines


def test_a_loop_over_batches_that_it_has_kept_is_warned_of(tmp_path):
    def loop(s):
        for batch in itertools.islice(itertools.cycle(s.loader), 30):
            s.step(batch)

    assert any("itertools.cycle" in line for line in _start(tmp_path, loop)[2])


def test_a_parameter_group_that_comes_later_is_warned_of_and_refused_with_a_way_out(tmp_path):
    def train(record):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD([model.weight])
        with outrider.attach(model=model, optimizer=optimizer) as run:
            try:
                run.restore()
            except RestoreError as error:
                record([str(error)])
                return
            for step in range(4):
                if step == 2:
                    optimizer.add_param_group({"params": [model.bias]})
                with run.step():
                    optimizer.step()

    assert any("a new parameter group" in line for line in attempt(tmp_path, train)[2])
    [[error]] = attempt(tmp_path, train, 2)[1]
    assert "it had 2 parameter groups, and has 1: add all groups before restore()" in error
