"""The probes of `outrider drill --device cuda` make no wrong call. The stub decides none."""

import warnings
from pathlib import Path

import pytest
import stub_control

from drills.job import probes
from drills.job.findings import read_finding

pytestmark = pytest.mark.real


@pytest.mark.parametrize("name", probes.PROBES)
def test_a_probe_holds_on_the_stub(tmp_path: Path, name: str) -> None:
    class RankWithoutPeer(probes.Rank):
        def __init__(self, *arguments) -> None:
            super().__init__(*arguments)
            stub_control.hang_collectives()

    warnings.simplefilter("default")
    probes.COPY_SECONDS = probes.PROBE_SECONDS
    probes.Rank = RankWithoutPeer
    probes.PROBES = {name: probes.PROBES[name]}
    probes.main("cuda", tmp_path)
    finding = read_finding(tmp_path, name)
    assert finding.verdict == "holds", finding.text
