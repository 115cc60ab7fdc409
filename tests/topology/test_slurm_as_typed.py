"""Slurm's files as people type and join them."""

import pytest

from outrider.base.errors import InputError
from outrider.cli.topology.sources import slurm


def test_nodes_and_switches_may_be_in_one_file() -> None:
    text = "ClusterName=a\nNodeName=g[1-2] Gres='gpu:8'\nSwitchName=s1 Nodes=g[1-2]\n"
    nodes = slurm.read(text, "all.conf").nodes.values()
    assert [(node.gpus, node.switch) for node in nodes] == [(8, "s1")] * 2


def test_last_line_may_end_in_a_backslash() -> None:
    assert list(slurm.read("SwitchName=s1 Nodes=g1 \\", "topology.conf").nodes) == ["g1"]


@pytest.mark.parametrize("names", ["g1 g2", "g1;g2", '"g1 g2"', "“g[1-2]”"])
def test_names_without_commas_between_them_are_refused(names: str) -> None:
    with pytest.raises(InputError, match="commas between"):
        slurm.read(f"SwitchName=s1 Nodes={names}\n", "topology.conf")


def test_two_spellings_in_one_source_are_named() -> None:
    site = slurm.read("SwitchName=s1 Nodes=gpu01,GPU01\n", "topology.conf")
    assert len(site.to_fleet().nodes) == 2
    assert ["gpu01 and GPU01" in note for note in site.notes] == [True]
