"""One rank of the drill's job; runs as `main(os.environ)` after `preload`, or by `python -m`.

Environment: `RANK WORLD_SIZE MASTER_ADDR MASTER_PORT OUTRIDER_*` as usual, and

| name | meaning |
| --- | --- |
| `DRILL_STEPS` | steps of the whole run (200) |
| `DRILL_SEED` | seed of everything (1) |
| `DRILL_OUT` | folder of the records (default: no records) |
| `DRILL_ADDRESS` | address that gloo binds to |
| `DRILL_BATCH`, `DRILL_LAYERS` | samples of a rank in one step (8), layers of the model (2) |
| `DRILL_PACE` | shortest time of a step, seconds (0) |
| `DRILL_SAVE_EVERY` | steps between periodic snapshots; 0: none (50) |
| `DRILL_PARALLEL` | how the model is split over the ranks (`ddp`; see `drills.job.parallel`) |
| `DRILL_DEVICE` | `cpu`, `simulated` (`drills.accelerator`) or `cuda` (`cpu`) |
| `DRILL_READ` | when loss and norm are read (`before`; see `drills.job.options`) |
| `DRILL_SUBMISSION` | how often the job was submitted before; if set, each start is recorded |
| `DRILL_CONTROL` | folder with orders of a drill (`drills.job.control`; default: none) |
| `DRILL_SKIP` | steps that are skipped, with commas, besides those that a rerun found bad |
| `DRILL_PG_TIMEOUT` | time-out of collectives, seconds (120) |

A resumed run repeats the losses exactly because the layout is fixed: one thread, the slot is the
rank, and gradients are summed in one order. DDP regroups its buckets after the first backward pass,
which would change that order in the first step after a resume; so every run begins with one pass
whose gradients are discarded.
"""

import contextlib
import functools
import hashlib
import ipaddress
import json
import logging
import math
import os
import random
import re
import sys
import time
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, cast

import msgspec
import torch
import torch.distributed as dist
from torch import nn

import outrider
from drills.job import devices, parallel
from drills.job.control import (
    STARTS,
    STARTS_IN_SUBMISSION,
    CorruptedStep,
    ScriptControl,
    ScriptFault,
    StartedRank,
)
from drills.job.options import READS

#: Name of the backend that binds gloo to an address.
_BACKEND = "gloo_at"
#: State of an established connection in `/proc/net/tcp`.
_ESTABLISHED: Final = "01"
_SOCKET = re.compile(r"socket:\[(\d+)\]")
#: Characters in a sample; the target is each following character.
CONTEXT: Final = 64
#: A sample's window is shifted by up to this many characters at random, like an augmentation, so
#: that a resume with a wrong random state of Python or numpy changes the losses.
_SHIFT_MAX: Final = 8
#: Size of the model.
WIDTH: Final = 96
LAYERS: Final = 2
HEADS: Final = 4
DROPOUT: Final = 0.1
#: Settings of the training; `CLIP` is the largest norm of the gradient.
BATCH: Final = 8
LEARNING_RATE: Final = 3e-3
WARM_UP_STEPS: Final = 20
CLIP: Final = 1.0
#: In a corrupted step, a gradient with a larger norm moves the weights by this distance: clipping
#: and Adam would let the job recover at once, and a lasting spike needs damage.
_EXPLODED_NORM: Final = 1000.0
_DAMAGE: Final = 300.0


def join_process_group(env: Mapping[str, str], timeout_seconds: float) -> None:
    """Join the job's process group: gloo, with errors that name the failed peer's node.

    gloo's errors name a peer by address and port. Its listening sockets are bound to the rank's own
    address, but connections that it opens come from 127.0.0.1 on loopback. So each rank reads its
    own connections from the kernel once and shares them with the others (`gather_peers`).

    Args:
        env: `RANK WORLD_SIZE MASTER_ADDR MASTER_PORT`, and `DRILL_ADDRESS`: the address to bind to
            (default: gloo's choice). With `DRILL_DEVICE=simulated` gloo works beneath the device;
            with `cuda` the backend is NCCL.
        timeout_seconds: of joining and of every collective; long, so that a rank whose peer is lost
            hangs as in real jobs.
    """
    address = env.get("DRILL_ADDRESS")
    backend = "gloo"
    if env.get("DRILL_DEVICE") == "simulated":
        make = functools.partial(_make_group, address) if address else dist.ProcessGroupGloo
        backend = devices.simulated_backend(make)
    elif env.get("DRILL_DEVICE") == "cuda":
        backend = "nccl"
    elif address:
        backend = _BACKEND
        if not hasattr(dist.Backend, _BACKEND.upper()):
            dist.Backend.register_backend(
                _BACKEND, lambda *arguments: _make_group(address, *arguments), devices=["cpu"]
            )
    store = f"tcp://{env['MASTER_ADDR']}:{env['MASTER_PORT']}"
    dist.init_process_group(
        backend,
        init_method=store,
        rank=int(env["RANK"]),
        world_size=int(env["WORLD_SIZE"]),
        timeout=timedelta(seconds=timeout_seconds),
    )


def _make_group(address: str, store: Any, rank: int, size: int, timeout: timedelta) -> Any:
    options = dist.ProcessGroupGloo._Options()
    options._devices = [dist.ProcessGroupGloo.create_device(hostname=address)]
    options._timeout = timeout
    return dist.ProcessGroupGloo(store, rank, size, options)


def gather_peers(address: str | None) -> dict[str, tuple[int, str | None]]:
    """Return `address:port` -> (rank, that rank's own address).

    This is a collective operation: every rank must call it after joining.
    """
    gathered: list[tuple[int, str | None, list[str]] | None] = [None] * dist.get_world_size()
    dist.all_gather_object(gathered, (dist.get_rank(), address, own_endpoints()))
    return {
        endpoint: (rank, rank_address)
        for rank, rank_address, endpoints in filter(None, gathered)
        for endpoint in endpoints
    }


def own_endpoints() -> list[str]:
    """Return the local `address:port` of this process's connections."""
    inodes = set()
    for link in Path("/proc/self/fd").iterdir():
        try:
            match = _SOCKET.fullmatch(os.readlink(link))
        except OSError:
            continue
        if match:
            inodes.add(match[1])
    found = []
    for table in ("/proc/self/net/tcp", "/proc/self/net/tcp6"):
        if Path(table).exists():
            found += parse_connections(Path(table).read_text(encoding="ascii"), inodes)
    return sorted(set(found))


def parse_connections(table: str, inodes: set[str]) -> list[str]:
    """Return the local `address:port` of the established connections with these inodes.

    Args:
        table: text of `/proc/net/tcp` or `tcp6`. Source: Linux,
            Documentation/networking/proc_net_tcp.rst.
        inodes: as decimal text.
    """
    found = []
    for line in table.splitlines()[1:]:
        fields = line.split()
        if len(fields) > 9 and fields[3] == _ESTABLISHED and fields[9] in inodes:
            raw, port = fields[1].split(":")
            found.append(f"{_address(raw)}:{int(port, 16)}")
    return found


def _address(raw: str) -> str:
    """Decode an address: 32-bit words in the machine's byte order, here little-endian."""
    words = [bytes.fromhex(raw[at : at + 8])[::-1] for at in range(0, len(raw), 8)]
    address = ipaddress.ip_address(b"".join(words))
    mapped = getattr(address, "ipv4_mapped", None)
    return str(mapped or address)


class Text:
    """Python's help topics (`pydoc_data.topics`), encoded as indices into their alphabet."""

    def __init__(self) -> None:
        from pydoc_data.topics import topics

        text = "\n".join(topics[name] for name in sorted(topics))
        alphabet = sorted(set(text))
        assert len(alphabet) <= 256, "a byte a character"
        table = {ord(character): index for index, character in enumerate(alphabet)}
        self.characters = len(alphabet)
        self.codes = torch.frombuffer(
            bytearray(text.translate(table), "latin-1"), dtype=torch.uint8
        )
        self.samples = (len(self.codes) - CONTEXT - 1 - 2 * _SHIFT_MAX) // CONTEXT


#: Read at import, which a standby does before its start.
TEXT: Final = Text()


class SampleOrder:
    """A new order of the samples in each epoch, the same on every rank."""

    def __init__(self, samples: int, batch: int, rank: int, world: int, seed: int) -> None:
        self._samples = samples
        self._batch = batch
        self._rank = rank
        self._world = world
        self._seed = seed
        self.batches = samples // (batch * world)
        self.set_epoch(0)

    def set_epoch(self, epoch: int) -> None:
        """Shuffle for this epoch."""
        self.epoch = epoch
        generator = torch.Generator().manual_seed(self._seed * 1_000_003 + epoch)
        self._order = torch.randperm(self._samples, generator=generator).tolist()

    def of(self, batch: int) -> list[int]:
        """Return this rank's samples of a batch, counted from 0 within the epoch."""
        start = (batch * self._world + self._rank) * self._batch
        return list(self._order[start : start + self._batch])


class Batches:
    """Reads one batch after another; `state_dict` is the position after the last one."""

    def __init__(self, text: Text, order: SampleOrder) -> None:
        self._text = text
        self.order = order
        self._next = 0

    def read(self) -> tuple[list[int], torch.Tensor, torch.Tensor]:
        """Return sample numbers, inputs and targets of the next batch.

        Inputs and targets are int64, batch x CONTEXT.
        """
        import numpy

        if self._next == self.order.batches:
            self.order.set_epoch(self.order.epoch + 1)
            self._next = 0
        ids = self.order.of(self._next)
        self._next += 1
        starts = []
        for sample in ids:
            shift = random.randrange(_SHIFT_MAX) + int(numpy.random.randint(_SHIFT_MAX))  # noqa: S311
            starts.append(sample * CONTEXT + shift)
        codes = self._text.codes
        inputs = torch.stack([codes[start : start + CONTEXT] for start in starts])
        targets = torch.stack([codes[start + 1 : start + 1 + CONTEXT] for start in starts])
        return ids, inputs.long(), targets.long()

    def state_dict(self) -> dict[str, int]:
        """Return the position."""
        return {"epoch": self.order.epoch, "next": self._next}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Continue from a position."""
        self.order.set_epoch(state["epoch"])
        self._next = state["next"]


class TransformerBlock(nn.Module):  # type: ignore[misc]
    """Attention and feed-forward layers with normalisation and residual connections."""

    def __init__(self) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(WIDTH)
        self.feed_forward_norm = nn.LayerNorm(WIDTH)
        self.query_key_value = nn.Linear(WIDTH, 3 * WIDTH)
        self.projection = nn.Linear(WIDTH, WIDTH)
        self.feed_forward = nn.Sequential(
            nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH), nn.Dropout(DROPOUT)
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Transform `x`: batch x CONTEXT x WIDTH, float32."""
        batch, length, _ = x.shape
        query_key_value = (
            self.query_key_value(self.attention_norm(x))
            .view(batch, length, 3, HEADS, WIDTH // HEADS)
            .permute(2, 0, 3, 1, 4)
        )
        rate = DROPOUT if self.training else 0.0
        attended = nn.functional.scaled_dot_product_attention(
            *query_key_value, dropout_p=rate, is_causal=True
        )
        x = x + self.projection(attended.transpose(1, 2).reshape(batch, length, WIDTH))
        return x + self.feed_forward(self.feed_forward_norm(x))


class CharacterModel(nn.Module):  # type: ignore[misc]
    """Returns the loss of predicting each next character."""

    def __init__(self, characters: int, layers: int = LAYERS) -> None:
        super().__init__()
        self.character_embedding = nn.Embedding(characters, WIDTH)
        self.position_embedding = nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.Sequential(*(TransformerBlock() for _ in range(layers)))
        self.norm = nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, characters)

    def forward(self, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the mean cross entropy; both arguments are int64, batch x CONTEXT."""
        positions = torch.arange(inputs.shape[1], device=inputs.device)
        x = self.character_embedding(inputs) + self.position_embedding(positions)
        logits = self.head(self.norm(self.blocks(x)))
        return nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


class Records:
    """Writes `<folder>/rank-R.attempt-A.jsonl`, one line per step; nothing without a folder."""

    def __init__(self, folder: str | None, rank: int, attempt: int) -> None:
        self._file = None
        if folder:
            path = Path(folder)
            path.mkdir(parents=True, exist_ok=True)
            self._file = (path / f"rank-{rank}.attempt-{attempt}.jsonl").open(
                "a", buffering=1, encoding="utf-8"
            )

    def step(
        self,
        step: int,
        loss: float,
        grad_norm: float,
        *,
        samples: list[int],
        begin: float,
    ) -> None:
        """Record a step that has finished just now; `begin` is in monotonic seconds.

        Loss and norm are written as hexadecimal floats, which are exact.
        """
        self._write(
            {
                "step": step,
                "loss": loss.hex(),
                "grad_norm": grad_norm.hex(),
                "samples": samples,
                "begin": begin,
                "end": time.monotonic(),
            }
        )

    def event(self, name: str, **data: Any) -> None:
        """Record another event."""
        self._write({"event": name, "t": time.monotonic()} | data)

    def _write(self, entry: Mapping[str, object]) -> None:
        if self._file is not None:
            self._file.write(json.dumps(entry) + "\n")


def state_digest(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> str:
    """Return a BLAKE2b digest of this rank's parameters and the optimizer's moments."""
    state = hashlib.blake2b(digest_size=16)
    for parameter in model.parameters():
        tensors = [parameter, *(value for _, value in sorted(optimizer.state[parameter].items()))]
        with torch.no_grad():
            for tensor in tensors:
                local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
                state.update(local.detach().cpu().reshape(-1).view(torch.uint8).numpy())
    return state.hexdigest()


def main(env: Mapping[str, str]) -> int:
    """Train to the end and return the exit status."""
    if "DRILL_SUBMISSION" in env:  # the drill keeps the ranks' logs
        logging.basicConfig(format="%(asctime)s %(message)s")
        logging.getLogger("outrider").setLevel(logging.INFO)
    torch.set_num_threads(1)
    torch.use_deterministic_algorithms(True)
    seed = int(env.get("DRILL_SEED", "1"))
    rank = int(env["RANK"])
    if env.get("DRILL_READ", "before") not in READS:
        raise SystemExit(f"DRILL_READ is one of {', '.join(READS)}, not {env['DRILL_READ']!r}")
    device = devices.open_device(env)
    if "DRILL_SUBMISSION" in env:
        _record_start(env)
    join_process_group(env, float(env.get("DRILL_PG_TIMEOUT", "120")))
    torch.default_generator.manual_seed(seed)
    kind = env.get("DRILL_PARALLEL", "ddp")
    layers = int(env.get("DRILL_LAYERS", LAYERS))
    whole = CharacterModel(TEXT.characters, layers).to(device)
    job = devices.on_device(parallel.split(cast(parallel.ParallelKind, kind), whole), device)
    model = job.module
    _seed_generators(seed + job.data_rank)
    batch = int(env.get("DRILL_BATCH", BATCH))
    _fix_buckets(job, batch)
    # On an accelerator the default is `foreach`, which refuses plain tensors beside DTensors.
    options = {"foreach": False} if kind == "tp" and device.type != "cpu" else {}
    optimizer = torch.optim.AdamW(
        model.parameters(), lr=LEARNING_RATE, weight_decay=0.01, **options
    )
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, _warm_up)
    order = SampleOrder(TEXT.samples, batch, job.data_rank, job.data_ranks, seed)
    batches = Batches(TEXT, order)
    on_loopback = env["MASTER_ADDR"].startswith(("127.", "localhost"))
    run = outrider.attach(
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        data=batches,
        sampler=batches.order,
        seed=seed,
        save_every_steps=int(env.get("DRILL_SAVE_EVERY", "50")) or None,
        peers=gather_peers(env.get("DRILL_ADDRESS")) if on_loopback else None,
    )
    start = _earlier_starts(env) + run.place.attempt
    records = Records(env.get("DRILL_OUT"), rank, start)
    with run:
        restored = run.restore()
        if restored is not None:
            records.event("restored", step=restored)
        with contextlib.closing(devices.LateReader()) as reader:
            _train(run, job, optimizer, scheduler, batches, records, reader, env)
        records.event("end", digest=state_digest(model, optimizer), step=run.finished)
        # No rank may leave before the others have finished: they would see a transport error.
        torch.distributed.barrier()
    torch.distributed.destroy_process_group()
    return 0


def _earlier_starts(env: Mapping[str, str]) -> int:
    return int(env.get("DRILL_SUBMISSION", "0")) * STARTS_IN_SUBMISSION


def _record_start(env: Mapping[str, str]) -> None:
    """Record for the drill where the launcher has started this rank."""
    started = StartedRank(
        attempt=_earlier_starts(env) + int(env["OUTRIDER_ATTEMPT"]),
        rank=int(env["RANK"]),
        node=_node(env),
        pid=os.getpid(),
        fence=int(env["OUTRIDER_FENCE"]),
        t=time.monotonic(),
    )
    with (Path(env["DRILL_OUT"]) / STARTS).open("ab") as file:
        file.write(msgspec.json.encode(started) + b"\n")


def _train(
    run: outrider.Run,
    job: parallel.ParallelModel,
    optimizer: torch.optim.Optimizer,
    scheduler: Any,
    batches: Batches,
    records: Records,
    reader: devices.LateReader,
    env: Mapping[str, str],
) -> None:
    steps = int(env.get("DRILL_STEPS", "200"))
    start = _earlier_starts(env) + run.place.attempt
    control = ScriptControl(env.get("DRILL_CONTROL", ""), run.place.rank, start, steps)
    step_seconds = float(env.get("DRILL_PACE", "0"))
    read = env.get("DRILL_READ", "before")
    reads_itself = read != "never" and (read != "one-rank" or run.place.rank == 0)
    skipped = {int(step) for step in env.get("DRILL_SKIP", "").split(",") if step}
    job.module.train()
    while not control.has_ended(run.next_step):
        control.wait_for_release(run.next_step)
        begin = time.monotonic()
        fault = control.before_data(run.next_step)
        ids, inputs, targets = batches.read()
        loaded = time.monotonic()
        with run.step() as step:
            if step.is_skipped or step.number in skipped:
                records.event("skipped", number=step.number)
                continue
            record = functools.partial(records.step, step.number, samples=ids, begin=begin)
            step.report(tokens=inputs.numel(), data_s=loaded - begin, samples=ids)
            optimizer.zero_grad(set_to_none=True)
            control.during_step()
            if fault is not None and fault.kind in ("nan", "error"):
                _corrupt(fault, job.module)
            corruption = control.corrupted(step.number)
            with _wrong_scores(corruption, job.module, env):
                loss = job.compute_gradients(inputs, targets)
            norm = parallel.clip(job.module, CLIP)
            if read == "before":
                step.report(loss=loss.item(), grad_norm=norm.item())
            optimizer.step()
            if corruption is not None and _EXPLODED_NORM < norm.item() < math.inf:
                _damage(job.module)
            scheduler.step()
            if read == "after":
                step.report(loss=loss.item(), grad_norm=norm.item())
        if reads_itself:
            record(loss.item(), norm.item())
        else:
            reader.read([loss, norm], record)
        if (rest := begin + step_seconds - time.monotonic()) > 0:
            time.sleep(rest)


def _corrupt(fault: ScriptFault, module: torch.nn.Module) -> None:
    """Write NaN into a parameter, or raise an error.

    The rank's loss and gradients are then corrupted in this step, and so are all ranks' parameters.
    """
    if fault.kind == "error":
        raise RuntimeError("an error in the training script, ordered by the campaign")
    with torch.no_grad():
        next(module.parameters()).fill_(math.nan)


def _wrong_scores(
    corruption: CorruptedStep | None, module: torch.nn.Module, env: Mapping[str, str]
) -> contextlib.AbstractContextManager[object]:
    """Return a context in which this rank's scores are wrong, if the step is corrupted here."""
    if (
        corruption is None
        or corruption.rank != int(env["RANK"])
        or corruption.node not in ("", _node(env))
    ):
        return contextlib.nullcontext()
    head = next(submodule for name, submodule in module.named_modules() if name.endswith("head"))
    hook: contextlib.AbstractContextManager[object] = head.register_forward_hook(
        lambda _module, _inputs, scores: scores * float(corruption.factor)
    )
    return hook


def _damage(module: torch.nn.Module) -> None:
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.sub_(parameter.grad, alpha=_DAMAGE)


def _node(env: Mapping[str, str]) -> str:
    return Path(env["OUTRIDER_AGENT"]).parent.name


def _seed_generators(seed: int) -> None:
    """Seed every generator; ranks that work on one replica of the model draw the same numbers."""
    import numpy

    torch.default_generator.manual_seed(seed)
    if torch.cuda.is_initialized():  # a GPU's default seed is random
        torch.cuda.manual_seed(seed)
    random.seed(seed)
    numpy.random.seed(seed)


def _fix_buckets(job: parallel.ParallelModel, batch: int) -> None:
    """Run one pass, after which DDP does not regroup its buckets any more."""
    sample = torch.zeros(batch, CONTEXT, dtype=torch.int64)
    job.compute_gradients(sample, sample)
    job.module.zero_grad(set_to_none=True)


def _warm_up(step: int) -> float:
    """Return the factor of the learning rate: linear warm-up, then inverse square root."""
    return min((step + 1) / WARM_UP_STEPS, math.sqrt(WARM_UP_STEPS / (step + 1)))


if __name__ == "__main__":
    sys.exit(main(os.environ))
