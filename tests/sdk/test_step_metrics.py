"""Values that a script reports or attaches: tensors, other types, data loaders."""

import math
import threading
import time
import warnings
from types import SimpleNamespace

import pytest

from outrider.sdk.state import loader_time
from outrider.sdk.watch.progress import to_number


def test_reads_a_number_in_the_cpus_memory_without_a_warning(sdk_log):
    torch = pytest.importorskip("torch")
    for value in (
        1.5,
        torch.tensor(1.5),
        torch.tensor(1.5, requires_grad=True) * 1,
        torch.tensor([1.5]),
        torch.tensor(1.5).double(),
    ):
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            assert to_number("loss", value) == 1.5
    assert sdk_log() == []


class DeviceTensor:
    """A tensor on a device. Reading it would wait."""

    device = SimpleNamespace(type="cuda", __str__=lambda self: "cuda:0")

    def __float__(self):
        raise AssertionError("the training waited for the device")

    detach = item = __float__


def test_never_waits_for_a_number_on_a_device(sdk_log):
    for _ in range(3):
        assert to_number("loss", DeviceTensor()) is None
    (line,) = sdk_log()
    assert "loss.item()" in line and "wait" in line


@pytest.mark.parametrize(
    "value",
    ["much", None, object(), [1.0, 2.0], 10**400],
    ids=["text", "None", "object", "list", "too large"],
)
def test_ignores_a_value_that_is_not_a_number_with_one_warning(sdk_log, value):
    assert to_number("tokens", value) is None and to_number("tokens", value) is None
    (line,) = sdk_log()
    assert "step.report(tokens=..)" in line


def test_nan_and_infinity_are_numbers(sdk_log):
    assert math.isnan(to_number("loss", math.nan)) and to_number("loss", math.inf) == math.inf
    assert sdk_log() == []


def test_only_a_fetch_of_this_thread_is_data_time_and_a_nested_one_counts_once():
    torch = pytest.importorskip("torch")
    loader_time.install()
    inner = torch.utils.data.DataLoader([1])
    outer = torch.utils.data.DataLoader([1, 2], collate_fn=lambda _: next(iter(inner)))
    began = time.monotonic_ns()
    other = threading.Thread(target=list, args=(outer,))
    other.start()
    other.join()
    assert loader_time.fetches_since(began) == []
    list(outer)
    assert len(loader_time.fetches_since(began)) == 2
    assert loader_time.seconds_after([(40, 90), (10, 30), (0, 5)], 20) == pytest.approx(60e-9)
