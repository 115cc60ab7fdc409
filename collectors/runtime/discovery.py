"""Find collectors: the entry points of `outrider.collectors`, without those switched off."""

import contextlib
import os
import pkgutil
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from collectors.runtime.types import Collector, CollectorContext
from outrider.base.errors import InputError
from outrider.config.catalogue import CatalogueSection
from outrider.config.collectors import CollectorsSection
from outrider.config.fleet import FleetSection
from outrider.config.site import Config


@dataclass
class DiscoveredCollectors:
    """All collectors of this installation.

    kinds: name -> class.
    targets: name -> `module:class`, from which a worker process builds the collector.
    off: names that are switched off.
    broken: name -> why it cannot be loaded; does not affect the others.
    not_configured: name -> the setting that it lacks; its module is not loaded.
    """

    kinds: dict[str, type[Collector]] = field(default_factory=dict)
    targets: dict[str, str] = field(default_factory=dict)
    off: list[str] = field(default_factory=list)
    broken: dict[str, str] = field(default_factory=dict)
    not_configured: dict[str, str] = field(default_factory=dict)


def discover_collectors(switches: dict[str, bool], default: bool = True) -> DiscoveredCollectors:
    """Load all collectors that are switched on.

    Args:
        switches: name -> on or off, from `[agent] collectors`.
        default: for collectors that are not named there.

    Raises:
        InputError: a switch names an unknown collector.
    """
    from importlib.metadata import entry_points

    points = {point.name: point for point in entry_points(group="outrider.collectors")}
    if unknown := sorted(set(switches) - set(points)):
        known = ", ".join(sorted(points)) or "none"
        raise InputError(
            f"no collector {', '.join(unknown)} (known: {known})", key="agent.collectors"
        )
    found = DiscoveredCollectors()
    for name, point in sorted(points.items()):
        if not switches.get(name, default):
            found.off.append(name)
            continue
        try:
            found.kinds[name] = point.load()
        except Exception as error:
            found.broken[name] = f"cannot be loaded: {error!r}"[:300]
            continue
        found.targets[name] = point.value
    return found


def discover_configured(
    switches: dict[str, bool], default: bool, section: CollectorsSection
) -> DiscoveredCollectors:
    """Load only the collectors that will run; otherwise as `discover_collectors`.

    A child process looks at all of them, because a module never leaves the memory again. The
    caller must have one thread.
    """
    source, sink = os.pipe()
    if (child := os.fork()) == 0:
        try:
            found = discover_collectors(switches, default)
            for name, kind in found.kinds.items():
                if (lacking := kind.configured(section)) is not None:
                    found.not_configured[name] = lacking.reason
                    del found.targets[name]
            found.kinds.clear()
            os.write(sink, msgspec.json.encode(found))
        finally:
            os._exit(0)
    os.close(sink)
    with open(source, "rb") as pipe:
        answer = pipe.read()
    os.waitpid(child, 0)
    if not answer:
        return discover_collectors(switches, default)  # raises the child's error here
    found = DiscoveredCollectors(**msgspec.json.decode(answer))
    found.kinds = {name: pkgutil.resolve_name(target) for name, target in found.targets.items()}
    return found


def preload(found: DiscoveredCollectors, section: CollectorsSection) -> None:
    """Import the libraries of all configured collectors before the first fork.

    A library that is missing is reported by the collector's first reading.
    """
    for kind in found.kinds.values():
        if kind.configured(section) is None:
            with contextlib.suppress(ImportError):
                kind.preload()


def make_context(config: Config, node: str, boot: str, state_dir: Path) -> CollectorContext:
    """Return the context of a node's collectors."""
    entry = next((entry for entry in config.get(FleetSection).nodes if entry.node == node), None)
    return CollectorContext(
        node=node,
        boot=boot,
        state_dir=str(state_dir),
        section=config.get(CollectorsSection),
        gpus=entry.gpus if entry else 0,
        nics=entry.nics if entry else {},
        catalogue=config.get(CatalogueSection),
    )
