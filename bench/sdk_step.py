"""Measure what the SDK adds to a step on the training thread.

    python bench/sdk_step.py [STEPS]

Each case is a real step of 5 ms or more, so that caches are as cold as training leaves them, with a
folder for snapshots. Timed are the begin and end of the step, and the SDK's part of the fetch; not
the wait for a copy, which has a budget of its own. Prints the machine and medians of CPU time.
To compare two versions, run it for both in turn: PYTHONPATH selects the checkout of the other.
"""

import os
import platform
import statistics
import sys
import tempfile
import time
from pathlib import Path

import numpy  # noqa: F401 - its generator is recorded too
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

import outrider

CASES = {
    "model and optimizer": {},
    "the same with seed=1": {"seed": 1},
    "with a scheduler and a shuffling StatefulDataLoader": {"data": True},
    "with 1,000 more parameter tensors": {"tensors": 1000},
}


def main() -> None:
    steps = int(sys.argv[1]) if len(sys.argv) > 1 else 1000
    torch.set_num_threads(1)
    print(
        f"machine: {platform.machine()}, {os.cpu_count()} cores, "
        f"Python {platform.python_version()}, torch {torch.__version__}"
    )
    for name, options in CASES.items():
        with tempfile.TemporaryDirectory() as folder:
            median = _median_us(Path(folder), steps, **options)
        print(f"{name}: median {median:.0f} us a step")


def _median_us(
    folder: Path, steps: int, *, data: bool = False, seed: int | None = None, tensors: int = 0
) -> float:
    model = torch.nn.Sequential(
        torch.nn.Linear(256, 512), torch.nn.ReLU(), torch.nn.Linear(512, 256)
    )
    model.extend(torch.nn.PReLU(init=1.0) for _ in range(tensors))
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 100) if data else None
    loader = StatefulDataLoader(range(steps), shuffle=True)
    os.environ["OUTRIDER_SNAPSHOTS"] = str(folder)
    run = outrider.attach(
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        data=loader if data else None,
        seed=seed,
    )
    run.restore()
    clock = time.thread_time_ns
    batch = torch.randn(8 if tensors else 512, 256)
    times = []
    for _ in loader:
        start = clock()
        run.step().__enter__()
        spent = clock() - start
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
        if scheduler is not None:
            scheduler.step()
        run.report(loss=1.0)
        start = clock()
        run.step().__exit__(None, None, None)
        if data:  # the next fetch would do this
            run.loop.fetching()
        times.append(clock() - start + spent)
    run.close()
    return statistics.median(times) / 1000


if __name__ == "__main__":
    main()
