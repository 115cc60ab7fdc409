"""Streams, events, current devices, the launch queue and errors, through torch's own calls."""

import os
import signal
import subprocess
import sys
import threading

import pytest
import torch
from device_steps import DEVICE, causes, eventually, in_thread

from drills.accelerator import control
from drills.accelerator.errors import ErrorCode
from drills.accelerator.runtime import RUNTIME
from drills.accelerator.schedule import Schedule

pytestmark = pytest.mark.real


def zeros(size: int = 2) -> torch.Tensor:
    tensor = torch.zeros(size, device=DEVICE)
    torch.accelerator.synchronize()
    return tensor


def test_it_is_the_accelerator_of_torch() -> None:
    assert torch.accelerator.is_available()
    assert torch.accelerator.current_accelerator() == torch.device(DEVICE)
    assert torch.get_device_module().device_count() == torch.accelerator.device_count() == 8
    assert type(zeros()) is torch.Tensor


def test_a_launch_returns_before_its_kernel_has_run() -> None:
    x = zeros()
    with control.Hold(), control.counting_waits() as waits:
        y = x.add_(1).mul_(3) + 1
        control.settle()
        assert control.peek(x).tolist() == [0, 0]
        assert control.peek(y).isnan().all()
    assert not waits
    assert y.tolist() == [4, 4]


def test_a_stream_runs_beside_one_that_hangs() -> None:
    x = zeros()
    with control.Hold():
        x.add_(1)
        with torch.Stream():
            assert x.tolist() == [0, 0]
        assert not torch.accelerator.current_stream().query()


def test_a_wait_for_an_event_is_bound_to_the_record_before_it() -> None:
    x = zeros()
    event = torch.Event()
    side = torch.Stream()
    assert event.query()
    first = control.Hold()
    x.add_(1)
    event.record()
    side.wait_event(event)
    with side:
        seen = x.clone()
    with control.Hold():
        x.add_(1)
        event.record()
        control.settle()
        assert not side.query()
        first.release()
        side.synchronize()
        assert control.peek(seen).tolist() == [1, 1]
        assert not event.query()


def test_an_event_stays_with_its_first_device() -> None:
    event = torch.accelerator.current_stream(1).record_event()
    with pytest.raises(RuntimeError, match="event of device 1"):
        event.record()


def test_events_have_a_time_only_when_they_have_passed() -> None:
    begin, end = (torch.Event(enable_timing=True) for _ in range(2))
    begin.record()
    with control.Hold():
        end.record()
        with pytest.raises(RuntimeError, match="completed"):
            begin.elapsed_time(end)
    end.synchronize()
    assert begin.elapsed_time(end) == -end.elapsed_time(begin) > 0


def test_each_thread_has_its_own_device_and_stream() -> None:
    torch.accelerator.set_device_index(3)
    made = [torch.ones(1, device=DEVICE), torch.ones(1).to(DEVICE), torch.tensor(1, device=DEVICE)]
    assert {tensor.device.index for tensor in made} == control.contexts() == {3}
    with torch.Stream() as side:
        assert torch.accelerator.current_stream() == side
        other = in_thread(lambda: torch.accelerator.current_stream()).result()
        assert (other.device_index, other.stream_id) == (0, 0)
    in_thread(torch.Stream).result()
    assert control.contexts() == {0, 3}


def test_leaving_a_device_opens_no_context() -> None:
    with torch.accelerator.device_index(2):
        zeros()
    assert torch.accelerator.current_device_index() == 0
    assert control.contexts() == {2}
    with pytest.raises(torch.AcceleratorError, match="invalid device"):
        torch.accelerator.set_device_index(8)


def test_a_launch_blocks_when_the_queue_is_full() -> None:
    x = zeros()
    control.limit_launch_queue(4)
    with control.Hold():
        launching = in_thread(lambda: [x.add_(1) for _ in range(4)])
        eventually(lambda: causes(RUNTIME.waits, "other"))
        assert causes(RUNTIME.waits, "other") == {"full queue": 1}
        assert not launching.done()
    launching.result()
    assert x.tolist() == [4, 4]


READS = {
    "item": lambda x: x[0].item(),
    "bool": lambda x: bool(x[0] > 0),
    "cpu": lambda x: x.cpu(),
    "tolist": lambda x: x.tolist(),
    "nonzero": lambda x: x.nonzero(),
    "mask": lambda x: x[x > 0],
    "equal": lambda x: torch.equal(x, x + 1),
}


@pytest.mark.parametrize("name", READS)
def test_a_read_waits_for_the_stream_once(name: str) -> None:
    x = zeros()
    with Schedule(), control.counting_waits() as waits:
        found = READS[name](x.add_(2))
        assert control.peek(x).tolist() == [2, 2]
    assert waits.total() == 1
    assert torch.as_tensor(found).tolist() == torch.as_tensor(READS[name](x.cpu())).tolist()


def test_polling_counts_as_a_wait_and_a_single_query_does_not() -> None:
    with Schedule():
        event = torch.accelerator.current_stream().record_event()
        with control.counting_waits() as waits:
            assert not event.query()
        assert not waits
        with control.counting_waits() as waits:
            eventually(event.query)
    assert causes(waits) == {"polling": 1}


def test_no_signal_handler_runs_while_the_host_waits() -> None:
    x = zeros()
    hold = control.Hold()
    seen = []
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer)
    signal.signal(signal.SIGUSR1, lambda *_: seen.append(control.peek(x).tolist()))
    main = threading.get_ident()

    def interrupt() -> None:
        # With the long switch interval this thread runs only when the main one has gone to sleep.
        asleep = torch.futures.Future.wait.__code__
        eventually(lambda: sys._current_frames()[main].f_code is asleep)
        signal.pthread_kill(main, signal.SIGUSR1)
        os.read(reader, 1)
        control.settle()
        hold.release()

    sys.setswitchinterval(60)
    x.add_(1)
    in_thread(interrupt)
    x.cpu()
    assert seen == [[1, 1]]


def test_an_error_of_a_kernel_is_raised_later_and_stays() -> None:
    x = zeros()
    wrong = torch.tensor([5], device=DEVICE)
    with control.Hold():
        x.index_select(0, wrong)
        event = torch.accelerator.current_stream().record_event()
    for call in (x.cpu, x.cpu, event.query, torch.Stream, lambda: in_thread(x.neg).result()):
        with pytest.raises(torch.AcceleratorError, match="index_select") as raised:
            call()
        assert raised.value.error_code == ErrorCode.ASSERT


def test_a_fault_ends_the_waits_of_other_streams() -> None:
    side = torch.Stream()
    control.Hold(side)
    waiting = in_thread(side.synchronize)
    eventually(lambda: causes(RUNTIME.waits, "other"))
    control.fail(ErrorCode.ECC_UNCORRECTABLE)
    with pytest.raises(torch.AcceleratorError, match="ecc uncorrectable"):
        waiting.result()


def test_wrong_arguments_raise_at_the_launch_and_do_no_harm() -> None:
    x = zeros()
    with pytest.raises(RuntimeError, match="must match"):
        x.add_(zeros(3))
    for other in (torch.ones(2), torch.ones(2, device=f"{DEVICE}:1")):
        with pytest.raises(RuntimeError, match="same device"):
            x + other
    assert (x + torch.tensor(1.0)).tolist() == [1, 1]


@pytest.mark.slow
def test_a_program_ends_cleanly_with_work_in_its_queues() -> None:
    program = (
        "import torch; from drills.accelerator import backend, control; backend.install();"
        "x = torch.ones(300, 300, device='simulated'); [x @ x for _ in range(200)];"
        "control.Hold(); x.neg_()"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
