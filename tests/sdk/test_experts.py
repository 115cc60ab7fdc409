"""Models with experts: routers that save in their own way, and waits for an all-to-all."""

import itertools
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from support import forked_attempts
from torch.distributed.fsdp import fully_shard

import outrider
from outrider.protocol import progress_page
from outrider.sdk.watch import compute_timer, megatron_waits

pytestmark = pytest.mark.real

WORLD = 2


def join(folder, rank=0, world=1):
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=world)
    torch.manual_seed(0)
    return dist.init_device_mesh("cpu", (world,))


class Router(torch.nn.Linear):
    """Keeps its bias in float32, as Megatron's does, and saves what `add` returns as well."""

    def __init__(self, add):
        super().__init__(4, 4)
        self.register_buffer("balance", torch.zeros(4, dtype=torch.bfloat16))
        self.register_buffer("counts", torch.zeros(4), persistent=False)
        self.add = add
        self.passes = 0

    def forward(self, rows):
        self.passes += 1
        self.balance += 1
        return super().forward(rows) * self.balance

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        self.balance.data = self.balance.data.float()
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination.update(self.add(self))


def train_router(folder, add, number=1):
    def train(record):
        mesh = join(folder)
        model = fully_shard(torch.nn.Sequential(Router(add)), mesh=mesh)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        run = outrider.attach(model=model, optimizer=optimizer)
        run.restore()
        for _ in range(2):
            with run.step():
                model(torch.ones(4)).sum().backward()
                optimizer.step()
        run.end()
        record([run.not_saved, run.finished, model[0].balance.tolist()])

    (folder / "store").unlink(missing_ok=True)
    status, found, lines = forked_attempts.attempt(folder, train, number, OUTRIDER_JOB="j")
    return lines[-1] if status else found[0]


@pytest.mark.slow(quick=["converts a buffer"])
@pytest.mark.parametrize(
    "add",
    [lambda _: {}, lambda router: {"old name": router.balance.detach(), "nothing": None}],
    ids=["converts a buffer", "adds another name"],
)
def test_a_module_that_saves_only_its_own_tensors_is_saved(tmp_path, add):
    assert train_router(tmp_path, add) == ["", 1, [2.0] * 4]
    assert train_router(tmp_path, add, 2) == ["", 3, [4.0] * 4]


@pytest.mark.parametrize(
    ("add", "reason"),
    [
        (lambda router: {"passes": router.passes}, "beside parameters and buffers: passes"),
        (lambda router: {"counts": router.counts}, "beside parameters and buffers: counts"),
        (lambda router: {"balance": router.balance + router.passes}, "buffers: balance"),
        (lambda router: {"late": router.counts} if router.passes else {}, "buffers: late"),
        (lambda router: router.missing, "Router cannot be asked what it saves"),
    ],
    ids=["a number", "an unsaved buffer", "a computed tensor", "after a pass", "an error"],
)
def test_a_module_that_saves_more_is_refused(tmp_path, add, reason):
    assert reason in train_router(tmp_path, add).partition("RestoreError: this job cannot be")[2]
    assert not list(tmp_path.glob("snapshots/*/step-*"))


def by_function(rows, received, sent):
    output = rows.new_empty(sum(received), 4)
    dist.all_to_all_single(output, input=rows, output_split_sizes=received, input_split_sizes=sent)
    return output


def by_operator(rows, received, sent):
    return functional.all_to_all_single(rows, received, sent, dist.group.WORLD) * 1


EXCHANGES = {
    "function": lambda: by_function,
    "operator": lambda: by_operator,
    "compiled": lambda: torch.compile(by_operator, backend="aot_eager", dynamic=False),
}


class Experts(torch.nn.Linear):
    """Rank 0 has the expert that gets most rows. `spend` advances the rank's clock."""

    def __init__(self, exchange, spend):
        super().__init__(4, 4)
        self.exchange = exchange
        self.spend = spend

    def forward(self, rows):
        rows = super().forward(rows)
        self.spend(1)
        sent = [3, 1]
        received = [sent[dist.get_rank()]] * WORLD
        routed = self.exchange(rows.detach(), received, sent)
        self.spend(10 * len(routed))
        combined = self.exchange(2 * routed, sent, received)
        self.spend(2)
        return rows * combined


@pytest.mark.slow(quick=["function"])
@pytest.mark.parametrize("kind", EXCHANGES)
def test_compute_time_leaves_out_the_all_to_all_and_the_experts(tmp_path, kind):
    def train(rank, record):
        mesh = join(tmp_path, rank, WORLD)
        clock = [0.0]
        compute_timer.time = SimpleNamespace(monotonic=lambda: clock[0])

        def spend(seconds):
            clock[0] += seconds * (1, 5)[rank]

        # The time passes where torch waits: within what the SDK observes.
        wait = dist.Work.wait
        dist.Work.wait = lambda work, *given: spend(1000 * is_forward[0]) or wait(work, *given)
        operator = torch.ops._c10d_functional.wait_tensor.default
        kernel = operator._op_dk
        operator._op_dk = lambda *given: spend(1000) or kernel(*given)
        is_forward = [False]

        model = Experts(EXCHANGES[kind](), spend)
        fully_shard(model, mesh=mesh)
        model.register_forward_pre_hook(lambda *_: is_forward.__setitem__(0, True))
        model.register_forward_hook(lambda *_: is_forward.__setitem__(0, False), prepend=True)
        run = outrider.attach(model=model, optimizer=torch.optim.SGD(model.parameters()))
        outputs = []
        for _ in range(3):
            with run.step():
                outputs.append(model(torch.ones(4, 4)))
                outputs[-1].sum().backward()
        reader = progress_page.ProgressReader(run._progress.memory)
        cell = next(filter(None, (reader.trainer() for _ in itertools.count())))
        record([cell.compute_s, outputs[0].equal(outputs[-1]), clock[0] > 1000])
        dist.barrier()

    waits = [
        forked_attempts.start(
            tmp_path,
            lambda record, rank=rank: train(rank, record),
            RANK=str(rank),
            WORLD_SIZE=str(WORLD),
            OUTRIDER_SNAPSHOTS="",
        )
        for rank in range(WORLD)
    ]
    found = [wait() for wait in waits]
    assert [results for _, results, _ in found] == [[[3, True, True]], [[15, True, True]]], found


class MegatronModule:
    """Has the name by which a model of Megatron is recognized."""

    def __init__(self, **settings):
        self.config = SimpleNamespace(**settings)


@pytest.mark.parametrize(
    ("model", "is_timed"),
    [
        (MegatronModule(context_parallel_size=1, cuda_graph_impl="none"), True),
        (MegatronModule(context_parallel_size=2), False),
        (MegatronModule(tp_comm_overlap=True), False),
        (MegatronModule(cuda_graph_impl="local"), False),
        (SimpleNamespace(config=SimpleNamespace()), False),
    ],
)
def test_megatron_is_timed_only_where_its_waits_can_be_seen(model, is_timed):
    assert megatron_waits.can_be_timed([model]) == is_timed
