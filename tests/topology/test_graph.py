"""The graph of the site, `outrider topology`, and discovered sites as configuration."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from fabric import NODES, ibnetdiscover, kubernetes, lldp, slurm_tree

from outrider.base.errors import OutriderError
from outrider.cli.topology.command import topology
from outrider.cli.topology.discovered import DiscoveredSite, to_toml
from outrider.config.fleet import FleetSection
from outrider.config.site import read_config
from outrider.model.fleet import Cable, Fleet, Job, Node
from outrider.model.topology_graph import shared_parts, site_graph

SITE = Fleet(
    nodes=tuple(
        Node(
            node=f"n{k}",
            rack=f"r{k // 4}",
            power=f"feed{k // 8}",
            gpus=8,
            switch=f"mgmt{k // 8}",
            address=f"10.0.0.{k}",
            mounts={"/ckpt": "nfs1", "/data": ""},
            pcis=("0000:3b:00",),
            uuids=("GPU-1",),
            nics={f"mlx5_{x}": f"leaf-{k // 8}-{x}" for x in range(2)},
        )
        for k in range(16)
    ),
    links=(
        *(
            Cable(f"leaf-{p}-{x}", f"spine-{s}")
            for p in range(2)
            for x in range(2)
            for s in range(2)
        ),
        Cable("spine-0", "core"),
        Cable("leaf-0-0", "leaf-0-1"),
        Cable("island-a", "island-b"),
    ),
    spares=("n15",),
)


def run(*arguments: str) -> tuple[int, str, str]:
    """Return exit status, standard output and error; an expected error is status 2."""
    result = CliRunner().invoke(topology, arguments, standalone_mode=False)
    if isinstance(result.exception, OutriderError):
        return 2, result.stdout, str(result.exception)
    if result.exception is not None:
        raise result.exception
    return int(result.return_value or 0), result.stdout, result.stderr


def write(path: Path, text: str) -> str:
    path.write_text(text)
    return str(path)


def test_every_part_points_to_its_dependencies() -> None:
    graph = site_graph(SITE)
    assert set(graph.successors(("port", "n1", "mlx5_1"))) == {
        ("node", "n1"),
        ("switch", "leaf-0-1"),
        ("rail", "mlx5_1"),
    }
    assert set(graph.successors(("node", "n9"))) == {
        ("rack", "r2"),
        ("power", "feed1"),
        ("switch", "mgmt1"),
        ("mount", "nfs1"),
        ("mount", "/data"),
    }
    assert graph.nodes["node", "n15"]["spare"] and graph.nodes["node", "n15"]["gpus"] == 8
    assert (
        graph.nodes["spine", "core"]["tier"] == 2 and graph.nodes["switch", "leaf-0-0"]["tier"] == 0
    )


def test_leaves_out_cables_within_a_tier_and_unconnected_switches() -> None:
    graph = site_graph(SITE)
    assert not graph.has_edge(("switch", "leaf-0-0"), ("switch", "leaf-0-1"))
    assert ("switch", "island-a") not in graph and ("spine", "island-a") not in graph


def test_ports_do_not_share_the_management_switch_nor_nodes_their_mounts() -> None:
    shared = dict(shared_parts(site_graph(SITE)))
    assert shared["port", "n1", "mlx5_0"] == (
        ("switch", "leaf-0-0"),
        ("rack", "r0"),
        ("power", "feed0"),
        ("spine", "core"),
        ("spine", "spine-0"),
        ("spine", "spine-1"),
        ("rail", "mlx5_0"),
    )
    assert shared["node", "n1"] == (("switch", "mgmt0"), ("rack", "r0"), ("power", "feed0"))


def test_derives_no_rail_where_ports_share_a_leaf() -> None:
    by_device = [Node(node=f"n{k}", nics={"a": "l0", "b": "l1"}) for k in range(4)]
    by_node = [Node(node=f"n{k}", nics={"a": f"l{k}", "b": f"l{k}"}) for k in range(4)]
    for nodes in (by_device, by_node):
        fleet = Fleet(nodes=tuple(nodes))
        assert not [vertex for vertex in site_graph(fleet) if vertex[0] == "rail"]


def test_agent_and_light_commands_do_not_import_networkx() -> None:
    modules = (
        "outrider",
        "outrider.sdk",
        "outrider.model.fleet",
        "outrider.model.topology_graph",
        "outrider.cli.topology.command",
        "collectors.agent.command",
    )
    code = f"import sys, {', '.join(modules)}; print('networkx' in sys.modules)"
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60
    )
    assert done.stdout.strip() == "False"


def test_a_fleet_survives_writing_and_reading_its_configuration(tmp_path: Path) -> None:
    strange = Node(
        node='quo"ted-\u00e9',
        rack="a.b \\ c\x7f",
        nics={"mlx5 0": "l'1"},
        mounts={"/a b": 'se"rver'},
    )
    job = Job(
        job="j1",
        slots=(("n1", 0), ("n2", 0)),
        groups={"dp": ((0, 1),)},
        limits={"train_s": 300.0},
        synchronous=False,
    )
    fleet = Fleet(
        nodes=(*SITE.nodes, strange),
        links=SITE.links,
        spares=SITE.spares,
        rails={"blue": ("mlx5_0",)},
        jobs=(job,),
    )
    path = tmp_path / "site.toml"
    path.write_text(to_toml(fleet), encoding="utf-8")
    section = read_config(path).get(FleetSection)
    assert to_toml(section.fleet(fleet.witnesses)) == to_toml(fleet)


def test_writes_a_configuration_from_several_sources(tmp_path: Path) -> None:
    config = write(
        tmp_path / "site.toml", '[[fleet.nodes]]\nnode = "n1"\nrack = "by-hand"\ngpus = 4\n'
    )
    fabric = write(tmp_path / "fabric", ibnetdiscover())
    nodes = write(tmp_path / "nodes.json", kubernetes())
    tree = write(tmp_path / "topology.conf", slurm_tree(False))
    out = str(tmp_path / "fleet.toml")
    sources = (
        "--from",
        "ibnetdiscover",
        fabric,
        "--from",
        "kubernetes",
        nodes,
        "--from",
        "slurm",
        tree,
    )
    status, text, notes = run("--config", config, *sources, "--out", out)
    assert (status, text) == (0, "")
    *contradictions, last = notes.splitlines()
    assert ["node n1: rack" in contradictions[0], "node n1: gpus" in contradictions[1]] == [
        True
    ] * 2
    assert all(note.endswith("the first is used") for note in contradictions)
    assert last.endswith(f"wrote {out}")
    section = read_config(out).get(FleetSection)
    first = section.nodes[0]
    assert (first.node, first.rack, first.gpus) == ("n1", "by-hand", 4)
    assert first.nics == {"mlx5_0": "leaf-0-0", "mlx5_1": "leaf-0-1"}
    assert (first.switch, first.power) == ("leaf-0", "hall-0")
    assert [node.node for node in section.nodes] == list(NODES)
    assert run("--config", out, "--json")[1] == run("--config", config, *sources, "--json")[1]


def test_notes_contradictions_and_uses_the_first_source() -> None:
    site = DiscoveredSite()
    site.add_node("n1", switch="a")
    other = DiscoveredSite()
    other.add_node("n1", switch="b", rack="r1")
    site.merge(other)
    assert site.nodes["n1"] == Node(node="n1", switch="a", rack="r1")
    assert "switch is 'a' in one source and 'b' in another" in site.notes[0]


def test_prints_the_network_and_other_shared_parts_as_a_tree(tmp_path: Path) -> None:
    config = write(
        tmp_path / "site.toml",
        to_toml(SITE) + '\n[[collectors.mounts]]\npath = "/scratch"\nserver = "lustre"\n',
    )
    status, text, _ = run("--config", config)
    assert status == 0
    for line in (
        "16 nodes, 32 ports",
        "128 GPUs, 1 spares",
        "leaf switch leaf-0-0: 8 nodes n[0-7], also below spine-1",
        "spine (tier 2) core",
        "mlx5_1: 16 nodes n[0-15]",
        "r3: 4 nodes n[12-15]",
        "feed1: 8 nodes n[8-15]",
        "nfs1: 16 nodes",
        "lustre: 16 nodes",
    ):
        assert line in text, (line, text)


def test_prints_the_dependencies_of_one_node(tmp_path: Path) -> None:
    config = write(tmp_path / "site.toml", to_toml(SITE))
    status, text, _ = run("--config", config, "--node", "n9")
    assert status == 0 and "port n9 mlx5_1: leaf switch leaf-1-1, rack r2, power feed feed1" in text
    assert (
        json.loads(run("--config", config, "--node", "n9", "--json")[1])["node n9"][0]
        == "leaf switch mgmt1"
    )
    assert run("--config", config, "--node", "n99") == (2, "", "there is no node 'n99'")


def test_json_has_counts_vertices_and_edges(tmp_path: Path) -> None:
    result = json.loads(run("--config", write(tmp_path / "site.toml", to_toml(SITE)), "--json")[1])
    assert result["counts"] == {
        "node": 16,
        "port": 32,
        "switch": 6,
        "spine": 3,
        "rack": 4,
        "power": 2,
        "rail": 2,
        "mount": 2,
        "gpu": 128,
        "spare": 1,
        "cable": 11,
    }
    assert ["port:n3/mlx5_0", "switch:leaf-0-0"] in result["edges"]
    assert ["node:n3", "mount:nfs1"] in result["edges"]
    assert {
        "id": "node:n15",
        "kind": "node",
        "gpus": 8,
        "address": "10.0.0.15",
        "pcis": ["0000:3b:00"],
        "uuids": ["GPU-1"],
        "spare": True,
    } in result["vertices"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "begins"), [("a.dot", b"digraph"), ("a.png", b"\x89PNG"), ("a.svg", b"<?xml")]
)
def test_writes_pictures(name: str, begins: bytes, tmp_path: Path) -> None:
    config = write(tmp_path / "site.toml", to_toml(SITE))
    status, text, _ = run("--config", config, "--picture", str(tmp_path / name))
    assert (status, text) == (0, "") and (tmp_path / name).read_bytes().startswith(begins)


def test_rejects_bad_options_in_one_line(tmp_path: Path) -> None:
    config = write(tmp_path / "site.toml", to_toml(SITE))
    assert run()[2].startswith("nothing to show: give --config FILE, or --from FORMAT FILE")
    assert "ends in .dot" in run("--config", config, "--picture", str(tmp_path / "a.txt"))[2]
    assert (
        "cannot be written"
        in run("--config", config, "--out", str(tmp_path / "none" / "a.toml"))[2]
    )
    empty = write(tmp_path / "empty.toml", "")
    assert run("--config", empty) == (
        2,
        "",
        f"{empty}: fleet.nodes: names no node: see `[[fleet.nodes]]` in docs/how-to/topology.md",
    )
    odd = write(tmp_path / "odd.toml", '[[fleet.nodes]]\nnode = "a"\nrak = "b"\n')
    assert ":3: fleet.nodes[0].rak: unknown key; did you mean 'rack'?" in run("--config", odd)[2]


def test_takes_a_nodes_name_from_its_lldp_file(tmp_path: Path) -> None:
    path = write(tmp_path / "n2.json", lldp(2))
    status, text, _ = run("--from", "lldp", path, "--gpus", "8", "--out", "-")
    assert status == 0 and 'node = "n2"' in text and "gpus = 8" in text


def test_help_shows_each_example_on_its_own_line() -> None:
    lines = [line.strip() for line in run("--help")[1].splitlines()]
    assert "outrider topology --config site.toml --node n7" in lines
