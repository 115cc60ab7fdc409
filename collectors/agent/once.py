"""`outrider agent --once`: reads each collector once and prints the result or why there is none."""

import json
import shutil
import socket
import tempfile
from collections import Counter

import msgspec

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.state import boot_id
from collectors.agent.supervisor import CollectorState, Supervisor
from collectors.runtime.discovery import DiscoveredCollectors
from collectors.runtime.fork_server import ReadResult
from collectors.runtime.types import CollectorContext
from outrider.signals import Signal

#: A collector without an answer by then is shown as stuck. Longer than every deadline.
LIMIT_SECONDS = 12.0


class FirstReading(msgspec.Struct, frozen=True, kw_only=True):
    """What one collector returned.

    Attributes:
        state: `reads`, `absent`, `broken`, `stuck` or `off`; `reason`: why it does not read.
        samples: series with its labels -> value.
    """

    collector: str
    state: str
    reason: str | None
    seconds: float | None = None
    signals: tuple[Signal, ...] = ()
    samples: dict[str, float] = {}


def read_once(
    found: DiscoveredCollectors, fork_server: socket.socket, context: CollectorContext
) -> list[FirstReading]:
    """Run every collector once."""
    signals: list[Signal] = []
    failures: list[BaseException] = []
    loop = EventLoop(failures.append)
    # A worker that is still exiting may write into the folder while it is removed.
    with tempfile.TemporaryDirectory(prefix="outrider-once-", ignore_cleanup_errors=True) as folder:
        # Separate state, so that the cursors of an agent on this node are not changed.
        context = msgspec.structs.replace(context, state_dir=folder, boot=boot_id())
        supervisor = Supervisor(loop, fork_server, found, context, signals.append)
        waiting = {name for name, state in supervisor.states.items() if state.supported is None}

        def on_read(result: ReadResult) -> None:
            waiting.discard(result.collector)
            if not waiting:
                loop.stop()

        supervisor.on_read = on_read
        supervisor.start()
        loop.call_later(LIMIT_SECONDS if waiting else 0.0, loop.stop)
        loop.run()
        supervisor.close()
        loop.close()
    shutil.rmtree(folder, ignore_errors=True)
    rows = [
        _row(name, state, name in waiting, [signal for signal in signals if signal.source == name])
        for name, state in supervisor.states.items()
    ]
    rows += [FirstReading(collector=name, state="off", reason="switched off") for name in found.off]
    return sorted(rows, key=lambda row: row.collector)


def _row(name: str, state: CollectorState, stuck: bool, signals: list[Signal]) -> FirstReading:
    no_answer = f"no answer within {LIMIT_SECONDS:g} s"
    return FirstReading(
        collector=name,
        state="stuck" if stuck else state.condition,
        reason=state.reason or (no_answer if stuck else ""),
        seconds=None if stuck else round(state.seconds, 4),
        signals=tuple(signals),
        samples={sample.name + _labels(sample.labels): sample.value for sample in state.samples},
    )


def _labels(labels: dict[str, str]) -> str:
    if not labels:
        return ""
    return "{" + ",".join(f'{name}="{value}"' for name, value in labels.items()) + "}"


def print_json(rows: list[FirstReading]) -> None:
    """Print one JSON object per collector."""
    for row in rows:
        print(json.dumps(msgspec.to_builtins(row)))


def print_table(rows: list[FirstReading]) -> None:
    """Print a table with colours."""
    from rich.markup import escape
    from rich.table import Table

    from outrider.base.command_line.terminal import Terminal

    colours = {
        "reads": "green",
        "absent": "dim",
        "off": "dim",
        "broken": "red",
        "stuck": "bold red",
    }
    table = Table(title="Collectors on this node")
    for heading in ("collector", "state", "ms", "result"):
        table.add_column(heading, justify="right" if heading == "ms" else "left")
    for row in rows:
        time = "" if row.seconds is None else f"{1000 * row.seconds:.1f}"
        state = f"[{colours[row.state]}]{row.state}[/]"
        table.add_row(row.collector, state, time, escape(_summary(row)))
    Terminal().print(table)


def _summary(row: FirstReading) -> str:
    if row.reason:
        return row.reason
    kinds = Counter(signal.kind for signal in row.signals)
    parts = [f"{len(row.samples)} series"] if row.samples else []
    parts += [f"{count} {kind}" for kind, count in sorted(kinds.items())]
    return ", ".join(parts) or "nothing to report"
