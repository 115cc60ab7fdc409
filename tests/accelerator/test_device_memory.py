"""Copies, pinned memory and storages of the simulated device."""

import copy
import io

import pytest
import torch
from device_steps import DEVICE, causes, in_thread

from drills.accelerator import control
from drills.accelerator.errors import ErrorCode
from drills.accelerator.schedule import Schedule

pytestmark = pytest.mark.real


@pytest.mark.parametrize(
    ("is_pinned", "non_blocking", "waits_for_it"),
    [(True, True, False), (True, False, True), (False, True, True), (False, False, True)],
)
def test_only_a_non_blocking_copy_to_pinned_memory_lets_the_host_go_on(
    is_pinned: bool, non_blocking: bool, waits_for_it: bool
) -> None:
    target = torch.zeros(2, pin_memory=is_pinned)
    with Schedule(), control.counting_waits() as waits:
        target.copy_(torch.ones(2, device=DEVICE), non_blocking=non_blocking)
        assert target.tolist() == ([1, 1] if waits_for_it else [0, 0])
    assert waits.total() == waits_for_it
    torch.accelerator.synchronize()
    assert target.tolist() == [1, 1]


@pytest.mark.parametrize(("is_pinned", "arrives"), [(True, 2), (False, 1)])
def test_an_upload_reads_pinned_memory_late_and_other_memory_at_once(
    is_pinned: bool, arrives: int
) -> None:
    source = torch.ones(1).pin_memory() if is_pinned else torch.ones(1)
    with control.Hold():
        uploaded = source.to(DEVICE, non_blocking=True)
        source.fill_(2)
    assert uploaded.item() == arrives


def test_a_blocking_upload_waits_for_the_stream() -> None:
    with control.counting_waits() as waits:
        torch.ones(1).to(DEVICE)
    assert causes(waits) == {"copy": 1}


def test_a_non_blocking_download_gets_pinned_memory_until_it_is_dropped() -> None:
    with control.Hold():
        downloaded = torch.ones(4, device=DEVICE).to("cpu", non_blocking=True)
        assert downloaded.is_pinned() and control.pinned_bytes() == 16
    torch.accelerator.synchronize()
    assert downloaded.tolist() == [1] * 4
    del downloaded
    assert control.pinned_bytes() == 0


def test_registered_memory_is_pinned_until_it_is_unregistered() -> None:
    calls = torch.get_device_module().cudart()
    memory = torch.zeros(8)
    torch.accelerator.set_device_index(2)
    assert in_thread(lambda: calls.cudaHostRegister(memory.data_ptr(), 32, 0)).result() == 0
    assert control.contexts() == {0, 2}
    assert memory[4:].is_pinned()
    assert calls.cudaHostRegister(memory[4:].data_ptr(), 16, 0) == 712
    assert calls.cudaHostUnregister(memory[4:].data_ptr()) == 713
    assert calls.cudaHostUnregister(memory.data_ptr()) == 0
    assert not memory.is_pinned()


def test_a_failed_registration_is_raised_by_the_next_kernel_of_its_thread() -> None:
    x = torch.ones(1, device=DEVICE)
    control.limit_pinned_memory(0)
    code = torch.get_device_module().cudart().cudaHostRegister(4096, 32, 0)
    assert code == ErrorCode.MEMORY_ALLOCATION
    assert in_thread(lambda: x.neg().item()).result() == -1
    with pytest.raises(torch.AcceleratorError, match="memory allocation"):
        x.neg()
    assert x.neg().item() == -1


def test_a_copy_between_devices_is_ordered_with_both_streams() -> None:
    with Schedule():
        source = torch.ones(2, device=f"{DEVICE}:1")
        target = torch.zeros(2, device=f"{DEVICE}:2")
        assert target.copy_(source).add_(1).tolist() == [2, 2]


def test_a_storage_is_freed_and_allocated_again_under_its_views() -> None:
    whole = torch.arange(4.0, device=DEVICE)
    view = whole[2:]
    with control.Hold():
        before = view * 2
        whole.untyped_storage().resize_(0)
        with pytest.raises(RuntimeError, match="freed"):
            view.neg()
        whole.untyped_storage().resize_(16)
        whole.fill_(7)
    assert (before.tolist(), view.tolist()) == ([4, 6], [7, 7])
    assert whole.resize_(8)[:4].tolist() == [7] * 4


def saved_and_loaded(tensor: torch.Tensor) -> torch.Tensor:
    file = io.BytesIO()
    torch.save(tensor, file)
    return torch.load(io.BytesIO(file.getvalue()))


OPERATORS = {
    "out": lambda x: torch.mul(x, 2, out=x.new_empty(0)),
    "several results": lambda x: x.sort(descending=True).indices,
    "transposed": lambda x: x.t().exp(),
    "integer division": lambda x: x.long() // (x.long() + 1),
    "index": lambda x: x[torch.tensor([1, 0], device=x.device)],
    "write by mask": lambda x: x.index_put_((x > 2,), x.new_zeros(())),
    "empty": lambda x: torch.cat([x[:0], x[:0]]) + 1,
    "bytes": lambda x: x.view(torch.uint8).clone(),
    "half": lambda x: x.bfloat16() @ x.bfloat16().t(),
    "convolution": lambda x: torch.conv1d(x[None], x[:, None], groups=2),
    "unique": lambda x: (x // 2).unique(),
    "foreach": lambda x: torch._foreach_norm([x, x + 1])[1],
    "normal": lambda x: torch.randn_like(x),
    "multinomial": lambda x: torch.multinomial(x + 1, 2),
    "deep copy": copy.deepcopy,
    "saved and loaded": lambda x: saved_and_loaded(x + 1),
    "new tensor": lambda x: x + x.new_tensor([1, 2, 3]),
    "list as index": lambda x: x[[1, 0]],
    "permutation": lambda x: torch.randperm(9, device=x.device),
}


def test_operators_give_the_values_and_layouts_of_the_cpu() -> None:
    torch.accelerator.set_device_index(3)
    for name, operator in OPERATORS.items():
        torch.manual_seed(1)
        expected = operator(torch.arange(6.0).view(2, 3))
        torch.manual_seed(1)
        with Schedule():
            found = operator(torch.arange(6.0, device=DEVICE).view(2, 3))
            assert found.device.type == DEVICE, name
            assert (found.stride(), found.dtype) == (expected.stride(), expected.dtype), name
            assert torch.equal(found.cpu(), expected), name
            assert control.contexts() == {3}, name


def test_the_generator_of_the_device_advances_at_the_launch() -> None:
    module = torch.get_device_module()
    torch.manual_seed(1)
    of_cpu = torch.get_rng_state()
    with control.Hold():
        first = torch.rand(3, device=DEVICE)
        state = module.get_rng_state()
        second = torch.rand(3, device=DEVICE)
        module.set_rng_state(state)
        again = torch.rand(3, device=DEVICE)
    assert first.tolist() != second.tolist() == again.tolist()
    assert torch.equal(torch.get_rng_state(), of_cpu)
