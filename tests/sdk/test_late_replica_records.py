"""A rank leaves a run's last snapshot to its replica only if it has compared their states."""

import pytest

from outrider.snapshots import replicas
from outrider.snapshots.divergence import needs_shard
from outrider.snapshots.publish import SnapshotSpec

STEP = 20


@pytest.mark.parametrize("is_final", [False, True], ids=["periodic", "last"])
@pytest.mark.parametrize(
    ("records", "writes_periodic", "writes_last"),
    [
        pytest.param({STEP: "own"}, False, False, id="equal"),
        pytest.param({STEP - 1: "own", STEP: "other"}, True, True, id="diverged"),
        pytest.param({}, False, True, id="no record"),
        pytest.param({STEP - 1: "own"}, False, True, id="an earlier step"),
        pytest.param({STEP + 1: "own"}, False, True, id="a later step"),
    ],
)
def test_only_a_record_of_the_same_step_spares_a_rank_its_last_shard(
    tmp_path, records, writes_periodic, writes_last, is_final
):
    spec = SnapshotSpec(
        root=tmp_path,
        job="j",
        fence=1,
        world=2,
        expected=frozenset({0}),
        step=STEP,
        is_final=is_final,
    )
    for step, fingerprint in records.items():
        replicas.record(spec.folder, 0, replicas.StateRecord(step, fingerprint))
    writes = needs_shard(spec, "own", replica=0, seconds=0.0)
    assert writes == (writes_last if is_final else writes_periodic)
