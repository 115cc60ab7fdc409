"""Delays and losses of heartbeats in a healthy fleet, and freezes of whole hosts.

Model J: one-way delay lognormal (median 0.5 ms, sigma 1), 0.1 % of messages lost, 0.1 % delayed by
another 0.2 to 2 s, and 12 freezes per node and year whose length is lognormal (median 0.5 s, sigma
1.2). The distribution of the freezes is an assumption until a site measures its own. Pause
scenarios (`outrider.pause-scenario.v1`) have their own network model and list their pauses.
"""

import json
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import Any

import numpy as np

from outrider.base.errors import InputError
from outrider.base.system.nesting import (
    TOO_DEEP,
    TooDeepError,
    load_json,
)
from outrider.base.user_text import read_text

SCHEMA = "outrider.pause-scenario.v1"
SHIPPED = ("pause_scenario", "pause_scenario_long")


@dataclass(frozen=True, slots=True, kw_only=True)
class Jitter:
    """A jitter model or a pause scenario; times in seconds.

    `pauses`: (t, member from 0, seconds) of a scenario; empty for a model.
    """

    name: str
    delay_median: float = 0.0005
    delay_sigma: float = 1.0
    loss: float = 0.001
    burst: float = 0.001
    burst_range: tuple[float, float] = (0.2, 2.0)
    freezes_per_node_year: float = 12.0
    freeze_median: float = 0.5
    freeze_sigma: float = 1.2
    heartbeat: float = 1.0
    members: int = 0
    duration: float = 0.0
    pauses: tuple[tuple[float, int, float], ...] = ()

    def delays(
        self, rng: np.random.Generator, shape: tuple[int, ...]
    ) -> np.ndarray[Any, np.dtype[np.float64]]:
        """Return one-way delays in seconds, float64; infinity where the message is lost."""
        delay = self.delay_median * np.exp(self.delay_sigma * rng.standard_normal(shape))
        chance = rng.random(shape)
        late = chance < self.burst
        delay[late] += rng.uniform(*self.burst_range, size=int(late.sum()))
        delay[chance > 1 - self.loss] = np.inf
        return delay

    def freezes(
        self, rng: np.random.Generator, count: int
    ) -> np.ndarray[Any, np.dtype[np.float64]]:
        """Return the lengths of `count` freezes in seconds, float64."""
        return self.freeze_median * np.exp(self.freeze_sigma * rng.standard_normal(count))


NONE = Jitter(name="none", delay_sigma=0.0, loss=0.0, burst=0.0, freezes_per_node_year=0.0)


def load_jitter(name: str) -> Jitter:
    """Load a jitter model or a pause scenario.

    Args:
        name: `J`, `none`, a scenario that ships with the package, or a scenario's file.

    Raises:
        InputError: there is no such model, or the file is not a scenario.
    """
    if name in ("J", "j"):
        return Jitter(name="J")
    if name == "none":
        return NONE
    if name.removesuffix(".json") in SHIPPED and not Path(name).exists():
        name = name.removesuffix(".json")
        return _scenario(
            (files("drills.simulate") / "data" / f"{name}.json").read_text(encoding="utf-8"), name
        )
    try:
        text = read_text(Path(name))
    except InputError as error:
        known = ", ".join(("J", "none", *SHIPPED))
        raise InputError(
            f"is not one of {known} and cannot be read as a file ({error})", key="--jitter"
        ) from None
    return _scenario(text, name)


def _scenario(text: str, name: str) -> Jitter:
    try:
        table = load_json(text)
        if table["schema"] != SCHEMA:
            raise InputError(
                f"schema must be {SCHEMA!r} (is {table['schema']!r})", file=name, key="schema"
            )
        network = table["network_jitter"]
        members = int(table["members"])
        events = [event for block in table["blocks"] for event in block["events"]]
        pauses = tuple(
            sorted(
                (float(event["t"]), int(event["member"]) - 1, float(event["pause_s"]))
                for event in events
            )
        )
        jitter = Jitter(
            name=name,
            delay_median=float(network["delay_median_s"]),
            delay_sigma=float(network["delay_sigma"]),
            loss=float(network["loss_p"]),
            burst=float(network["burst_p"]),
            burst_range=tuple(map(float, network["burst_uniform_s"])),  # type: ignore[arg-type]
            freezes_per_node_year=0.0,
            heartbeat=float(table["heartbeat_interval_s"]),
            members=members,
            duration=float(table["duration_s"]),
            pauses=pauses,
        )
    except json.JSONDecodeError as error:
        raise InputError(f"is not JSON: {error.msg}", file=name, line=error.lineno) from None
    except TooDeepError:
        raise InputError(TOO_DEEP, file=name) from None
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise InputError(f"is not a pause scenario: {error!r}", file=name) from None
    for t, member, seconds in pauses:
        if not (0 <= member < members and 0 <= t <= 1e6 and 0 < seconds <= 1e5):
            raise InputError(
                f"no such pause: t {t:g}, member {member + 1}, {seconds:g} s",
                file=name,
                key="blocks.events",
            )
    if not (
        2 <= members <= 10_000 and 0 < jitter.duration <= 1e5 and 0.05 <= jitter.heartbeat <= 60
    ):
        raise InputError("members, duration_s or heartbeat_interval_s is out of range", file=name)
    return jitter
