"""A resume names a condition about its loader if its losses differ, and only then."""

import itertools
import random
import signal

import numpy as np
import pytest
import torch
import training_loops as loops
from support.forked_attempts import attempt
from torchdata.stateful_dataloader import StatefulDataLoader
from training_loops import Script, run_job

pytestmark = pytest.mark.real

SAMPLES = 2 * loops.BATCHES
MODULE_GENERATOR = np.random.default_rng(0)


class Samples(torch.utils.data.Dataset):
    """Adds `noise(self, index)` to each sample."""

    def __init__(self, noise=None):
        self.noise = noise
        self.python = random.Random(1)
        self.torch = torch.Generator().manual_seed(1)
        self.transforms = [{"numpy": np.random.default_rng(1)}]
        self.calls = 0

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return torch.full((3,), index + (float(self.noise(self, index)) if self.noise else 0.0))


class SavesGenerator(Samples):
    def state_dict(self):
        return {"numpy": self.transforms[0]["numpy"].bit_generator.state}

    def load_state_dict(self, saved):
        self.transforms[0]["numpy"].bit_generator.state = saved["numpy"]


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, values):
        self.values = values
        self.position = self.passes = 0
        self.python = random.Random(1)

    def __iter__(self):
        for value in self.values(self):
            yield torch.full((3,), float(value))


class StreamWithPosition(Stream):
    def __iter__(self):
        for sample in itertools.islice(super().__iter__(), SAMPLES - self.position):
            self.position += 1
            yield sample
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, saved):
        self.position = saved["position"]


class SavesFirstState(StreamWithPosition):
    def state_dict(self):
        return {"position": self.position, "python": random.Random(1).getstate()}


def own_numpy(data, _):
    return data.transforms[0]["numpy"].random()


def from_torch(*_):
    return torch.rand(())


def seeds_all(_, index):
    torch.manual_seed(index)
    random.seed(index)
    np.random.seed(index)
    return torch.rand(()) + random.uniform(0, 1) + np.random.rand()


def makes_generator(data, index):
    data.made = np.random.default_rng(index)
    return data.made.random() + torch.rand((), generator=data.torch.manual_seed(index))


def draws_its_seed(*_):
    random.seed(random.getrandbits(32))
    return random.uniform(0, 1)


def seeds_by_count(data, _):
    data.calls += 1
    return np.random.default_rng(data.calls).random()


def makes_generator_once(data, _):
    data.made = getattr(data, "made", None) or random.Random(5)
    return data.made.random()


def masks(samples):
    return torch.nn.functional.dropout(torch.stack(samples) + 1)


def noisy(_):
    return (random.uniform(0, 1) for _ in range(SAMPLES))


def shuffled(_):
    return torch.randperm(SAMPLES)


def local_noise(_):
    generator = np.random.default_rng(3)
    return (generator.random() for _ in range(SAMPLES))


def local_order(stream):
    return np.random.default_rng(3).permutation(SAMPLES)[stream.position :]


def own_noise(stream):
    return (stream.python.random() for _ in range(SAMPLES))


def counts_passes(stream):
    stream.passes += 1
    return random.Random(stream.passes).sample(range(SAMPLES), SAMPLES)


def buffered(_, choose=lambda: torch.randint(5, ())):
    buffer = [0, 1, 2, 3]
    for value in range(4, SAMPLES + 4):
        buffer.append(value)
        yield buffer.pop(choose())


def case(name, data, is_exact, step=5, **options):
    return pytest.param(data, {"num_workers": 1} | options, step, is_exact, id=name)


KEPT = {"persistent_workers": True}
CASES = [
    case("nothing", Samples(), True, num_workers=2, shuffle=True, **KEPT),
    case("torch", Samples(from_torch), False, num_workers=2),
    case("numpy", Samples(lambda *_: np.random.rand()), False, 7),
    case("own", Samples(own_numpy), False),
    case("module", Samples(lambda *_: MODULE_GENERATOR.random()), False),
    case("collator", Samples(), False, collate_fn=masks),
    case("seeded", Samples(seeds_all), True, num_workers=2),
    case("made", Samples(makes_generator), True, 7, **KEPT),
    case("drawn seed", Samples(draws_its_seed), False),
    case("counted seed", Samples(seeds_by_count), False),
    case("made once", Samples(makes_generator_once), False),
    case("made once, last batch", Samples(makes_generator_once), False, 7),
    case("boundary", Samples(from_torch), True, 8),
    case("boundary, persistent", Samples(from_torch), False, 8, **KEPT),
    case("saved", SavesGenerator(own_numpy), True, **KEPT),
    case("another is saved", SavesGenerator(from_torch), False),
    case("replayed", Stream(noisy), True),
    case("replayed, first pass", Stream(noisy), True, 2, **KEPT),
    case("replayed, persistent", Stream(noisy), False, **KEPT),
    case("position, local noise", StreamWithPosition(local_noise), False),
    case("position, local order", StreamWithPosition(local_order), True),
    case("position, stale state", SavesFirstState(own_noise), False),
    case("no workers, plain", Stream(lambda _: range(SAMPLES)), True, 6, num_workers=0),
    case("no workers, shuffled", Stream(shuffled), True, 6, num_workers=0),
    case("no workers, buffer", Stream(buffered), False, 6, num_workers=0),
    case("no workers, sole user", Stream(noisy), True, 6, num_workers=0),
    case("no workers, own", Stream(own_noise), False, 6, num_workers=0),
    case("no workers, counted", Stream(counts_passes), False, 6, num_workers=0),
]


def resume(folder, loop, loader, step):
    """Return whether a resume is exact, and the conditions that it has logged."""
    expected, _ = run_job(folder / "plain", loop, loader, attached=False)
    losses, lines = run_job(folder / "killed", loop, loader, fault=("in a step", step))
    return losses == expected, [line for line in lines if "the resume is" in line]


@pytest.fixture
def use(monkeypatch):
    def use(data, **options):
        monkeypatch.setitem(loops.LOADERS, "own", lambda: StatefulDataLoader(data, 2, **options))
        return "own"

    return use


@pytest.mark.slow(quick=["own", "no workers, shuffled", "no workers, buffer"])
@pytest.mark.parametrize(("data", "options", "step", "is_exact"), CASES)
def test_random_numbers_of_the_data(tmp_path, use, data, options, step, is_exact):
    is_same, lines = resume(tmp_path, loops.by_run, use(data, **options), step)
    assert (is_same, not lines) == (is_exact, is_exact), lines
    assert all("random numbers" in line for line in lines)


@pytest.mark.xdist_group("frameworks")
@pytest.mark.slow
@pytest.mark.parametrize("batched", [False, True])
def test_rows_that_a_mapped_stream_skips(tmp_path, use, batched):
    datasets = pytest.importorskip("datasets")

    def collate(rows):
        return torch.tensor([[float(row["x"])] * 3 for row in rows])

    rows = datasets.Dataset.from_dict({"x": list(range(SAMPLES))}).to_iterable_dataset(2)
    loader = use(rows.map(dict, batched=batched), num_workers=1, collate_fn=collate)
    is_same, lines = resume(tmp_path, loops.by_run, loader, 5)
    assert is_same == batched
    assert ["table of rows" in line for line in lines] == ([] if batched else [True]), lines


def seed_worker(_):
    random.seed(7)


@pytest.mark.slow
def test_the_scripts_own_worker_init_fn_runs_and_stays(tmp_path, use):
    def loop(s):
        loops.by_run(s)
        assert s.loader.worker_init_fn is seed_worker

    def noise(*_):
        return random.getstate() == random.Random(7).getstate()

    loader = use(Samples(noise), num_workers=1, worker_init_fn=seed_worker)
    assert resume(tmp_path, loop, loader, 5) == (True, [])


@pytest.mark.slow
def test_batches_out_of_order_are_a_condition(tmp_path, use):
    loader = use(Samples(), num_workers=1, in_order=False)
    _, lines = run_job(tmp_path / "job", loops.by_run, loader, fault=("in a step", 5))
    assert any("in_order=False" in line for line in lines), lines


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_a_stream_without_a_state_resumes_twice_in_one_pass(tmp_path, use, workers):
    loader = use(Stream(shuffled), num_workers=workers)
    expected, _ = run_job(tmp_path / "plain", loops.by_run, loader, attached=False)
    (copies := tmp_path / "copies").touch()
    losses = []
    for number, step in enumerate([5, 6, None], 1):

        def train(log, step=step):
            loops.by_run(Script(loader, attached=True, fault=("in a step", step), log=log))

        status, records, lines = attempt(tmp_path, train, number, str(copies))
        assert status == (-signal.SIGKILL if step else 0), lines
        assert not any("the resume is" in line for line in lines), lines
        losses += [record["losses"] for record in records]
    assert losses == expected


def logs_the_index(s):
    for epoch in s.run.epochs(loops.EPOCHS):
        for index, batch in enumerate(s.loader):
            s.step(batch)
            if index % 2 == 0:
                print(f"epoch {epoch}, batch {index}")


def scales_by_the_index(s):
    for _ in s.run.epochs(loops.EPOCHS):
        for index, batch in enumerate(s.loader, 1):
            s.step(batch / index)


def steps_of_a_generator(s):
    def batches():
        while True:
            yield from s.loader

    endless = batches()
    for _ in range(s.run.next_step, loops.STEPS):
        s.step(next(endless))


def logs_the_epoch(s):
    epoch = 0
    step = s.run.next_step
    while step < loops.STEPS:
        for batch in s.loader:
            s.step(batch)
            step += 1
        epoch += 1
        print(epoch)


def scales_by_the_epoch(s):
    epoch = 1
    while s.run.next_step < loops.STEPS:
        for batch in s.loader:
            s.step(batch / epoch)
        epoch += 1


def epochs_of_a_generator(s):
    def batches():
        for _ in range(loops.EPOCHS):
            yield from s.loader

    for batch in batches():
        s.step(batch)


@pytest.mark.slow(
    quick=["logs_the_index-6-None", "scales_by_the_epoch-6-begins again with epoch 1"]
)
@pytest.mark.parametrize(
    ("loop", "step", "condition"),
    [
        (logs_the_index, 6, None),
        (scales_by_the_index, 6, "the index from `enumerate(loader)`"),
        (loops.by_steps, 6, None),
        (loops.peeks, 6, None),
        (loops.from_zero, 4, None),
        (steps_of_a_generator, 6, None),
        (logs_the_epoch, 8, None),
        (scales_by_the_epoch, 6, "begins again with epoch 1"),
        (epochs_of_a_generator, 6, "begins again with epoch 1"),
    ],
)
def test_counters_of_the_loop(tmp_path, loop, step, condition):
    is_same, lines = resume(tmp_path, loop, "shuffled", step)
    assert is_same == (condition is None)
    assert [condition in line for line in lines] == [True] if condition else not lines, lines
