"""What is checked after a restore, the archive, and intervals of periodic snapshots."""

import math
from types import SimpleNamespace

import pytest
import torch
from sdk_fakes import FakeAgent, until
from support.time_limits import LONG

import outrider
from outrider.integrations.hooks import LoopSteps
from outrider.sdk.save import periodic
from outrider.sdk.settings import RankIdentity, RunOptions
from outrider.snapshots import RestoreError
from outrider.snapshots.archive import Archive
from outrider.snapshots.export import _cut
from outrider.snapshots.manifest import Fragment
from outrider.snapshots.restore import newest_step


class Job:
    """A job with a part of its state, `scale`, that is not attached."""

    def __init__(self, root, *, scale=1.0, probed=False, agent=None, archive="", **options):
        torch.manual_seed(1)
        self.model = torch.nn.Sequential(
            torch.nn.Linear(4, 64), torch.nn.BatchNorm1d(64), torch.nn.Dropout(0.1)
        )
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.scale = scale
        self.run = outrider.attach(
            model=self.model,
            optimizer=self.optimizer,
            place=RankIdentity(root=root, agent=agent, archive=archive),
            plan=RunOptions(
                probe=self.probe if probed else None,
                limits=LONG,
                **{"save_every_steps": 10, **options},
            ),
        )

    def probe(self):
        torch.rand(1)
        return self.scale * self.model(torch.eye(4))

    def train(self, steps):
        losses = []
        for _ in range(steps):
            with self.run.step() as step:
                self.optimizer.zero_grad()
                loss = self.scale * self.model(torch.rand(32, 4)).square().mean()
                loss.backward()
                self.optimizer.step()
                losses.append(loss.item())
                step.report(loss=losses[-1])
            self.run.writer.wait()
        return losses

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.run.close()


@pytest.mark.parametrize(
    ("steps", "scale", "complaint"),
    [(11, 1.0, ""), (11, 1.05, "before the restart"), (10, 1.05, ""), (10, 2.0, "steps before")],
)
def test_compares_the_first_loss_with_the_recorded_ones(tmp_path, sdk_log, steps, scale, complaint):
    with Job(tmp_path) as job:
        job.train(steps)
    until(lambda: steps == 10 or any(tmp_path.glob("job/*/*.next-loss")))
    agent = FakeAgent(tmp_path / "agent").start()
    with Job(tmp_path, scale=scale, agent=agent.socket) as job:
        assert job.run.restore() == 9
        job.train(3)
        until(lambda: agent.events_of("snapshot", state="mismatch" if complaint else "restored"))
    agent.stop()
    assert bool(agent.events_of("snapshot", reason="near_loss")) == ((steps, scale) == (11, 1.05))
    restored, *others = sdk_log()
    others = [line for line in others if "does not continue as it was saved" in line]
    assert "restored step 9" in restored
    assert [complaint in line for line in others] == [True] * bool(complaint)


def test_refuses_a_model_with_another_output_for_the_fixed_batch(tmp_path):
    with Job(tmp_path, probed=True) as job:
        job.train(10)
    with Job(tmp_path, probed=True) as job:
        assert job.run.restore() == 9
    with Job(tmp_path, probed=True, scale=1.1) as job, pytest.raises(RestoreError, match="by 10%"):
        job.run.restore()


@pytest.mark.parametrize("fails", [False, True])
def test_the_fixed_batch_does_not_change_the_training(tmp_path, monkeypatch, fails):
    if fails:
        monkeypatch.setattr(Job, "probe", lambda _: torch.rand(1)[5])
    found = []
    for probed in (False, True):
        with Job(tmp_path / str(probed), probed=probed, probe_every_steps=1, reseed=False) as job:
            found.append((job.train(10), job.model[1].running_mean.tolist()))
    assert found[0] == found[1] and newest_step(tmp_path / "True", "job") == 9


def test_refuses_an_optimizer_that_changes_what_it_loads(tmp_path):
    def round_moments(optimizer):
        for state in optimizer.state.values():
            state["exp_avg"] = state["exp_avg"].bfloat16().float()

    with Job(tmp_path) as job:
        job.train(10)
    with Job(tmp_path) as job:
        job.optimizer.register_load_state_dict_post_hook(round_moments)
        with pytest.raises(RestoreError, match="exp_avg has other values after loading"):
            job.run.restore()


@pytest.mark.parametrize(
    ("own", "next_step", "source"), [(5, 10, "disk"), (10, 10, "disk"), (25, 25, "")]
)
def test_keeps_a_checkpoint_of_the_script_that_is_newer(tmp_path, own, next_step, source):
    with Job(tmp_path) as job:
        job.train(10)
    weights = job.model.state_dict()
    with Job(tmp_path) as job:
        job.model.load_state_dict(weights)
        job.run.resume(own)
        assert (job.run.next_step, job.run.restored_from) == (next_step, source)


@pytest.mark.parametrize("damaged", [None, "MANIFEST.json", "slot-00000.f0.safetensors"])
def test_restores_the_newest_sound_snapshot_of_the_archive(tmp_path, caplog, damaged):
    import fsspec

    caplog.set_level("INFO", "outrider")
    url = f"memory://{tmp_path.name}"
    archive = Archive(url, "job")
    losses = []
    with Job(tmp_path, archive=url, keep=2) as job:
        for _ in range(3):
            losses += job.train(10)
            until(lambda: f"step {job.run.finished} archived" in caplog.text, 60)
        losses += job.train(1)
    assert archive.steps() == [29, 19]
    if damaged:
        fsspec.filesystem("memory").pipe(f"{url}/job/step-00000029/{damaged}", b"{}")
    with Job(tmp_path / "empty", archive=url) as job:
        step = job.run.restore()
        assert (step, job.run.restored_from) == (19 if damaged else 29, "archive")
        assert job.train(1) == [losses[step + 1]]
    assert newest_step(tmp_path / "empty", "job") == step + 1


def test_an_archive_out_of_reach_stops_neither_training_nor_snapshots(tmp_path, sdk_log):
    url = "nowhere://me:secret@bucket"
    with Job(tmp_path, archive=url) as job:
        job.train(20)
    assert "is not archived: nowhere://bucket/job" in "".join(sdk_log())
    with Job(tmp_path, archive=url) as job:
        assert job.run.restore() == 19
    with (
        Job(tmp_path / "empty", archive=url) as job,
        pytest.raises(RestoreError, match="no access"),
    ):
        job.run.restore()


def test_automatic_interval_follows_save_time_and_failures():
    # Llama 3: 16,384 GPUs, a failure every 3.09 hours. Young's interval for 10 s is 472 s.
    assert periodic.automatic_interval(10, 16_384, 0, 0) == pytest.approx(472, rel=0.02)
    assert periodic.automatic_interval(40, 16_384, 0, 0) == pytest.approx(944, rel=0.04)
    assert periodic.automatic_interval(10, 16_384, 3, 0) == pytest.approx(236, rel=0.04)
    assert periodic.automatic_interval(10, 8, 0, 0) == periodic.AUTO_SECONDS_MAX


def test_automatic_interval_begins_by_measuring_a_snapshot(tmp_path, monkeypatch):
    monkeypatch.setattr(periodic, "AUTO_SECONDS_MIN", 1e-9)
    with Job(tmp_path, save_every_steps=None, save_every_seconds="auto") as job:
        job.train(5)
    assert newest_step(tmp_path, "job") == 0


def test_a_loop_that_does_not_call_its_scheduler_is_refused(tmp_path):
    with Job(tmp_path) as job:
        steps = LoopSteps(job.run, [job.model], [SimpleNamespace(step=print)])
        job.model(torch.eye(4))
        steps.updated()
        with pytest.raises(RestoreError, match="scheduler is not called"):
            job.model(torch.eye(4))


@pytest.mark.parametrize("shape", [(5,), (3, 4), (2, 1, 3, 2)])
def test_export_puts_every_range_of_a_flat_master_in_its_place(shape):
    total = math.prod(shape)
    flat = torch.arange(1.0, total + 1)
    for start in range(total):
        for end in range(start + 1, total + 1):
            whole = torch.zeros(shape)
            fragment = Fragment("w", shape, (0,) * len(shape), shape, start, end - start, 0, start)
            for box, _, offset in _cut(flat, fragment):
                whole[
                    tuple(slice(at, at + size) for at, size in zip(offset, box.shape, strict=True))
                ] += box
            assert whole.flatten().equal(flat * ((flat > start) & (flat <= end)))
