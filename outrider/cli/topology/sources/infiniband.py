"""Read the output of `ibnetdiscover` and `iblinkinfo` for an InfiniBand fabric.

The description of a host's adapter is `HOST DEVICE` ("n7 mlx5_0"); adapters inside switches are
left out. A switch gets the name in its description, or its GUID where descriptions are not unique.
Source: rdma-core, infiniband-diags: ibnetdiscover(8), section "topology file format", and
    iblinkinfo(8).
"""

import re
from collections import defaultdict
from dataclasses import dataclass, field

from outrider.base.errors import InputError
from outrider.cli.topology.discovered import DiscoveredSite

#: Description of adapters inside a switch (SHARP).
_INNER = "Aggregation Node"
_HOST = re.compile(r"(\S+)\s+(\S+)")
_SWITCH = re.compile(r'Switch\s+\d+\s+"S-([0-9a-fA-F]{16})"\s*#\s*"([^"]*)"')
_OTHER = re.compile(r'(?:Ca|Rt|Hca)\s+\d+\s+"[HR]-[0-9a-fA-F]{16}"')
_PORT = re.compile(
    r'\[(\d+)\](?:\[[^\]]*\])?(?:\([0-9a-fA-F]+\))?\s+"([SHR])-([0-9a-fA-F]{16})"\[(\d+)\]'
)
#: `ibnetdiscover -p` prints type, LID, port and GUID of one end, width and speed, the other end if
#: there is one, and their descriptions.
_END = r"(SW|CA|RT|\?\?) +\d+ +\d+ 0x([0-9a-fA-F]{16})"
_PORTS_REPORT = re.compile(f"^{_END} ", re.MULTILINE)
_CABLE = re.compile(rf"{_END} [^']{{1,40}}? - {_END} \( '(.*?)' - '(.*)' \)\s*$")
_OPEN_PORT = re.compile(rf"{_END} [^'(]*'.*'\s*$")
_QUOTED = re.compile(r'"([^"]*)"')
_LINK_HEAD = re.compile(r"(Switch|CA|Router|\?\?): (?:0x([0-9a-fA-F]{16}) )?(.*):\s*$")
_LINK_PORT = re.compile(
    r'\s*(?:0x[0-9a-fA-F]{16}\s+"\s*(?P<name>[^"]*)"\s+)?(?:0x[0-9a-fA-F]{16}\s+)?'
    r"\d+\s+\d+\[[^\]]*\] ==\((?P<state>.*?)\)==>(?P<peer>.*)"
)
_LINK_PEER = re.compile(r'\s*(?:0x[0-9a-fA-F]{16}\s+)?\d+\s+\d+\[[^\]]*\] "([^"]*)"')


@dataclass
class _Fabric:
    """A fabric as read; a switch's key is its GUID, or its name where no GUID is known.

    Attributes:
        switches: key -> description.
        hosts: (key of the switch, description of the adapter).
        cables: pairs of keys.
    """

    switches: dict[str, str] = field(default_factory=dict)
    hosts: list[tuple[str, str]] = field(default_factory=list)
    cables: set[tuple[str, str]] = field(default_factory=set)
    notes: list[str] = field(default_factory=list)


def read_netdiscover(text: str, file: str) -> DiscoveredSite:
    """Read the output of `ibnetdiscover`, with or without `-p`."""
    if _PORTS_REPORT.search(text):
        return _read_ports_report(text, file)
    fabric = _Fabric()
    here = None
    for number, line in enumerate(text.splitlines(), 1):
        if match := _SWITCH.match(line):
            here = match[1].lower()
            fabric.switches[here] = match[2]
        elif _OTHER.match(line):
            here = None
        elif line.startswith("Switch"):
            raise InputError(
                'must be `Switch PORTS "S-GUID" # "DESCRIPTION"`',
                file=file,
                line=number,
                key="Switch",
            )
        elif line.startswith("[") and here is not None:
            port = _PORT.match(line)
            if port is None:
                raise InputError(
                    'must be `[PORT] "TYPE-GUID"[PORT]`',
                    file=file,
                    line=number,
                    key=line.split()[0],
                )
            if port[2] == "S":
                fabric.cables.add((here, port[3].lower()))
            elif port[2] == "H":
                words = _QUOTED.findall(line.partition("#")[2])
                fabric.hosts.append((here, words[0] if words else ""))
    return _site(fabric)


def _read_ports_report(text: str, file: str) -> DiscoveredSite:
    fabric = _Fabric()
    for number, line in enumerate(text.splitlines(), 1):
        if (cable := _CABLE.match(line)) is None:
            if _PORTS_REPORT.match(line) and not _OPEN_PORT.match(line):
                raise InputError("is not a line of `ibnetdiscover -p`", file=file, line=number)
            continue
        ends = ((cable[1], cable[2].lower(), cable[5]), (cable[3], cable[4].lower(), cable[6]))
        for (kind, guid, description), (far_kind, far_guid, far_description) in (ends, ends[::-1]):
            if kind != "SW":
                continue
            fabric.switches[guid] = description
            if far_kind == "SW":
                fabric.cables.add((guid, far_guid))
            elif far_kind == "CA":
                fabric.hosts.append((guid, far_description))
    fabric.hosts = list(dict.fromkeys(fabric.hosts))  # both ends list a cable
    return _site(fabric)


def read_linkinfo(text: str, file: str) -> DiscoveredSite:
    """Read the output of `iblinkinfo`, in blocks or with `--line`."""
    fabric = _Fabric()
    here = ""
    peers: list[tuple[str, str]] = []
    adapters: list[str] = []
    for number, line in enumerate(text.splitlines(), 1):
        if match := _LINK_HEAD.match(line):
            here = match[3].strip()
            if match[1] == "Switch":
                here = (match[2] or here).lower()
                fabric.switches[here] = match[3].strip()
            else:
                adapters.append(here)
            continue
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        port = _LINK_PORT.match(line)
        if port is None:
            raise InputError(
                "is not a line of iblinkinfo", file=file, line=number, key=line.split()[0][:40]
            )
        peer = _LINK_PEER.match(port["peer"])
        if peer is not None and "LinkUp" in port["state"]:
            peers.append(
                (port["name"].strip() if port["name"] is not None else here, peer[1].strip())
            )
    _connect(fabric, peers, adapters)
    return _site(fabric)


def _connect(fabric: _Fabric, peers: list[tuple[str, str]], adapters: list[str]) -> None:
    """Add cables by description, which is how iblinkinfo names the far end.

    An end is a switch if the file lists it as one, or if its description is not `HOST DEVICE`.
    """
    by_name: dict[str, list[str]] = defaultdict(list)
    for guid, description in fabric.switches.items():
        by_name[description].append(guid)
    hosts = set(adapters)
    if twice := sorted(name for name, guids in by_name.items() if len(guids) > 1):
        fabric.notes.append(
            f"several switches have the description {twice[0]!r}: "
            "use `ibnetdiscover`, which names them by GUID"
        )

    def is_switch(name: str) -> bool:
        if name in by_name or name in fabric.switches:
            return True
        return name not in hosts and (";" in name or _HOST.fullmatch(name) is None)

    def key(name: str) -> str:
        known = by_name.get(name)
        if known is None and name not in fabric.switches:
            fabric.switches[name] = name
        return known[0] if known else name

    for end, other in peers:
        if _INNER in end or _INNER in other:
            continue
        if is_switch(end) and is_switch(other):
            fabric.cables.add((key(end), key(other)))
        elif is_switch(end):
            fabric.hosts.append((key(end), other))
        elif is_switch(other):
            fabric.hosts.append((key(other), end))


def _site(fabric: _Fabric) -> DiscoveredSite:
    names = _switch_names(fabric.switches)
    site = DiscoveredSite(notes=fabric.notes)
    undescribed = 0
    for switch, description in fabric.hosts:
        match = _HOST.fullmatch(description.strip())
        if _INNER in description:
            continue
        if match is None:
            undescribed += 1
            continue
        site.add_node(match[1], nics={match[2]: names[switch]})
    leaves = {leaf for node in site.nodes.values() for leaf in node.nics.values()}
    for end, other in fabric.cables:
        if end in names and other in names and end != other:
            lower, upper = sorted(
                (names[end], names[other]), key=lambda name: (name not in leaves, name)
            )
            site.links.add((lower, upper))
    if undescribed:
        site.notes.append(
            f"{undescribed} adapters without a description `HOST DEVICE` are left out "
            "(is rdma-ndd running?)"
        )
    return site


def _switch_names(switches: dict[str, str]) -> dict[str, str]:
    """Return key -> name: `MF0;leaf1:MQM8700/U1` is leaf1.

    Several chips of one chassis keep the whole description; if that is not unique, the key.
    """
    short = {key: _short(description) for key, description in switches.items()}
    names: dict[str, str] = {}
    for key, description in switches.items():
        candidates = (short[key], description)
        pools = (list(short.values()), list(switches.values()))
        unique = [
            candidate
            for candidate, pool in zip(candidates, pools, strict=True)
            if candidate and pool.count(candidate) == 1
        ]
        names[key] = unique[0] if unique else key
    return names


def _short(description: str) -> str:
    match = re.fullmatch(r"[^;]*;([^:;]+):.*", description)
    return match[1].strip() if match else description.strip()
