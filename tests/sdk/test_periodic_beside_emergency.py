"""A periodic snapshot that meets the side thread's copy or snapshot has not failed."""

import threading
from unittest.mock import Mock

import pytest

from outrider.protocol.area import Label
from outrider.sdk.save.periodic import PeriodicSnapshots
from outrider.snapshots.errors import SnapshotError


@pytest.fixture
def context(tmp_path):
    context = Mock(
        options=Mock(save_every_steps=5, save_every_seconds=0),
        identity=Mock(root=tmp_path, job="j", fence=1, slot=0, rank=0, world=4),
        progress=Mock(finished=4),
        copier=Mock(same_area=threading.Lock()),
    )
    context.holders.writers.return_value = frozenset({0})
    context.writer.busy.return_value = False
    return context


def reported(context):
    PeriodicSnapshots(context).save(4, common=True)
    return [call.args[0] for call in context.notify.call_args_list]


@pytest.mark.parametrize(
    ("cause", "copy_seconds", "states"),
    [("publish", 0.2, []), ("copy", 0.2, ["begin"]), ("publish", 3600.0, ["failed"])],
)
def test_it_waits_for_the_side_threads_copy(context, cause, copy_seconds, states):
    def copy(_cause, *, seconds, queue_seconds, charge):
        if seconds + queue_seconds < copy_seconds:
            raise SnapshotError("another copy is being made")
        return Label(half=0, step=4, cause=cause)

    context.copier.copy = copy
    assert reported(context) == states


@pytest.mark.parametrize(("is_emergency", "states"), [(True, []), (False, ["failed"])])
def test_it_gives_way_to_an_emergency_snapshot(context, is_emergency, states):
    context.writer.busy.return_value = True
    context.writer.has_emergency.return_value = is_emergency
    assert reported(context) == states
