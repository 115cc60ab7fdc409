"""Section `[site]`, and `read_config`, which reads a whole configuration file."""

import importlib
import pkgutil
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

import outrider.config
from outrider.config.agent import AgentSection
from outrider.config.detection import DetectionSection
from outrider.config.loader import build_sections, read_toml
from outrider.config.paths import resolve_paths
from outrider.config.policy import Policy, PolicySection
from outrider.model.formats import refusal
from outrider.model.timeout_order import SiteTimeouts
from outrider.signals import JobOwner

#: The newest number that a release has written as `[site] format`.
FORMAT: Final = 3


class SiteSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of the whole site."""

    #: Name of the cluster, shown in all messages and alerts.
    name: str = "cluster"
    #: What Outrider does on a confirmed fault: `observe` records it, `advise` also notifies
    #: operators and acts after their approval, `act` acts within the limits of `[policy]`.
    mode: Literal["observe", "advise", "act"] = "observe"
    #: Whether operators are notified in every mode, so that the mode governs only actions. Then
    #: Prometheus's rules also leave out the alerts that `[[alerts.notify]]` sends. With `false`,
    #: the deliverer sends nothing in mode `observe`.
    notify: bool = True
    #: Format of this file. It selects no behaviour, and can be left out. A number above 3 is
    #: refused, because a later release has written the file.
    format: int = 1

    def __post_init__(self) -> None:
        if reason := refusal(self.format, FORMAT):
            raise ValueError(f"this file {reason}")


class Config:
    """All sections of a configuration file.

    Attributes:
        policy_keys: the keys that the file has in `[policy]` and `[detection]`.
    """

    def __init__(
        self,
        sections: dict[str, msgspec.Struct],
        path: Path | None,
        policy_keys: frozenset[str] = frozenset(),
    ) -> None:
        self.sections = sections
        self.path = path
        self.policy_keys = policy_keys

    def get[S: msgspec.Struct](self, kind: type[S]) -> S:
        """Return the section of type `kind`."""
        for section in self.sections.values():
            if type(section) is kind:  # [policy] has the keys of [detection], too
                return section
        raise LookupError(f"no section is a {kind.__name__}")


def site_policy(config: Config) -> Policy:
    """Return `[policy]` with the keys of `[detection]` and `[site]`.

    Raises:
        InputError: a key has different values in `[detection]` and `[policy]`.
    """
    site = config.get(SiteSection)
    section = config.get(PolicySection).combined(site.mode, config.get(DetectionSection))
    if section.notify is None:
        section = msgspec.structs.replace(section, notify=site.notify)
    return Policy(**msgspec.structs.asdict(section), written_keys=config.policy_keys)


def site_timeouts(
    config: Config, job: str = "", uid: int | None = None, owner: JobOwner | None = None
) -> SiteTimeouts:
    """Return the time-outs that apply to a job."""
    policy = site_policy(config)
    own = policy.jobs.get(job)
    return SiteTimeouts(
        acts=(policy.selected_mode(job, uid, owner or JobOwner()) or policy.mode) == "act",
        heartbeat_seconds=config.get(AgentSection).heartbeat_seconds,
        suspect_seconds=policy.heartbeat_timeout,
        lost_seconds=policy.hard_limit_seconds,
        hang_seconds=(own and own.hang_seconds)
        or policy.train_seconds * policy.is_set("train_seconds"),
        snapshot_seconds=policy.snapshot_deadline_seconds,
        wait_seconds=policy.wait_seconds,
        node_failure_seconds=policy.node_failure_seconds,
    )


def section_types() -> dict[str, type[msgspec.Struct]]:
    """Return the struct of each section, found by the naming rule of `outrider.config`."""
    found: dict[str, type[msgspec.Struct]] = {}
    for entry in pkgutil.iter_modules(outrider.config.__path__):
        module = importlib.import_module(f"outrider.config.{entry.name}")
        for suffix in ("Section", "Config"):
            kind: Any = getattr(module, entry.name.title() + suffix, None)
            if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
                found[entry.name] = kind
    return found


def read_config(path: str | Path | None) -> Config:
    """Read a configuration file; None gives the defaults.

    Relative paths in the result are joined to the file's folder.

    Raises:
        InputError: the file cannot be read.
        ConfigError: the file has errors; the exception lists all of them.
    """
    file = Path(path) if path is not None else None
    table, text = read_toml(file) if file else ({}, "")
    sections = build_sections(table, section_types(), str(file), text)
    if file is not None:
        folder = file.absolute().parent
        sections = {name: resolve_paths(section, folder) for name, section in sections.items()}
    return Config(
        sections, file, frozenset({*table.get("policy", ()), *table.get("detection", ())})
    )
