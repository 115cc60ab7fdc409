"""Damages snapshots at random, and checks that a restore takes the newest sound one.

    python bench/spoiled_snapshots.py [--sets 1000] [--seed 0]

Two ranks train a small model, once with equal states (DDP) and once with a sharded one (FSDP2), and
save it at three steps. For each case a copy of the folder is damaged: bits flipped, files cut,
swapped, removed or taken from another step, slot or job, also with a MANIFEST that was made to fit.
Then both ranks restore. The step must be the expected one, parameters and moments must be those
that the rank had at that step, and the log must say what was wrong. Printed is a table by kind of
damage. Exit status 1 if a case failed; the same seed repeats it.
"""

import argparse
import collections
import hashlib
import json
import logging
import multiprocessing
import random
import shutil
import struct
import sys
import tempfile
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import outrider
from outrider.sdk import log
from outrider.sdk.settings import Limits, RankIdentity, RunOptions
from outrider.snapshots import RestoreError, raise_fence
from outrider.snapshots.digest import seal, unseal
from outrider.snapshots.restore import newest_step
from outrider.snapshots.shard_digests import shard_digests

WORLD = 2
SAVE_EVERY = 4
STEPS = (3, 7, 11)
NEWEST, BEFORE, OLDEST = (f"step-{step:08d}" for step in reversed(STEPS))
LIMITS = Limits(patience_seconds=0.2, publish_seconds=120.0)


class Damage:
    """Ways to corrupt the snapshot in one step's folder. Each returns whether it is unusable."""

    def __init__(self, folder: Path, foreign: Path, chance: random.Random, fence_before: bytes):
        self.folder = folder
        self.foreign = foreign
        self.chance = chance
        self.fence_before = fence_before

    def _corrupt(self, path: Path) -> None:
        """Damage the bytes of a file."""
        data = bytearray(path.read_bytes())
        at = self.chance.randrange(len(data))
        match self.chance.randrange(6):
            case 0 | 1:
                data[at] ^= 1 << self.chance.randrange(8)
            case 2:
                del data[at:]
            case 3:
                data += b"\0" * self.chance.randrange(1, 100)
            case 4:
                data[at : at + 64] = bytes(byte ^ 0xFF for byte in data[at : at + 64])
            case 5:
                path.unlink()
                return
        path.unlink()  # the copies of a case share their files' contents
        path.write_bytes(data)

    def _random_file(self, step: str, pattern: str) -> Path:
        return self.chance.choice(sorted((self.folder / step).glob(pattern)))

    def _replace(self, step: str, path: Path, data: bytes, facts=None) -> None:
        """Put another shard in place of one, with a MANIFEST and an entry that fit it."""
        data = relabelled(data, facts) if facts else data
        path.unlink()
        path.write_bytes(data)
        digests = shard_digests(memoryview(data))
        fitting = {"bytes": len(data), "digest": digests.whole, "checksums": digests.checksums}
        manifest = self.folder / step / "MANIFEST.json"
        table = json.loads(unseal(manifest.read_bytes())[0])
        for shard in table["shards"]:
            if shard["file"] == path.name:
                shard |= {key: value for key, value in fitting.items() if key in shard}
        manifest.unlink()
        manifest.write_bytes(seal(json.dumps(table).encode()))
        entry = path.with_suffix(".json")
        table = json.loads(entry.read_bytes()) | fitting
        entry.unlink()
        entry.write_text(json.dumps(table))

    def damaged_shard(self, step: str) -> bool:
        self._corrupt(self._random_file(step, "*.safetensors"))
        return True

    def older_shard(self, step: str) -> bool:
        path = self._random_file(step, "*.safetensors")
        older = self._same_slot(path, OLDEST)
        path.unlink()
        shutil.copy(older, path)
        return True

    def older_shard_with_fitting_manifest(self, step: str) -> bool:
        path = self._random_file(step, "*.safetensors")
        self._replace(step, path, self._same_slot(path, OLDEST).read_bytes())
        return True

    def old_weights_under_a_new_step(self, step: str) -> bool:
        path = self._random_file(step, "*.safetensors")
        before = {NEWEST: BEFORE, BEFORE: OLDEST}[step]
        data = self._same_slot(path, before).read_bytes()
        self._replace(step, path, data, {"step": int(step.removeprefix("step-"))})
        return True

    def shard_of_another_slot(self, step: str) -> bool:
        shards = sorted((self.folder / step).glob("*.safetensors"))
        if len(shards) < 2:
            return self.older_shard(step)
        self.chance.shuffle(shards)
        self._replace(step, shards[0], shards[1].read_bytes())
        return True

    def shard_of_another_job(self, step: str) -> bool:
        path = self._random_file(step, "*.safetensors")
        self._replace(step, path, self._same_slot(path, step, self.foreign).read_bytes())
        return True

    def not_a_number(self, step: str) -> bool:
        path = self._random_file(step, "*.safetensors")
        data = bytearray(path.read_bytes())
        (length,) = struct.unpack_from("<Q", data)
        header = json.loads(data[8 : 8 + length])
        floats = [
            entry["data_offsets"]
            for name, entry in header.items()
            if name.startswith(("model/", "optimizer/"))
            and entry["dtype"] == "F32"
            and entry["data_offsets"][0] < entry["data_offsets"][1]
        ]
        low, high = self.chance.choice(sorted(floats))
        at = 8 + length + self.chance.randrange(low, high, 4)
        struct.pack_into("<f", data, at, float("nan"))
        self._replace(step, path, bytes(data))
        return True

    def damaged_manifest(self, step: str) -> bool:
        self._corrupt(self.folder / step / "MANIFEST.json")
        return True

    def manifest_of_another_step(self, step: str) -> bool:
        path = self.folder / step / "MANIFEST.json"
        text = (self.folder / OLDEST / "MANIFEST.json").read_bytes()
        if self.chance.random() < 0.5:
            table = json.loads(unseal(text)[0]) | {"step": int(step.removeprefix("step-"))}
            text = seal(json.dumps(table).encode())
        path.unlink()
        path.write_bytes(text)
        return True

    def manifest_with_other_values(self, step: str) -> bool:
        """Another value, with or without a digest that fits; or a key that is missing."""
        path = self.folder / step / "MANIFEST.json"
        table = json.loads(unseal(path.read_bytes())[0])
        others = {
            "sampler_epoch": 7,
            "scheduler_step": 99,
            "world_size": 4,
            "threads": 64,
            "job": "k",
            "scaler": True,
            "rng": {"mode": "saved"},
            "ranks": list(reversed(table["ranks"])),
        }
        key = self.chance.choice(sorted(others))
        if self.chance.random() < 0.3:
            del table[key]
        else:
            table[key] = others[key]
        text = json.dumps(table).encode()
        path.unlink()
        path.write_bytes(seal(text) if self.chance.random() < 0.5 else text)
        return True

    def damaged_fence(self, step: str) -> bool:
        if (path := self.folder / "FENCE").exists():  # a case may draw this damage twice
            self._corrupt(path)
        if self.chance.random() < 0.3 and (self.folder / "FENCE").exists():
            self._corrupt(self.folder / "FENCE.copy")
        return False

    def older_fence(self, step: str) -> bool:
        path = self.folder / "FENCE"
        path.unlink()
        path.write_bytes(self.chance.choice([self.fence_before, b"", b"[]", b'{"fence": 99}']))
        return False

    def damaged_entry(self, step: str) -> bool:
        self._corrupt(self._random_file(step, "slot-*.json"))
        return False

    def _same_slot(self, path: Path, step: str, job: Path | None = None) -> Path:
        slot = path.name.partition(".")[0]
        return next(((job or self.folder) / step).glob(f"{slot}.*.safetensors"))


KINDS = [name for name in vars(Damage) if not name.startswith("_")]


def relabelled(data: bytes, facts: dict) -> bytes:
    """Return a shard with altered metadata."""
    (length,) = struct.unpack_from("<Q", data)
    header = json.loads(data[8 : 8 + length])
    metadata = json.loads(header["__metadata__"]["outrider"])
    metadata["facts"] |= facts
    header["__metadata__"]["outrider"] = json.dumps(metadata)
    text = json.dumps(header).encode()
    return struct.pack("<Q", len(text)) + text + data[8 + length :]


class Rank:
    """One rank of the job: trains it, then restores it again and again."""

    def __init__(self, layout: str, rank: int) -> None:
        self.layout = layout
        self.rank = rank

    def attach(self, root: Path, fence: int, job: str = "j"):
        torch.manual_seed(len(job))
        layers = [torch.nn.Linear(6, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 2)]
        self.module = self.model = torch.nn.Sequential(*layers)
        if self.layout == "fsdp2":
            fully_shard(self.model, mesh=dist.init_device_mesh("cpu", (WORLD,)))
        else:
            self.model = DistributedDataParallel(self.module)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 2, 0.9)
        self.scheduler = scheduler
        identity = RankIdentity(
            job=job, root=root, world=WORLD, rank=self.rank, slot=self.rank, fence=fence
        )
        return outrider.attach(
            model=self.model,
            optimizer=self.optimizer,
            scheduler=scheduler,
            place=identity,
            plan=RunOptions(save_every_steps=SAVE_EVERY, limits=LIMITS, seed=len(job)),
        )

    def train(self, run, last: int) -> dict[int, str]:
        """Train to the end of step `last`; return the states at the steps that are saved."""
        states = {}
        while run.finished < last:
            with run.step() as step:
                self.optimizer.zero_grad()
                loss = self.model(torch.rand(5, 6)).square().mean()
                loss.backward()
                self.optimizer.step()
                self.scheduler.step()
                step.report(loss=loss.item())
            if run.finished in STEPS:
                states[run.finished] = self.state()
                wait(lambda: newest_step(run.place.root, run.place.job) == run.finished)
        return states

    def state(self) -> str:
        """Return a digest of this rank's parameters and moments."""
        found = hashlib.sha256()
        moments = self.optimizer.state_dict()["state"].values()
        buffers = dict(self.module.named_buffers()) if self.rank == 0 else {}
        for live in (
            *self.module.parameters(),
            *buffers.values(),
            *(value for state in moments for _, value in sorted(state.items())),
        ):
            tensor = getattr(live, "_local_tensor", live)
            found.update(tensor.detach().contiguous().numpy().tobytes())
        return found.hexdigest()


def wait(condition) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("a snapshot was not completed")
        time.sleep(0.002)


def main_rank(layout: str, rank: int, folder: Path, seed: int, sets: int, results) -> None:
    torch.set_num_threads(1)
    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    logger = logging.getLogger("outrider")
    logger.addHandler(handler)
    logger.propagate = False
    dist.init_process_group(
        "gloo", store=dist.FileStore(str(folder / "store"), WORLD), rank=rank, world_size=WORLD
    )
    trainer = Rank(layout, rank)
    base = folder / "base"
    states: dict[int, str] = {}
    for fence, last, job in ((1, STEPS[1], "j"), (2, STEPS[2], "j"), (1, STEPS[2], "other")):
        if rank == 0:
            raise_fence(base, job, fence)
        dist.barrier()
        run = trainer.attach(base, fence, job)
        run.restore()
        found = trainer.train(run, last)
        if job == "j":
            states |= found
        run.close()
        dist.barrier()
    before = (base / "j/FENCE").read_bytes()
    dist.barrier()
    if rank == 0:
        raise_fence(base, "j", 3)
    for case in range(sets):
        root = folder / f"case-{case}"
        chance = random.Random(f"{seed}.{layout}.{case}")
        kinds = [KINDS[case % len(KINDS)]]
        if chance.random() < 0.25:
            kinds.append(chance.choice(KINDS))  # in the snapshot before
        plan: list = [None]
        if rank == 0:
            shutil.copytree(base / "j", root / "j")
            damage = Damage(root / "j", base / "other", chance, before)
            corrupted = [
                getattr(damage, kind)(step)
                for kind, step in zip(kinds, (NEWEST, BEFORE), strict=False)
            ]
            expected = STEPS[2 - (corrupted.index(False) if False in corrupted else len(corrupted))]
            plan = [(expected, root)]
        dist.broadcast_object_list(plan, 0)
        expected, root = plan[0]
        lines.clear()
        log._logged.clear()
        run = trainer.attach(root, 3)
        try:
            step = run.restore()
            wrong = "" if step is not None and trainer.state() == states[step] else "a wrong state"
        except Exception as error:
            step, wrong = None, f"{type(error).__name__}: {error}"
        if not wrong and step != expected:
            wrong = f"step {step} instead of {expected}"
        run.close()
        answers: list = [None] * WORLD
        dist.all_gather_object(answers, (wrong, [line for line in lines if "restored" not in line]))
        if rank == 0:
            messages = [line for _, found in answers for line in found]
            wrong = next((text for text, _ in answers if text), "")
            if not wrong and not messages and kinds[0] != "damaged_entry":
                wrong = "nothing in the log"
            results.put((layout, case, kinds, wrong, messages))
            shutil.rmtree(root)
    # If a snapshot does not fit one rank, all refuse it, and none waits for the others.
    torch.set_num_threads(1 + rank)
    run = trainer.attach(base, 3)
    answers = [None] * WORLD
    try:
        run.restore()
        dist.all_gather_object(answers, "")
    except RestoreError as error:
        dist.all_gather_object(answers, str(error))
    run.close()
    if rank == 0 and not all(answers):
        results.put((layout, sets, [], f"not refused by all ranks: {answers}", []))
    dist.barrier()
    dist.destroy_process_group()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--sets", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--log", action="store_true", help="print what a restore says in each case")
    options = parser.parse_args()
    context = multiprocessing.get_context("fork")
    results = context.Queue()
    count: collections.Counter[str] = collections.Counter()
    failed: collections.Counter[str] = collections.Counter()
    with tempfile.TemporaryDirectory() as name:
        for layout, sets in (("ddp", options.sets // 2), ("fsdp2", -(-options.sets // 2))):
            folder = Path(name) / layout
            folder.mkdir()
            ranks = [
                context.Process(
                    target=main_rank, args=(layout, rank, folder, options.seed, sets, results)
                )
                for rank in range(WORLD)
            ]
            for process in ranks:
                process.start()
            for _ in range(sets):
                while results.empty() and all(process.exitcode in (None, 0) for process in ranks):
                    time.sleep(0.01)
                if results.empty():
                    break
                layout, case, kinds, wrong, messages = results.get()
                count[kinds[0]] += 1
                if wrong:
                    failed[kinds[0]] += 1
                    print(f"{layout} {case} {' + '.join(kinds)}: {wrong}")
                if options.log or wrong:
                    print(*(f"    {line}" for line in messages), sep="\n")
            for process in ranks:
                process.join(60)
                process.kill()
            if not all(process.exitcode == 0 for process in ranks) or not results.empty():
                failed["other"] += 1
                print(f"{layout}: {results.get() if not results.empty() else 'a rank failed'}")
    print(f"{'damage':40}{'cases':>7}{'right':>7}")
    for kind in KINDS:
        print(f"{kind.replace('_', ' '):40}{count[kind]:7}{count[kind] - failed[kind]:7}")
    total = count.total()
    print(f"{'all':40}{total:7}{total - failed.total():7}")
    return int(failed.total() > 0 or total < options.sets)


if __name__ == "__main__":
    sys.exit(main())
