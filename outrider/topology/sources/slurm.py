"""Read Slurm's `topology.conf`, `topology.yaml`, `slurm.conf`, and what `scontrol show` prints.

A switch without switches below it is the leaf of its nodes (`switch`). A block (nodes that share an
NVLink or another fast domain) is a rack. Nodes of `slurm.conf` and of `scontrol show nodes
--oneliner` have an address and a number of GPUs. Source: Slurm's manuals topology.conf(5),
slurm.conf(5) and scontrol(1).
"""

import re

from outrider.errors import InputError
from outrider.parsers.text.hostlist import expand
from outrider.topology.discovered import DiscoveredSite

#: Most pairs of (switch or block, member) in one file; the largest sites have some 10,000 switches
#: and 100,000 nodes.
PAIRS_MAX = 1_000_000
#: A value may be quoted, and a list may have spaces after its commas.
_PAIR = re.compile(r'\b(\w+)\s*=\s*("[^"]*"|\S+(?:(?<=,) +(?!\w+\s*=)\S+)*)')
#: The lines of `topology.yaml` that matter, and the keys of `topology.conf` for them.
_YAML_LINE = re.compile(r"\s*(?:- +)?(\w+): *(\S.*)?")
_YAML_KEYS = {
    "switch": "switchname",
    "block": "blockname",
    "nodes": "nodes",
    "children": "switches",
}
_GROUP_KEYS = ("switchname", "blockname")
#: What people put between or around names, and no name has.
_NO_NAME = re.compile(r"[\s;'\"“”]")
#: Keys of lines that describe how blocks are grouped, not their nodes.
_GROUPING = ("blocksizes", "aggregatedblock")
#: `gpu:h100:8(S:0-1)`, `gpu:8`, or `gpu`.
_GPUS = re.compile(r"(?:^|,)(?:gres/)?gpu(?::[^,:()]*[^\d,:()][^,:()]*)?(?::(\d+))?(?=[,(]|$)")


def read(text: str, file: str) -> DiscoveredSite:
    """Read any of these formats."""
    site = DiscoveredSite()
    is_yaml = re.search(r"(?m)^- +\w+:", text) is not None
    found = _yaml_entries(text, file) if is_yaml else _entries(text, file, site.notes)
    entries = [entry for entry in found if entry[1]]
    if nodes_of := [entry for entry in entries if "nodename" in entry[1]]:
        defaults: dict[str, str] = {}
        for line, pairs in nodes_of:
            if pairs["nodename"].upper() == "DEFAULT":
                defaults |= pairs
            else:
                _add_nodes(site, defaults | pairs, file, line)
        entries = [entry for entry in entries if next(iter(entry[1])) in _GROUP_KEYS]
    uppers = []
    pair_count = 0
    for line, pairs in entries:
        key = next(iter(pairs))
        if key in _GROUPING:
            continue
        if key not in _GROUP_KEYS:
            raise InputError(
                "a line must begin with SwitchName= or BlockName=", file=file, line=line, key=key
            )
        nodes, switches = (_names(pairs, name, file, line) for name in ("nodes", "switches"))
        if not nodes and not switches and key == "switchname":  # a block may be empty
            raise InputError(
                "names neither nodes nor switches", file=file, line=line, key=f"{key}={pairs[key]}"
            )
        names = _names(pairs, key, file, line)
        pair_count += len(names) * (len(nodes) + len(switches))
        if pair_count > PAIRS_MAX:
            raise InputError(f"has more than {PAIRS_MAX} members", file=file, line=line, key=key)
        for name in names:
            for lower in switches:
                site.links.add((lower, name))
            if switches:
                uppers.append((name, nodes))
                continue
            for node in nodes:
                site.add_node(node, **({"switch": name} if key == "switchname" else {"rack": name}))
    # `scontrol` also lists all nodes below an upper switch.
    for name, nodes in uppers:
        for node in nodes:
            if node not in site.nodes or not site.nodes[node].switch:
                site.add_node(node, switch=name)
    return site


def _add_nodes(site: DiscoveredSite, pairs: dict[str, str], file: str, line: int) -> None:
    names = _names(pairs, "nodename", file, line)
    addresses = _names(pairs, "nodeaddr", file, line) or names
    if len(addresses) != len(names):
        raise InputError("has not one address for each node", file=file, line=line, key="NodeAddr")
    gpus = sum(int(count or 1) for count in _GPUS.findall(pairs.get("gres", "")))
    for name, address in zip(names, addresses, strict=True):
        site.add_node(name, address="" if address == name else address, gpus=gpus)


def _yaml_entries(text: str, file: str) -> list[tuple[int, dict[str, str]]]:
    """Return the switches or blocks of the default topology, as Slurm's manual writes them."""
    topologies: list[list[tuple[int, dict[str, str]]]] = []
    default = 0
    entry: dict[str, str] = {}
    for number, raw in enumerate(text.splitlines(), 1):
        found = _YAML_LINE.fullmatch(raw.partition("#")[0].rstrip())
        if raw.startswith("- "):
            topologies.append([])
        if found is None or not topologies:
            continue
        key, value = found[1], (found[2] or "").strip("\"'")
        if value.startswith(("{", "[{")) or (key in ("nodes", "children") and not value):
            reason = "write each key on a line of its own, with a host list as its value"
            raise InputError(reason, file=file, line=number, key=key)
        if key == "cluster_default" and value == "true":
            default = len(topologies) - 1
        elif key in _YAML_KEYS and value:
            if raw.lstrip().startswith("- "):
                topologies[-1].append((number, entry := {}))
            entry[_YAML_KEYS[key]] = value
    return [
        (line, dict(sorted(pairs.items(), key=lambda pair: not pair[0].endswith("name"))))
        for line, pairs in topologies[default]
    ]


def _entries(text: str, file: str, notes: list[str]) -> list[tuple[int, dict[str, str]]]:
    """Return (line number, pairs by lower-case key) of each entry.

    An entry continues on the next line after a backslash.
    """
    entries = []
    first = 0
    entry = ""
    for number, raw in enumerate([*text.splitlines(), ""], 1):
        line = raw.partition("#")[0].rstrip()
        first = first or number
        if line.endswith("\\"):
            entry += line[:-1] + " "
            continue
        entry += line
        found = _PAIR.findall(entry)
        pairs = {key.lower(): value.strip("\"'") for key, value in found if value != "(null)"}
        if entry.lower().split()[:1] == ["include"]:
            notes.append(f"{file}:{first}: `{entry.strip()[:200]}` is left out: name that file too")
        elif entry.strip() and not pairs:
            raise InputError(
                f"has no Key=Value pairs: {entry.strip()[:60]!r}", file=file, line=first
            )
        elif next(iter(pairs), "") in _GROUP_KEYS and (rest := _PAIR.sub("", entry).strip()):
            reason = f"{rest[:60]!r} belongs to no key: put commas between names"
            raise InputError(reason, file=file, line=first)
        entries.append((first, pairs))
        first = 0
        entry = ""
    return entries


def _names(pairs: dict[str, str], key: str, file: str, line: int) -> list[str]:
    try:
        names = expand(pairs.get(key, ""))
    except ValueError as error:
        raise InputError(str(error), file=file, line=line, key=key) from None
    if odd := next(filter(_NO_NAME.search, names), None):
        reason = f"{odd[:60]!r} is not a name: write names with commas between them"
        raise InputError(reason, file=file, line=line, key=key)
    return names
