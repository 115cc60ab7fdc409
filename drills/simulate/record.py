"""What was injected into an episode and what came of it, for scoring and for the baselines."""

from dataclasses import dataclass, field

from outrider.incidents import Action, CopyRequest, IncidentChange


@dataclass(frozen=True, slots=True, kw_only=True)
class InjectedFault:
    """The truth about one fault.

    Attributes:
        t: when it happened, in the episode's time.
        accept: fault classes that are right for it.
        location: subject keys of which an incident must name at least one rightly.
        stops: the job cannot continue.
        shard_lost: the state of a node or GPU is lost with it.
        poisoned: the newest state is not worth saving.
        nodes: the affected nodes.
    """

    fault: str
    t: float
    accept: frozenset[str]
    location: dict[str, object]
    stops: bool
    shard_lost: bool = False
    poisoned: bool = False
    nodes: tuple[str, ...] = ()


@dataclass(slots=True)
class EpisodeRecord:
    """The faults of an episode, every decision, and what the baselines need.

    Attributes:
        first_exit: when the first rank ended by itself, and its node.
        held_since: when the job last stopped.
        recovered_t: when the restarted job finished its first step.
        arrivals: node -> arrival times of its heartbeats at the first witness.
        sent: node -> when its last heartbeat was sent.
    """

    faults: list[InjectedFault] = field(default_factory=list)
    changes: list[IncidentChange] = field(default_factory=list)
    actions: list[Action] = field(default_factory=list)
    copies: list[tuple[float, CopyRequest]] = field(default_factory=list)
    first_exit: tuple[float, str] | None = None
    held_since: float | None = None
    recovered_t: float | None = None
    end: float = 0.0
    arrivals: dict[str, list[float]] = field(default_factory=dict)
    sent: dict[str, float] = field(default_factory=dict)
    signals: int = 0
    heartbeats: int = 0
