"""Frameworks and samplers: attaching changes no number, and a kill none without a word."""

import functools

import pytest
from support.forked_attempts import attempt, start

from drills.harness.ports import free_port

pytestmark = [
    pytest.mark.real,
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.xdist_group("frameworks"),
]

#: (moment, finished steps). An epoch has 4 steps, a job 12.
FAULTS = [("in a step", 2), ("in a step", 4), ("in a step", 6), ("between epochs", 8)]
JOBS = [
    *[
        ("train_lightning", order)
        for order in ("shuffled", "weighted", "wrapped", "wrapped subset")
    ],
    *[("train_lightning", order) for order in ("stream", "plain", "plain stream")],
    *[("train_estimating", order) for order in ("shuffled", "weighted", "wrapped", "plain")],
    *[("train_transformers", order) for order in ("random", "group_by_length")],
    *[("train_accelerate", order) for order in ("seedable", "shuffled")],
    *[("train_accelerate", order) for order in ("plain", "plain seedable", "plain stream")],
    *[("train_validating", when) for when in ("each step", "each epoch")],
]


@pytest.fixture(scope="module")
def undisturbed(scripts, tmp_path_factory):
    """Return a function that gives the steps of a job without Outrider."""

    @functools.cache
    def steps(train, sampler):
        return scripts.run_job(tmp_path_factory.mktemp("plain"), train, sampler, attached=False)[0]

    return steps


@pytest.mark.slow(
    quick=["train_lightning-shuffled", "train_transformers-random", "train_accelerate-shuffled"]
)
@pytest.mark.sampled
@pytest.mark.parametrize(("train", "sampler"), JOBS)
def test_samples_and_losses_are_those_without_outrider(
    scripts, undisturbed, tmp_path, train, sampler
):
    train = getattr(scripts, train)
    assert len(undisturbed(train, sampler)) == 12
    assert scripts.run_job(tmp_path, train, sampler) == (undisturbed(train, sampler), [])


@pytest.mark.slow(
    quick=[
        "train_lightning-plain-in a step-6",
        "train_lightning-shuffled-between epochs-8",
        "train_transformers-random-in a step-6",
        "train_accelerate-plain-in a step-6",
    ]
)
@pytest.mark.sampled
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: f"{fault[0]}-{fault[1]}")
@pytest.mark.parametrize("job", JOBS, ids="-".join)
def test_a_kill_changes_no_sample_or_loss_without_a_word(
    scripts, undisturbed, tmp_path, job, fault
):
    name, sampler = job
    train = getattr(scripts, name)
    steps, lines = scripts.run_job(tmp_path, train, sampler, fault=fault)
    if fault[0] == "between epochs" and name in ("train_accelerate", "train_validating"):
        # Its loop goes on with the next epoch, without the evaluation that drew a number.
        assert len(steps) == 12 and any("does not run again" in line for line in lines), lines
    else:
        assert steps == undisturbed(train, sampler), lines


@pytest.mark.slow
def test_a_scheduler_of_epochs_is_saved_when_a_restart_begins_with_an_epochs_last_step(
    scripts, undisturbed, tmp_path
):
    def training(fault):
        return lambda record: scripts.train_validating(
            scripts.Network(record, fault), tmp_path, True, "each epoch"
        )

    copies = tmp_path / "copies"
    copies.touch()
    steps = []
    for number, fault in enumerate([("in a step", 3), ("in a step", 4), None], 1):
        _, found, lines = attempt(tmp_path, training(fault), number, copies)
        steps += found
    assert steps == undisturbed(scripts.train_validating, "each epoch"), lines


@pytest.mark.slow(quick=["plain-in a step-6", "plain-between epochs-4"])
@pytest.mark.parametrize(
    "fault", [*FAULTS, ("between epochs", 4)], ids=lambda fault: f"{fault[0]}-{fault[1]}"
)
@pytest.mark.parametrize("variant", ["plain", "stateful", "workers"])
def test_accelerate_trains_no_epoch_again_in_a_loop_that_begins_at_0(
    scripts, undisturbed, tmp_path, variant, fault
):
    steps, lines = scripts.run_job(tmp_path, scripts.train_in_a_range, variant, fault=fault)
    assert len(steps) == 12 and steps == undisturbed(scripts.train_in_a_range, variant), lines


@pytest.mark.slow
@pytest.mark.parametrize(("variant", "step"), [("rest", 4), ("rest", 10), ("looks", 6)])
def test_accelerate_leaves_out_no_batch_after_a_look_or_in_a_loop_over_the_rest(
    scripts, undisturbed, tmp_path, variant, step
):
    train = scripts.train_in_a_range
    steps, lines = scripts.run_job(tmp_path, train, variant, fault=("in a step", step))
    assert steps == undisturbed(train, variant), lines


@pytest.mark.slow
def test_a_reference_model_that_the_arguments_declare_is_saved(scripts, undisturbed, tmp_path):
    train = scripts.train_with_reference
    steps, lines = scripts.run_job(tmp_path, train, True, fault=("in a step", 6))
    assert len(steps) == 12 and steps == undisturbed(train, True), lines


@pytest.mark.slow
def test_a_trainer_with_another_model_that_changes_is_refused(scripts, tmp_path):
    def train(record):
        scripts.train_with_reference(scripts.Network(record, None), tmp_path, True, False)

    status, steps, lines = attempt(tmp_path, train)
    assert (status, len(steps)) == (1, 2) and "ref_model` changes during training" in lines[-1]


@pytest.mark.slow
def test_lightnings_swa_is_refused_before_the_first_step(scripts, tmp_path):
    from lightning.pytorch.callbacks import StochasticWeightAveraging

    def train(record):
        make = functools.partial(StochasticWeightAveraging, 0.01)
        scripts.train_with_callback(scripts.Network(record, None), tmp_path, True, make)

    status, steps, lines = attempt(tmp_path, train)
    assert (status, steps) == (1, []) and "in place of SWA" in lines[-1]


@pytest.mark.parametrize("use", ["training", "in extra"])
def test_accelerate_is_refused_if_a_second_training_loader_starts_over(scripts, tmp_path, use):
    job = (scripts.train_with_two_loaders, use)
    with pytest.raises(AssertionError, match=r"second loader.* OUTRIDER_CONTINUE"):
        scripts.run_job(tmp_path, *job)


@pytest.mark.slow(quick=["validation-2"])
@pytest.mark.parametrize(("use", "step"), [("validation", 2), ("in extra, in order", 3)])
def test_accelerate_goes_on_if_a_second_loader_changes_no_step(
    scripts, undisturbed, tmp_path, use, step
):
    job = (scripts.train_with_two_loaders, use)
    steps, lines = scripts.run_job(tmp_path, *job, fault=("in a step", step))
    assert steps == undisturbed(*job), lines


@pytest.mark.slow
def test_accelerate_with_a_seed_keeps_the_state_of_a_validation_loader(scripts, tmp_path):
    job = (scripts.train_validating, "seed")
    steps, lines = scripts.run_job(tmp_path, *job, fault=("in a step", 6))
    assert steps == scripts.run_job(tmp_path / "whole", *job)[0], lines
    assert not any("exact only if" in line for line in lines), lines


@pytest.mark.slow(quick=["Noise-12-in a step-6"])
@pytest.mark.sampled
@pytest.mark.parametrize("fault", FAULTS[1:], ids=lambda fault: f"{fault[0]}-{fault[1]}")
@pytest.mark.parametrize(
    ("make", "count"), [("stops_early", 8), ("Noise", 12), ("LateNoise", 12), ("LargeNoise", 12)]
)
def test_a_lightning_callback_goes_on_with_its_state(
    scripts, undisturbed, tmp_path, make, count, fault
):
    job = (scripts.train_with_callback, getattr(scripts, make))
    steps, lines = scripts.run_job(tmp_path, *job, fault=fault)
    assert steps == undisturbed(*job) and len(steps) == count
    assert not any("callback" in line for line in lines), lines


@pytest.mark.slow
def test_the_cost_of_a_slow_lightning_callback_is_logged(scripts, tmp_path):
    job = (scripts.train_with_callback, scripts.SlowHook)
    _, lines = scripts.run_job(tmp_path, *job, fault=("in a step", 6))
    assert any("saving the callback SlowHook takes" in line for line in lines), lines
    assert not any("may start over" in line for line in lines), lines


@pytest.mark.slow
def test_a_lightning_callback_that_cannot_be_saved_is_refused(scripts, tmp_path):
    with pytest.raises(AssertionError, match=r"UnknownValue is not saved: .*type object"):
        scripts.run_job(tmp_path, scripts.train_with_callback, scripts.UnknownValue)


@pytest.mark.slow(
    quick=["train_with_checkpoint_hooks-in a step-6", "train_with_average_in_hook-in a step-5"]
)
@pytest.mark.parametrize(
    ("train", "moment", "step"),
    [
        ("train_with_checkpoint_hooks", "in a step", 6),
        ("train_with_checkpoint_hooks", "between epochs", 8),
        ("train_with_average_in_hook", "in a step", 5),
        ("train_with_average_in_hook", "in a step", 7),
        ("train_on_a_stream", "in a step", 4),
        ("train_on_a_stream", "in a step", 6),
    ],
)
def test_state_that_the_frameworks_own_checkpoint_has_is_kept(
    scripts, undisturbed, tmp_path, train, moment, step
):
    train = getattr(scripts, train)
    found, lines = scripts.run_job(tmp_path, train, None, fault=(moment, step))
    assert found == undisturbed(train, None), lines
    assert not any("not attached" in line or "is not exact" in line for line in lines), lines


@pytest.mark.parametrize("reuses", [False, True])
def test_batches_that_a_trainer_carries_across_steps_are_named(scripts, tmp_path, reuses):
    _, lines = scripts.run_job(tmp_path, scripts.train_with_subclass, reuses)
    assert any("Carrying uses the tensors in `_buffered" in line for line in lines) == reuses


def test_a_resume_between_two_uses_of_a_generation_is_refused(scripts, undisturbed, tmp_path):
    job = (scripts.train_like_grpo, None)
    with pytest.raises(AssertionError, match="multiple of steps_per_generation"):
        scripts.run_job(tmp_path / "within", *job, fault=("in a step", 3))
    assert scripts.run_job(tmp_path, *job, fault=("in a step", 2))[0] == undisturbed(*job)


def test_accelerate_continues_its_epoch_on_more_ranks(scripts, tmp_path):
    samples = []
    for number, (world, steps) in enumerate([(1, 2), (2, 99)], 1):
        group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
        train = functools.partial(scripts.train_on_ranks, steps=steps)
        ranks = [
            start(tmp_path, train, number, RANK=str(rank), WORLD_SIZE=str(world), **group)
            for rank in range(world)
        ]
        for status, batches, lines in [wait() for wait in ranks]:
            assert status == 0, lines
            samples += [sample for batch in batches for sample in batch]
    assert sorted(samples) == list(range(12))


@pytest.mark.slow
@pytest.mark.parametrize("framework", ["lightning", "transformers", "accelerate"])
def test_an_ordinary_job_of_a_framework_continues_on_fewer_ranks(scripts, tmp_path, framework):
    for number, world in enumerate((3, 2), 1):
        group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
        group |= {"WORLD_SIZE": str(world), "LOCAL_WORLD_SIZE": str(world)}
        job = {"framework": framework, "folder": tmp_path, "world": world, "steps": 3 * number}
        train = functools.partial(scripts.train_ordinary_job, **job)
        ranks = [
            start(tmp_path, train, number, RANK=str(rank), LOCAL_RANK=str(rank), **group)
            for rank in range(world)
        ]
        results = [wait() for wait in ranks]
        assert [result[:2] for result in results] == [(0, [[3 * number]])] * world, results
        assert not (tmp_path / "snapshots/job/SIZE.json").exists()
    assert any("continues on 2" in line for line in results[0][2]), results


def test_lightning_goes_on_when_the_end_of_an_epoch_misses_its_batches(scripts, tmp_path):
    train = scripts.train_with_callback
    steps, lines = scripts.run_job(tmp_path, train, scripts.Collects, fault=("between epochs", 4))
    assert len(steps) == 12
    assert any("Collects.on_train_epoch_end, which ran without" in line for line in lines), lines


@pytest.mark.slow
def test_a_snapshot_without_the_state_of_a_callback_resumes_and_names_it(scripts, tmp_path):
    def before(record):
        scripts.train_lightning(
            scripts.Network(record, ("in a step", 6)), tmp_path, True, "shuffled"
        )

    def after(record):
        scripts.train_with_callback(scripts.Network(record, None), tmp_path, True, scripts.Noise)

    copies = tmp_path / "copies"
    copies.touch()
    attempt(tmp_path, before, 1, copies)
    status, steps, lines = attempt(tmp_path, after, 2, copies)
    assert (status, len(steps)) == (0, 6), lines
    assert any("the callback Noise may start over" in line for line in lines), lines


@pytest.mark.slow
@pytest.mark.parametrize(
    ("train", "sampler"), [("train_transformers", "random"), ("train_lightning", "shuffled")]
)
def test_a_finished_trainer_makes_no_further_step_and_a_second_one_is_a_new_run(
    scripts, tmp_path, train, sampler
):
    train = getattr(scripts, train)

    def folds(record):
        for fold in ("a", "b"):
            train(scripts.Network(record, None), tmp_path / fold, True, sampler)

    status, steps, lines = attempt(tmp_path, folds)
    assert (status, len(steps), lines) == (0, 24, [])
    assert steps[:12] == steps[12:]
    status, steps, lines = attempt(tmp_path, folds)
    assert (status, steps) == (0, []), lines
    assert sum("had finished with step 11" in line for line in lines) == 2
