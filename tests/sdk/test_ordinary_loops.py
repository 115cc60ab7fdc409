"""Loop shapes and samplers: attaching changes no number, and a kill none without a word."""

import functools
import warnings

import pytest
import torch
import training_loops as loops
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
#: (moment, next step). An epoch has 4 steps.
FAULTS = [
    *[("in a step", step) for step in (3, 6, 8)],
    *[("between steps", step) for step in (6, 8)],
    ("between epochs", 4),
]
NO_EPOCHS = (
    loops.evaluates_within,
    loops.seeds_each_epoch,
    loops.accumulates_inside,
    loops.fetches_ahead_inside,
    loops.next_or_new_pass,
)


@functools.cache
def undisturbed(loop, loader):
    """Return the losses without Outrider. That also sets up torch's operators for all forks."""
    records = []
    with warnings.catch_warnings(action="ignore"):
        loop(Script(loader, attached=False, fault=None, log=records.append))
    assert len(records) == loops.STEPS
    return [list(record["losses"]) for record in records]


def why_not_exact(loop, loader, fault):
    """Return a part of the line that excuses a resume; None: it has to be exact."""
    moment, step = fault
    if loop is loops.by_division and moment != "in a step" and step % loops.BATCHES == 0:
        return "that code does not run again"
    if loop is loops.evaluates_within and moment != "in a step" and step % 3 == 0:
        return f"what the script did after step {step - 1}"
    return None


def loaders_of(loop):
    return ["distributed"] if loop is loops.by_sampler else LOADERS


@pytest.mark.slow(quick=["by_run-shuffled"])
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("loop", "loader"), [(loop, loader) for loop in LOOPS for loader in loaders_of(loop)]
)
def test_losses_are_those_of_the_script_without_outrider(tmp_path, loop, loader):
    expected = undisturbed(loop, loader)
    assert run_job(tmp_path / "job", loop, loader) == (expected, [])


# The quick cases have each loop, each loader, each fault and each excuse.
@pytest.mark.slow(
    quick=[
        "by_run-worker-between epochs-4",
        "by_division-weighted-between steps-8",
        "by_sampler-distributed-in a step-8",
        "from_zero-plain-in a step-6",
        "by_steps-buckets-between steps-8",
        "evaluates_within-eager-between steps-6",
        "seeds_each_epoch-shuffled-in a step-8",
        "halves_the_rate-in order-in a step-6",
        "peeks-own generator-in a step-6",
        "accumulates_inside-stream-in a step-3",
        "fetches_ahead_inside-weighted-between steps-8",
        "next_or_new_pass-distributed-in a step-8",
        "prefetches-shuffled-in a step-3",
    ]
)
@pytest.mark.sampled(count=24)
@pytest.mark.parametrize(
    ("loop", "loader", "moment", "step"),
    [
        (loop, loader, moment, step)
        for loop in LOOPS
        for loader in loaders_of(loop)
        for moment, step in FAULTS
        if moment != "between epochs" or loop not in NO_EPOCHS
    ],
)
def test_a_kill_changes_no_loss_without_a_word(tmp_path, loop, loader, moment, step):
    fault = (moment, step)
    expected = undisturbed(loop, loader)
    losses, lines = run_job(tmp_path / "job", loop, loader, fault=fault)
    if excuse := why_not_exact(loop, loader, fault):
        assert any(excuse in line for line in lines), lines
    else:
        assert losses == expected, lines
        assert not any("is not exact" in line for line in lines), lines
    assert len(losses) == loops.STEPS


@pytest.mark.slow(quick=["{}-fault0"])
@pytest.mark.sampled
@pytest.mark.parametrize("fault", [("in a step", 6), ("in a step", 8), ("between epochs", 4)])
@pytest.mark.parametrize("options", [{}, {"seed": 4}, {"reseed": False}], ids=str)
def test_the_documented_loop_resumes_without_a_doubt(tmp_path, fault, options):
    expected, _ = run_job(tmp_path / "whole", loops.by_run, "shuffled", **options)
    losses, lines = run_job(tmp_path / "killed", loops.by_run, "shuffled", fault=fault, **options)
    assert losses == expected
    assert lines == [
        f"outrider: restored step {fault[1] - 1} from memory: model, optimizer, scheduler, data "
        f"position, epoch {(fault[1] - 1) // loops.BATCHES}, random generators. Not restored: the "
        "script's other variables, such as the index of `enumerate(loader)`. `outrider "
        "check-resume` tests whether that matters"
    ]


@pytest.mark.slow(quick=["6"])
@pytest.mark.parametrize("step", [6, 8])
def test_a_resume_is_refused_if_the_script_counts_its_epochs_from_zero_again(tmp_path, step):
    def loop(script):
        loops.next_or_new_pass(script, epoch=0)

    said = "RestoreError: the resume is not exact: after epoch 1 the script gives the sampler"
    with pytest.raises(AssertionError, match=said):
        run_job(tmp_path / "job", loop, "distributed", fault=("in a step", step))


@pytest.mark.slow
def test_says_that_the_head_of_an_epoch_has_changed_the_rate_again(tmp_path):
    def loop(s):
        loops.halves_the_rate(s, range(s.run.next_step // loops.BATCHES, loops.EPOCHS))

    _, lines = run_job(tmp_path / "job", loop, "shuffled", fault=("in a step", 6))
    assert any("only if the script has changed the optimizer's" in line for line in lines), lines


@pytest.mark.slow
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


@pytest.mark.slow(quick=["within an epoch"])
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


@pytest.mark.slow
def test_an_error_after_the_empty_rest_of_an_epoch_is_explained(tmp_path):
    def loop(s):
        with s.run:
            for _ in s.run.epochs(1):
                batches = len([s.step(batch) for batch in s.loader])
                assert 1 / batches

    assert _start(tmp_path, loop)[0] == 0
    status, _, lines = _start(tmp_path, loop, 2)
    assert status and any("the loop over the loader was empty" in line for line in lines), lines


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
