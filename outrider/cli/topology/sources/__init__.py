"""Readers of discovered topology: the text of a file in, a `DiscoveredSite` out.

They do no I/O; every error names file, line and key.
"""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from outrider.base.errors import InputError
from outrider.base.system.nesting import TOO_DEEP, TooDeepError, load_json
from outrider.base.user_text import check_decoded, read_text
from outrider.cli.topology.discovered import DiscoveredSite
from outrider.cli.topology.sources import infiniband, kubernetes, lldp, slurm

#: Reads one file: (its text, its name) -> what it describes.
Reader = Callable[[str, str], DiscoveredSite]


def _from_json(reader: Callable[[Any, str], DiscoveredSite]) -> Reader:
    """Return a reader of text, given one of parsed JSON."""

    def read(text: str, file: str) -> DiscoveredSite:
        try:
            return reader(load_json(text), file)
        except json.JSONDecodeError as error:
            raise InputError(f"is not JSON: {error.msg}", file=file, line=error.lineno) from None
        except TooDeepError:
            raise InputError(TOO_DEEP, file=file) from None
        except ValueError:
            raise InputError("is not JSON: it has a bad number", file=file) from None

    return read


#: Format -> (reader, what the file is).
FORMATS: dict[str, tuple[Reader, str]] = {
    "slurm": (
        slurm.read,
        "topology.conf or .yaml, slurm.conf, or `scontrol show topology` or `nodes -o`",
    ),
    "ibnetdiscover": (infiniband.read_netdiscover, "what `ibnetdiscover [-p]` prints"),
    "iblinkinfo": (infiniband.read_linkinfo, "what `iblinkinfo` prints, with or without --line"),
    "kubernetes": (_from_json(kubernetes.read), "what `kubectl get nodes -o json` prints"),
    "lldp": (
        _from_json(lldp.read),
        "what `lldpctl -f json` prints: one file per node, named after it, or a folder of them",
    ),
}
#: A fabric of 12,500 nodes takes 40 MB; a larger file is something else.
FILE_BYTES_MAX = 512 * 1024 * 1024


def read_source(kind: str, path: Path) -> DiscoveredSite:
    """Read one file, or each file of a folder.

    Raises:
        InputError: it cannot be read, or does not have this format.
    """
    reader = FORMATS[kind][0]
    try:
        files = (
            sorted(child for child in path.iterdir() if child.is_file())
            if path.is_dir()
            else [path]
        )
    except OSError as error:
        raise InputError(f"cannot be read: {error.strerror}", file=str(path)) from None
    site = DiscoveredSite()
    for file in files:
        found = reader(read_text(file, FILE_BYTES_MAX), str(file))
        _check_names(found, str(file))
        site.merge(found)
    if not site.nodes:
        reasons = ["names no node", *site.notes[:1], f"{kind} expects {FORMATS[kind][1]}"]
        raise InputError("; ".join(reasons), file=str(path))
    return site


def _check_names(site: DiscoveredSite, file: str) -> None:
    """Reject names that are garbled, or that fit into no configuration file."""
    names = [
        name
        for node in site.nodes.values()
        for value in msgspec.structs.astuple(node)
        for name in _texts(value)
    ]
    names += [*site.nodes, *(end for ends in site.links for end in ends)]
    check_decoded(names, file)
    for name in names:
        if not name.isprintable():
            raise InputError(f"a name that cannot be printed: {name[:60]!r}", file=file)


def _texts(value: object) -> list[str]:
    if isinstance(value, dict):
        return [text for pair in value.items() for text in pair]
    return [value] if isinstance(value, str) else []
