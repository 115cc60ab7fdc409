"""The command `outrider topology`: the site as a tree, a node's dependencies, JSON or a picture."""

import json
from collections import defaultdict
from pathlib import Path

import click
import msgspec
lazy import networkx as nx
lazy from rich.markup import escape
lazy from rich.tree import Tree

from outrider.base.command_line.options import config_option
from outrider.base.errors import InputError, MissingExtraError
from outrider.base.hostlist import compress
from outrider.base.user_text import on_one_line
from outrider.cli.topology.discovered import DiscoveredSite, to_toml
from outrider.cli.topology.sources import FORMATS, read_source
from outrider.model.fleet import Fleet
from outrider.model.topology_graph import SHARED, Vertex, shared_parts, site_graph

_FORMATS = ", ".join(FORMATS)
#: click keeps the line breaks of a paragraph that begins with a backspace character.
_EXAMPLES = """\b
Examples:
  outrider topology --config site.toml
  outrider topology --config site.toml --node n7
  outrider topology --from slurm topology.conf --from kubernetes nodes.json --out fleet.toml
"""
#: Names of the kinds in the output.
PLURALS = {
    "node": "nodes",
    "port": "ports",
    "switch": "leaf switches",
    "spine": "upper switches",
    "rack": "racks",
    "power": "power feeds",
    "rail": "rails",
    "mount": "mounts",
}
#: Above this number nodes are left out of the picture; only what they share is drawn.
NODES_DRAWN_MAX = 256
_COLOURS = {
    "node": "#ffffff",
    "switch": "#cfe8ff",
    "spine": "#a9d0f5",
    "rack": "#fbe9c6",
    "power": "#f7d5d0",
    "rail": "#dcefd3",
    "mount": "#e6dcf3",
}


@click.command(epilog=_EXAMPLES)
@config_option
@click.option(
    "--from",
    "sources",
    type=(click.Choice(list(FORMATS)), click.Path(path_type=Path)),
    multiple=True,
    metavar="FORMAT FILE",
    help=f"Discovered topology; may be given several times. Formats: {_FORMATS}.",
)
@click.option(
    "--gpus",
    type=click.IntRange(0, 64),
    help="Number of GPUs to assume for nodes whose GPU count is not in any source.",
)
@click.option("--node", help="Show only what this node depends on.")
@click.option(
    "--out",
    type=click.Path(path_type=Path, allow_dash=True),
    help="Write the [fleet] part of a TOML file (-: print it).",
)
@click.option(
    "--picture",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write a picture: .dot, .png, .svg or .pdf.",
)
@click.option("--json", "as_json_", is_flag=True, help="Vertices and edges as one JSON object.")
def topology(
    config: Path | None,
    sources: tuple[tuple[str, Path], ...],
    gpus: int | None,
    node: str | None,
    out: Path | None,
    picture: Path | None,
    as_json_: bool,
) -> int:
    """Show the site as a graph of dependencies, from its configuration or discovered."""
    if config is None and not sources:
        raise InputError(f"nothing to show: give --config FILE, or --from FORMAT FILE ({_FORMATS})")
    fleet, notes = _fleet(config, sources, gpus)
    for note in notes:
        click.echo(f"outrider: note: {note}", err=True)
    if picture is not None:
        write_picture(fleet, picture)
        click.echo(f"outrider: wrote {picture}", err=True)
    if out is not None:
        _write(out, to_toml(fleet))
    if node is not None:
        lines = dependencies(fleet, node)
        if as_json_:
            click.echo(json.dumps(dict(lines)))
        else:
            click.echo(
                "\n".join(
                    f"{part}: {', '.join(above) or 'no known dependencies'}"
                    for part, above in lines
                )
            )
    elif as_json_:
        click.echo(json.dumps(as_json(fleet)))
    elif out is None and picture is None:
        from outrider.base.command_line.terminal import Terminal

        Terminal().print(tree(fleet))
    return 0


def _fleet(
    config: Path | None, sources: tuple[tuple[str, Path], ...], gpus: int | None
) -> tuple[Fleet, list[str]]:
    """Return the fleet, and notes on how it was put together."""
    base = _configured(config) if config is not None else Fleet()
    site = DiscoveredSite()
    for kind, path in sources:
        site.merge(read_source(kind, path))
    fleet = site.to_fleet(base) if sources else base
    if gpus is not None:
        nodes = tuple(
            node if node.gpus else msgspec.structs.replace(node, gpus=gpus) for node in fleet.nodes
        )
        fleet = msgspec.structs.replace(fleet, nodes=nodes)
    if not fleet.nodes:
        raise InputError(
            "names no node: see `[[fleet.nodes]]` in docs/how-to/topology.md",
            file=str(config),
            key="fleet.nodes",
        )
    return fleet, site.notes


def _configured(config: Path) -> Fleet:
    """Return the configured fleet, with the mounts that its agents probe."""
    from outrider.config.collectors import CollectorsSection
    from outrider.config.fleet import FleetSection
    from outrider.config.site import read_config
    from outrider.config.witness import WitnessSection

    loaded = read_config(config)
    fleet = loaded.get(FleetSection).fleet(
        tuple(member.name for member in loaded.get(WitnessSection).members)
    )
    mounts = {mount.path: mount.server for mount in loaded.get(CollectorsSection).mounts}
    nodes = tuple(
        msgspec.structs.replace(node, mounts={**mounts, **node.mounts}) for node in fleet.nodes
    )
    return msgspec.structs.replace(fleet, nodes=nodes)


def _write(out: Path, text: str) -> None:
    if str(out) == "-":
        click.echo(text, nl=False)
        return
    try:
        out.write_text(text, encoding="utf-8")
    except OSError as error:
        raise InputError(f"cannot be written: {error.strerror}", file=str(out)) from None
    click.echo(f"outrider: wrote {out}", err=True)


def as_json(fleet: Fleet) -> dict[str, object]:
    """Return counts, vertices with attributes, and edges from parts to their dependencies."""
    graph = site_graph(fleet)
    vertices = [
        {"id": vertex_id(vertex), **facts} for vertex, facts in sorted(graph.nodes(data=True))
    ]
    edges = sorted([vertex_id(lower), vertex_id(upper)] for lower, upper in graph.edges)
    return {"counts": counts(fleet, graph), "vertices": vertices, "edges": edges}


def counts(fleet: Fleet, graph: nx.DiGraph[Vertex]) -> dict[str, int]:
    """Return the numbers of vertices by kind, and of GPUs, spares and cables between switches."""
    by_kind: dict[str, int] = dict.fromkeys(PLURALS, 0)
    for vertex in graph:
        by_kind[vertex[0]] += 1
    others = {
        "gpu": sum(node.gpus for node in fleet.nodes),
        "spare": len(fleet.spares),
        "cable": len(fleet.links),
    }
    return by_kind | others


def tree(fleet: Fleet) -> Tree:
    """Return the network from its upper switches down, then the other shared parts."""
    graph = site_graph(fleet)
    root = Tree(_summary(counts(fleet, graph)))
    below: dict[Vertex, set[str]] = defaultdict(set)
    isolated = {node.node for node in fleet.nodes}
    for part, shared in shared_parts(graph):
        for vertex in shared:
            below[vertex].add(part[1])
            isolated.discard(part[1])

    def uppers(vertex: Vertex) -> list[Vertex]:
        return sorted(upper for upper in graph.successors(vertex) if upper[0] == "spine")

    def add_switch(parent: Tree, vertex: Vertex) -> None:
        others = [upper[1] for upper in uppers(vertex)[1:]]
        also = f", also below {_shorten(compress(others))}" if others else ""
        kind = _kind_name(vertex, graph.nodes[vertex].get("tier", 0))
        branch = parent.add(_label(f"{kind} {vertex[1]}: {_nodes(below[vertex])}{also}"))
        for lower in sorted(graph.predecessors(vertex)):
            # A switch below several others is listed under the first of them.
            if lower[0] in ("switch", "spine") and uppers(lower)[0] == vertex:
                add_switch(branch, lower)

    network = sorted(vertex for vertex in graph if vertex[0] in ("switch", "spine"))
    tops = [vertex for vertex in network if not uppers(vertex)]
    for vertex in sorted(tops, key=lambda vertex: (-graph.nodes[vertex]["tier"], vertex)):
        add_switch(root, vertex)
    for kind in ("rail", "rack", "power"):
        _add_kind(
            root, PLURALS[kind], {vertex: below[vertex] for vertex in graph if vertex[0] == kind}
        )
    mounts = (vertex for vertex in graph if vertex[0] == "mount")
    _add_kind(
        root, "mounts", {mount: {user[1] for user in graph.predecessors(mount)} for mount in mounts}
    )
    if isolated:
        root.add(_label(f"without known dependencies: {_nodes(isolated)}"))
    return root


def _label(text: str) -> str:
    """Return text for one line of a tree, in which nothing is markup."""
    return escape(on_one_line(text))


def _add_kind(root: Tree, title: str, below: dict[Vertex, set[str]]) -> None:
    """Add all shared parts of one kind, each with the nodes that depend on it."""
    if below:
        branch = root.add(title)
        for vertex, names in sorted(below.items()):
            branch.add(_label(f"{vertex[1]}: {_nodes(names)}"))


def dependencies(fleet: Fleet, node: str) -> list[tuple[str, list[str]]]:
    """Return a node and its ports, each with the shared parts that it depends on.

    Raises:
        InputError: there is no such node.
    """
    graph = site_graph(fleet)
    if ("node", node) not in graph:
        raise InputError(f"there is no node {node!r}")
    lines = []
    for part, shared in shared_parts(graph):
        if part[1] == node:
            names = [f"{_kind_name(vertex, 0)} {vertex[1]}" for vertex in shared]
            if part[0] == "node":
                names += [
                    f"mount {upper[1]}" for upper in graph.successors(part) if upper[0] == "mount"
                ]
            lines.append((" ".join(part), names))
    return lines


def write_picture(fleet: Fleet, path: Path) -> None:
    """Write a picture: `.dot` (Graphviz), `.png`, `.svg` or `.pdf`.

    Raises:
        InputError: another ending, or the file cannot be written.
        MissingExtraError: matplotlib is not installed.
    """
    suffix = path.suffix.lower()
    if suffix not in (".dot", ".png", ".svg", ".pdf"):
        raise InputError("a picture's name ends in .dot, .png, .svg or .pdf", file=str(path))
    try:
        if suffix == ".dot":
            path.write_text(_dot(fleet), encoding="utf-8")
        else:
            _plot(fleet, path)
    except OSError as error:
        raise InputError(f"cannot be written: {error.strerror}", file=str(path)) from None


def vertex_id(vertex: Vertex) -> str:
    """Return a vertex's id in the JSON output, such as `port:n7/mlx5_0`."""
    return f"{vertex[0]}:{'/'.join(vertex[1:])}"


def _kind_name(vertex: Vertex, tier: int) -> str:
    name = {"switch": "leaf switch", "power": "power feed"}.get(vertex[0], vertex[0])
    return f"{name} (tier {tier})" if tier > 1 else name


def _nodes(names: set[str]) -> str:
    return f"{len(names)} node{'' if len(names) == 1 else 's'} {_shorten(compress(names))}"


def _shorten(text: str) -> str:
    return text if len(text) <= 100 else text[:97] + ".."


def _summary(numbers: dict[str, int]) -> str:
    parts = [f"{numbers[kind]} {PLURALS[kind]}" for kind in PLURALS if numbers[kind]]
    return f"{', '.join(parts)}; {numbers['gpu']} GPUs, {numbers['spare']} spares"


def _dot(fleet: Fleet) -> str:
    graph = site_graph(fleet)
    lines = ["digraph site {", "  rankdir=BT; node [shape=box, fontsize=10];"]
    for vertex in sorted(graph):
        label = json.dumps(vertex[-1])
        lines.append(f"  {json.dumps(vertex_id(vertex))} [label={label}, class={vertex[0]}];")
    lines += [
        f"  {json.dumps(vertex_id(lower))} -> {json.dumps(vertex_id(upper))};"
        for lower, upper in sorted(graph.edges)
    ]
    return "\n".join([*lines, "}"]) + "\n"


def _plot(fleet: Fleet, path: Path) -> None:
    try:
        import matplotlib

        matplotlib.use("Agg")
        from matplotlib import pyplot
    except ImportError:
        raise MissingExtraError("a picture", "drills", "matplotlib") from None
    graph = site_graph(fleet)
    shown = [
        vertex
        for vertex in sorted(graph)
        if vertex[0] != "port" and (vertex[0] != "node" or len(fleet.nodes) <= NODES_DRAWN_MAX)
    ]
    layers: dict[int, list[Vertex]] = defaultdict(list)
    for vertex in shown:
        layers[_layer(vertex, graph.nodes[vertex].get("tier", 0))].append(vertex)
    position = {
        vertex: ((index + 0.5) / len(row), layer)
        for layer, row in layers.items()
        for index, vertex in enumerate(row)
    }
    figure, axes = pyplot.subplots(
        figsize=(
            min(40.0, 4 + 0.35 * max(len(row) for row in layers.values())),
            2 + 1.6 * len(layers),
        )
    )
    for lower, upper in sorted({(_node_of(lower), upper) for lower, upper in graph.edges}):
        if lower in position and upper in position and lower != upper:
            axes.plot(
                *zip(position[lower], position[upper], strict=True),
                color="#8aa",
                linewidth=0.6,
                zorder=1,
            )
    for vertex, (x, y) in position.items():
        axes.text(
            x,
            y,
            vertex[1],
            ha="center",
            va="center",
            rotation=90 if len(layers[int(y)]) > 12 else 0,
            fontsize=7,
            zorder=2,
            bbox={
                "boxstyle": "round",
                "facecolor": _COLOURS[vertex[0]],
                "edgecolor": "#566",
                "linewidth": 0.5,
            },
        )
    for layer, row in layers.items():
        axes.text(
            -0.01, layer, PLURALS[row[0][0]], ha="right", va="center", fontsize=7, color="#566"
        )
    axes.set_title(_summary(counts(fleet, graph)), fontsize=9)
    axes.set_ylim(min(layers) - 0.6, max(layers) + 0.6)
    axes.axis("off")
    figure.savefig(path, bbox_inches="tight", dpi=150)
    pyplot.close(figure)


def _node_of(vertex: Vertex) -> Vertex:
    """Return a port's node; other vertices are returned as they are."""
    return ("node", vertex[1]) if vertex[0] == "port" else vertex


def _layer(vertex: Vertex, tier: int) -> int:
    """Return the vertical position: nodes at 0, the network above, other shared parts below."""
    if vertex[0] in ("switch", "spine"):
        return 1 + tier
    return {"node": 0, "rail": -1, "rack": -2, "power": -3, "mount": -4}[vertex[0]]


assert set(SHARED) | {"node", "port"} == set(PLURALS)  # every kind has a name
