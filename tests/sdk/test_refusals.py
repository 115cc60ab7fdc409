"""A job that is to be saved resumes exactly, or raises before a step of it counts."""

import copy
import errno
import itertools
import os
import random
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from sdk_fakes import until
from support.forked_attempts import HANG_SECONDS, attempt, kill_after_copy, start
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader, sampler

import outrider
from outrider.snapshots import writer
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.layout import step_folders

pytestmark = pytest.mark.real


def script(
    prepare=lambda s: None,
    *,
    begin=lambda s: s.run.restore(),
    batches=lambda s: s.loader,
    between=lambda s: None,
    epochs=2,
    fault=None,
):
    """Return a training with four steps in each epoch; the arguments are parts of its code."""

    def train(record):
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        loader = DataLoader(torch.arange(8.0)[:, None], 2, shuffle=True)
        s = SimpleNamespace(model=model, optimizer=optimizer, loader=loader, options={})
        prepare(s)
        options = {"data": s.loader} | s.options
        s.run = outrider.attach(model=model, optimizer=optimizer, **options)
        begin(s)
        for _ in range(epochs):
            for batch in batches(s):
                with s.run.step():
                    if s.run.next_step == fault:
                        kill_after_copy(s.run)
                    optimizer.zero_grad()
                    model(batch).square().mean().backward()
                    optimizer.step()
                record([batch.flatten().tolist(), model.weight.item()])
                between(s)
        s.run.close()

    return train


def killed_at(folder, faults, **parts):
    """Return the steps of all attempts, and the lines of the last."""
    folder.mkdir(exist_ok=True)
    (copies := folder / "copies").touch()
    steps = []
    for number, fault in enumerate([*faults, None], 1):
        _, more, lines = attempt(folder, script(fault=fault, **parts), number, str(copies))
        steps += more
    return steps, lines


def refusal(result):
    """Return the number of steps, and the message of the error that has ended them."""
    status, steps, lines = result
    assert status == 1, lines
    kind, _, message = lines[-1].splitlines()[-1].partition(": ")
    assert kind.startswith("outrider."), lines
    return len(steps), message


class HasPath:
    def state_dict(self):
        return {"file": Path("part-0")}


def schedules(s):
    s.scheduler = torch.optim.lr_scheduler.StepLR(s.optimizer, 1)


def has_no_links(_):
    def link(*_):
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

    os.link = link


def in_a_thread(s):
    batches = iter(s.loader)
    yield ThreadPoolExecutor().submit(next, batches).result()


def given(**options):
    return lambda s: s.options.update(options)


def iterates(s):
    s.early = iter(s.loader)


def fetches_before_restore(s):
    iterates(s)
    next(s.early)
    s.run.restore()


def out_of_order(s):
    s.loader = DataLoader(range(8), num_workers=2, in_order=False, multiprocessing_context="fork")


REFUSED = {
    "iterator of `data` from before": {"prepare": iterates, "batches": lambda s: s.early},
    "began its pass before": {"begin": fetches_before_restore, "batches": lambda s: s.early},
    "`in_order=False`": {"prepare": out_of_order},
    "`scheduler=`": {"prepare": schedules},
    "PosixPath": {"prepare": given(data=HasPath())},
    "extra/main": {"prepare": given(extra=HasPath())},
    "`extra['file']`": {"prepare": given(extra={"file": Path()})},
    "is a list": {"prepare": given(data=[])},
    "only watched": {"prepare": given(scaler=object())},
    "may return to its place": {"begin": lambda s: s.run.resume(0)},
    "took no batch": {"batches": lambda s: torch.ones(4, 1)},
    "`itertools.cycle`": {"batches": lambda s: itertools.islice(itertools.cycle(s.loader), 9)},
    "another thread": {"batches": in_a_thread},
    "hard links": {"prepare": has_no_links},
    "must be letters": {"prepare": lambda _: os.environ.update(OUTRIDER_JOB="lr=3e-4")},
    "Not a directory": {"prepare": lambda _: os.environ.update(OUTRIDER_SNAPSHOTS=__file__)},
}


@pytest.mark.parametrize("cause", REFUSED)
def test_a_job_is_refused_before_its_first_step_counts(tmp_path, cause):
    steps, message = refusal(attempt(tmp_path, script(**REFUSED[cause])))
    assert steps == 0 and cause in message
    assert not step_folders(tmp_path / "snapshots/job")


def test_a_look_at_the_data_before_the_restore_is_not_refused(tmp_path):
    def looks(s):
        iterates(s)
        next(s.early)

    def fetches_in_the_step(s):
        s.model.register_forward_pre_hook(lambda *_: next(iter(s.loader)))
        return torch.ones(4, 1)

    assert attempt(tmp_path, script(looks, batches=fetches_in_the_step, epochs=1))[0] == 0


def test_a_restart_does_not_get_past_a_refusal(tmp_path):
    assert refusal(attempt(tmp_path, script(has_no_links), 2))[0] == 0


def test_a_job_without_a_folder_is_never_refused(tmp_path):
    status, steps, _ = attempt(tmp_path, script(schedules), OUTRIDER_SNAPSHOTS="")
    assert (status, len(steps)) == (0, 8)


@pytest.mark.parametrize(("is_attached", "cause"), [(True, "between steps"), (False, "`extra={")])
def test_an_average_that_a_resume_would_lose_is_refused(tmp_path, is_attached, cause):
    def prepare(s):
        s.average = copy.deepcopy(s.model)
        s.options["extra"] = s.average if is_attached else None

    def between(s):
        s.average.weight.data.lerp_(s.model.weight.data, 0.5)

    steps, message = refusal(attempt(tmp_path, script(prepare, between=between)))
    assert steps <= 3 and cause in message


def test_a_copy_waits_for_the_average_that_follows_the_step_of_an_engine(tmp_path):
    def prepare(s):
        s.average = s.options["extra"] = copy.deepcopy(s.model)

    def begin(s):
        s.run.note_engine()
        s.run.restore()

    def between(s):
        with pytest.raises(SnapshotError, match="kept changing"):
            s.run.copier.copy("stall", seconds=0, queue_seconds=HANG_SECONDS)
        with torch.no_grad():
            s.average.weight.lerp_(s.model.weight, 0.5)

    def batches(s):
        return (batch + s.average.weight.item() for batch in s.loader)

    parts = {"prepare": prepare, "begin": begin, "between": between, "batches": batches}
    steps, _ = killed_at(tmp_path, [6], **parts)
    assert len(steps) == 8 and steps == killed_at(tmp_path / "whole", [], **parts)[0]


def test_a_restart_is_refused_if_it_would_lose_a_model_that_changes_rarely(tmp_path):
    def training(epochs, *, is_attached=False):
        def prepare(s):
            s.target = copy.deepcopy(s.model)
            s.options["extra"] = s.target if is_attached else None

        def between(s):
            if s.run.next_step == 7:
                s.target.load_state_dict(s.model.state_dict())

        return script(prepare, between=between, epochs=epochs)

    status, steps, lines = attempt(tmp_path, training(3))
    assert (status, len(steps)) == (0, 12) and "a restart is refused" in lines[-1]
    for number in (2, 3):
        steps, message = refusal(attempt(tmp_path, training(4), number))
        assert steps == 0 and "`s.target`" in message
    status, steps, _ = attempt(tmp_path, training(4, is_attached=True), 4)
    assert (status, len(steps)) == (0, 4)


def test_a_restart_is_refused_from_the_first_change_of_a_model_that_is_not_attached(tmp_path):
    def prepare(s):
        s.target = copy.deepcopy(s.model)

    def between(s):
        if s.run.next_step == 5:
            s.target.load_state_dict(s.model.state_dict())

    steps, lines = killed_at(tmp_path, [5], prepare=prepare, between=between)
    assert len(steps) == 5 and "`s.target`" in lines[-1]


@pytest.mark.parametrize(
    ("kind", "order"),
    [
        (DataLoader, {"shuffle": True}),
        (DataLoader, {}),
        (StatefulDataLoader, {"sampler": torch.utils.data.RandomSampler(range(8))}),
    ],
)
def test_a_second_loader_that_would_start_over_is_refused(tmp_path, kind, order):
    def prepare(s):
        s.second = kind(s.loader.dataset, 2, **order)
        s.options["extra"] = s.second if kind is StatefulDataLoader else None

    train = script(prepare, batches=lambda s: map(sum, zip(s.second, s.loader, strict=True)))
    count, message = refusal(attempt(tmp_path, train))
    assert count == 1 and "second loader" in message
    assert attempt(tmp_path / "on", train, OUTRIDER_CONTINUE="1")[0] == 0


def test_a_restart_is_refused_if_a_second_loader_has_begun_late(tmp_path):
    def batches(s):
        rows = iter(DataLoader(torch.ones(8, 1)))
        return (batch + (next(rows) if s.run.next_step > 3 else 0) for batch in s.loader)

    steps, lines = killed_at(tmp_path, [7], batches=batches)
    assert len(steps) == 7 and "RestoreError: the loop takes batches from a second" in lines[-1]


def endless(loader):
    while True:
        yield from loader


@pytest.mark.parametrize(
    ("length", "form", "faults"),
    [(6, "second", [6, 10]), (3, "first", [3, 6]), (6, "first", [6, 8]), (3, "endless", [6, 10])],
)
def test_a_second_loader_in_extra_resumes_exactly(tmp_path, length, form, faults):
    def prepare(s):
        rows = torch.rand(2 * length, 1)
        s.second = s.options["extra"] = StatefulDataLoader(rows, 2, True, collate_fn=add_noise)
        random.seed(0)
        np.random.seed(0)

    def batches(s):
        pair = [endless(s.second) if form == "endless" else s.second, s.loader]
        for _ in range(3):
            yield from map(sum, zip(*pair[:: -1 if form == "second" else 1], strict=False))

    parts = {"prepare": prepare, "batches": batches, "epochs": 1}
    steps, _ = killed_at(tmp_path, faults, **parts)
    assert steps == killed_at(tmp_path / "whole", [], **parts)[0]


def test_a_resume_is_refused_if_a_loader_in_extra_is_at_another_batch(tmp_path):
    def prepare(s):
        s.second = s.options["extra"] = StatefulDataLoader(torch.rand(12, 1), 2)

    def batches(s):  # skips the rest of the saved pass, so `second` begins no new one
        for _ in range(s.run.next_step // 4, 3):
            yield from map(sum, zip(s.loader, s.second, strict=False))

    steps, lines = killed_at(tmp_path, [4], prepare=prepare, batches=batches, epochs=1)
    assert len(steps) == 4 and "at another batch" in lines[-1]


@pytest.mark.parametrize("place", ["evaluation", "stream"])
def test_a_shuffled_loader_in_an_evaluation_or_in_the_stream_is_not_refused(tmp_path, place):
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            yield from DataLoader(torch.ones(4, 1), shuffle=True)

    def prepare(s):
        s.rows = iter(Stream())
        s.loader = DataLoader(Stream()) if place == "stream" else s.loader

    train = script(prepare, between=torch.no_grad()(lambda s: next(s.rows, None)))
    status, _, lines = attempt(tmp_path, train)
    assert status == 0 and not any("second loader" in line for line in lines), lines


def test_loaders_that_are_saved_in_other_ways_are_no_second_ones(tmp_path):
    class Holder:
        def __init__(self):
            self.loader = StatefulDataLoader(torch.ones(8, 1), 2, shuffle=True)
            self.state_dict = self.loader.state_dict
            self.load_state_dict = self.loader.load_state_dict

    def prepare(s):
        order = sampler.BatchSampler(sampler.RandomSampler(range(8)), 2, drop_last=False)
        s.loader = StatefulDataLoader(s.loader.dataset, batch_sampler=order)
        s.holder = s.options["extra"] = Holder()

    train = script(prepare, batches=lambda s: map(sum, zip(s.loader, s.holder.loader, strict=True)))
    assert attempt(tmp_path, train)[0] == 0


def test_a_loop_that_skips_without_saying_so_trains_no_wrong_batch(tmp_path):
    def batches(s):
        return itertools.islice(s.loader, s.run.next_step % 4, None)

    steps, lines = killed_at(tmp_path, [1], batches=batches)
    assert len(steps) == 1 and "skips_batches=True" in lines[-1]


@pytest.mark.slow(quick=["faults0"])
@pytest.mark.parametrize("faults", [[4, 6], [2, 3, 9], [8, 11]])
def test_a_plain_loader_in_a_loop_over_a_range_resumes_again_and_again(tmp_path, faults):
    expected, _ = killed_at(tmp_path / "whole", [], epochs=3)
    assert len(expected) == 12
    assert killed_at(tmp_path / "killed", faults, epochs=3)[0] == expected


@pytest.mark.slow
@pytest.mark.xdist_group("frameworks")
@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_a_shuffled_stream_loses_no_row_of_its_buffer(tmp_path, kind):
    datasets = pytest.importorskip("datasets")

    def prepare(s):
        rows = datasets.Dataset.from_dict({"x": list(range(8))}).to_iterable_dataset(2)
        stream = rows.shuffle(seed=1, buffer_size=4)
        s.loader = kind(stream, 2, collate_fn=lambda x: torch.tensor([[r["x"] / 1] for r in x]))

    expected, _ = killed_at(tmp_path / "whole", [], prepare=prepare)
    assert len(expected) == 8
    assert killed_at(tmp_path / "killed", [1, 3, 6], prepare=prepare)[0] == expected


def add_noise(rows):
    return torch.stack(rows) + torch.rand(1) + random.uniform(0, 1) + np.random.rand()


@pytest.mark.slow(quick=["DataLoader-False"])
@pytest.mark.parametrize("persists", [False, True])
@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_the_workers_of_a_loader_go_on_with_their_random_numbers(tmp_path, kind, persists):
    def prepare(s):
        workers = {"num_workers": 3, "multiprocessing_context": "fork"}
        s.loader = kind(
            s.loader.dataset, 2, True, collate_fn=add_noise, persistent_workers=persists, **workers
        )

    expected, _ = killed_at(tmp_path / "whole", [], prepare=prepare, epochs=3)
    assert len(expected) == 12
    assert killed_at(tmp_path / "killed", [1, 4, 6, 7], prepare=prepare, epochs=3)[0] == expected


def test_a_resume_loads_no_sample_that_it_skips():
    from outrider.sdk.state.counted_loader import counted

    class Samples:
        def __len__(self):
            return 2000

        def __getitem__(self, index):
            loaded.append(index)
            return index

    loaded = []
    loader = counted(DataLoader(Samples(), 4))
    loader.load_state_dict(loader.state_dict() | {"_num_yielded": 600, "_batch_size": 2})
    assert next(iter(loader)).tolist() == loaded == [1200, 1201, 1202, 1203]


def test_step_0_is_refused_beside_the_snapshots_of_an_earlier_run(tmp_path):
    train = script(begin=lambda _: None)
    assert attempt(tmp_path, train)[0] == 0
    steps, message = refusal(attempt(tmp_path, train))
    assert steps == 0 and "has a snapshot of step 7" in message


@pytest.mark.parametrize(("root_mode", "mode"), [(0o1777, 0o700), (0o2770, 0o750)])
def test_the_folder_is_closed_to_other_users(tmp_path, root_mode, mode):
    (root := tmp_path / "snapshots").mkdir()
    root.chmod(root_mode)
    assert attempt(tmp_path, script(lambda _: os.umask(0o022)))[0] == 0
    assert stat.S_IMODE((root / "job").stat().st_mode) & 0o777 == mode


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")
def test_the_run_of_another_user_is_continued_only_on_request(tmp_path):
    attempt(tmp_path, script(epochs=1))
    os.chown(tmp_path / "snapshots/job/RUN.json", 61001, 61001)
    steps, message = refusal(attempt(tmp_path, script()))
    assert steps == 0 and "another user (uid 61001)" in message
    assert len(attempt(tmp_path, script(), OUTRIDER_CONTINUE="1")[1]) == 4


def test_the_second_trial_in_one_allocation_is_refused(tmp_path):
    def waits(_):
        (tmp_path / "trains").touch()
        until((tmp_path / "refused").exists)

    def quick(_):
        from outrider.snapshots import writer_claim

        writer_claim.RENEW_SECONDS = 0.2 if is_first else 2.0

    shared = {"SLURM_JOB_ID": "7", "OUTRIDER_SNAPSHOTS": str(tmp_path / "snapshots")}
    is_first = True
    first = start(tmp_path / "a", script(quick, between=waits), **shared)
    until((tmp_path / "trains").exists)
    is_first = False
    second = attempt(tmp_path / "b", script(quick), **shared)
    (tmp_path / "refused").touch()
    assert first()[0] == 0
    steps, message = refusal(second)
    assert steps == 0 and "another running job" in message


@pytest.mark.parametrize("room", [3, 2])
def test_a_full_disk_is_pruned_and_close_raises_if_that_is_not_enough(tmp_path, room):
    folder = tmp_path / "snapshots/job"

    def prepare(s):
        def write_shard(*arguments, plain=writer.write_shard):
            if len(list(folder.glob("step-*/MANIFEST.json"))) >= room:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            plain(*arguments)

        writer.write_shard = write_shard
        s.options["save_every_steps"] = 1

    result = attempt(tmp_path, script(prepare, between=lambda s: s.run.writer.wait()))
    kept = sorted(int(path.parent.name[5:]) for path in folder.glob("step-*/MANIFEST.json"))
    if room == 3:
        assert (result[0], kept) == (0, [5, 6, 7])
    else:
        assert kept == [0, 1]
        assert "the last step, 7, is not saved" in refusal(result)[1]


UNCLOSED = """
import errno, torch, outrider
from outrider.snapshots import writer

def write_shard(*_):
    raise OSError(errno.ENOSPC, "No space left on device")

model = torch.nn.Linear(1, 1)
run = outrider.attach(model=model)
run.restore()
with run.step():
    if {is_full}:
        writer.write_shard = write_shard
print("exported")
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_full", [False, True])
def test_a_run_without_close_ends_with_status_1_if_its_last_step_is_not_saved(tmp_path, is_full):
    command = [sys.executable, "-c", UNCLOSED.format(is_full=is_full)]
    variables = {"OUTRIDER_SNAPSHOTS": str(tmp_path), "OUTRIDER_LOCAL_DIR": str(tmp_path)}
    done = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout) == (is_full, "exported\n"), done.stderr
    assert ("the last step, 0, is not saved" in done.stderr) == is_full
