"""Unknown keys: the configuration refuses them, formats that may grow report them."""

import json
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect
from detectors.replay.command import explain_incident, replay
from outrider.base.unknown_keys import KEYS_MAX
from outrider.config.loader import ConfigError
from outrider.config.site import read_config, section_types

HEAD: dict[str, Any] = {
    "kind": "fleet",
    "nodes": [{"node": "n1", "gpus": 1}, {"node": "n2", "gpus": 1}],
    "jobs": [{"job": "j", "slots": [["n1", 0]]}],
    "until": 5.0,
    "auto": {"heartbeat_s": 1.0},
    "links": [{"from": "a", "to": "b"}],
}
LINE: dict[str, Any] = {"t": 1.0, "kind": "xid", "node": "n1", "gpu": 0, "value": 79}
PAUSE: dict[str, Any] = {
    "t": 2.0,
    "kind": "pause",
    "node": "n2",
    "value": 1.0,
    "data": {"steps": True},
}
CONTEXT: dict[str, Any] = {
    "node": "n1",
    "inventory": [{"node": "n1", "index": 0}],
    "phase": {"name": "train"},
    "expected": {"gpus": 1},
    "topology": {"nics": {}},
    "limits": {"any_s": 1},
    "ranks": {"0": ["n1", 0]},
}


def tables(kind: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (name, form of its header) of every table that the configuration may have."""
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        yield path, "[{}]"
        for field in msgspec.structs.fields(kind):
            arguments = typing.get_args(field.type)
            here = (*path, field.encode_name)
            inside = {
                tuple: (arguments[:1], here, "[[{}]]"),
                dict: (arguments[1:2], (*here, "'a.b'"), "[{}]"),
            }
            for annotation, place, how in [
                inside.get(typing.get_origin(field.type), ((field.type,), here, "[{}]"))
            ]:
                if isinstance(annotation[0], type) and issubclass(annotation[0], msgspec.Struct):
                    yield place, how


ALL = [pair for name, kind in section_types().items() for pair in tables(kind, (name,))]


@pytest.mark.parametrize(("path", "how"), ALL, ids=[".".join(path) for path, _ in ALL])
def test_every_table_refuses_an_unknown_key_with_its_line(
    path: tuple[str, ...], how: str, tmp_path: Path
) -> None:
    file = tmp_path / "site.toml"
    file.write_text(f"\n{how.format('.'.join(path))}\nzzz = 1\n")
    with pytest.raises(ConfigError) as error:
        read_config(file)
    found = [problem for problem in error.value.problems if (problem.key or "").endswith(".zzz")]
    assert [problem.line for problem in found] == [3] and "unknown key" in str(found[0])


def trace(folder: Path, *lines: dict[str, Any]) -> Path:
    file = folder / "trace.jsonl"
    file.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return file


def warned(command: Any, *arguments: str | Path) -> list[str]:
    done = CliRunner().invoke(command, [str(argument) for argument in arguments])
    assert done.exception is None or isinstance(done.exception, SystemExit), done.output
    assert "unknown key" not in done.stdout
    return [line for line in done.stderr.splitlines() if "unknown key" in line]


READERS = {
    "replay": (replay, []),
    "explain-incident": (explain_incident, []),
    "inspect": (inspect, ["--kind", "trace", "--json"]),
}
UNKNOWN = {
    "header": ((HEAD | {"spare": []}, LINE), 1, "spare: ", "'spares'"),
    "its nodes": (
        (HEAD | {"nodes": [{"node": "n1", "gpu": 1}, {"node": "n2", "gpu": 1}]},),
        1,
        "nodes[0].gpu: ",
        "'gpus'",
    ),
    "job of the header": (
        (HEAD | {"jobs": [{"job": "j", "slot": []}]}, LINE),
        1,
        "jobs[0].slot: ",
        "'slots'",
    ),
    "auto": (
        (HEAD | {"auto": {"heartbeats_s": 1.0}}, LINE),
        1,
        "auto.heartbeats_s: ",
        "'heartbeat_s'",
    ),
    "cable": (
        (HEAD | {"links": [{"from": "a", "to": "b", "gbps": 4}]}, LINE),
        1,
        "links[0].gbps: ",
        "from, to",
    ),
    "signal": ((HEAD, LINE, LINE | {"nod": "n1"}, LINE | {"nod": "n2"}), 3, "nod: ", "'node'"),
    "pause": (
        (HEAD, LINE, PAUSE | {"data": {"heartbeat": False}}),
        3,
        "data.heartbeat: ",
        "'heartbeats'",
    ),
}


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize(("lines", "line", "key", "near"), UNKNOWN.values(), ids=UNKNOWN)
def test_reports_an_unknown_key_of_a_trace_once_with_its_position(
    lines: tuple[dict[str, Any], ...], line: int, key: str, near: str, reader: str, tmp_path: Path
) -> None:
    file = trace(tmp_path, *lines)
    command, options = READERS[reader]
    reported = warned(command, *options, file)
    assert len(reported) == 1 and f"{file}:{line}: {key}" in reported[0] and near in reported[0]


@pytest.mark.parametrize("reader", READERS)
def test_reports_nothing_for_a_trace_with_known_keys(reader: str, tmp_path: Path) -> None:
    command, options = READERS[reader]
    assert (
        warned(
            command,
            *options,
            trace(tmp_path, HEAD, LINE, PAUSE, LINE | {"t": 3.0, "value": float("nan")}),
        )
        == []
    )


def test_limits_the_reports_for_a_file_full_of_unknown_keys(tmp_path: Path) -> None:
    lines = [LINE | {f"unknown{number}": 1} for number in range(KEYS_MAX + 50)]
    reported = warned(replay, trace(tmp_path, HEAD, *lines))
    assert len(reported) == KEYS_MAX + 1 and "more that are not reported" in reported[-1]


@pytest.mark.parametrize(
    ("changed", "key", "line"),
    [
        ({"inventry": []}, "inventry", 4),
        ({"inventory": [{"node": "n1", "indx": 0}]}, "inventory[0].indx", 7),
        ({"phase": {"nme": "train"}}, "phase.nme", 5),
        ({"expected": {"gpu": 1}}, "expected.gpu", 5),
        ({"topology": {"nic": {}}}, "topology.nic", 5),
    ],
)
def test_reports_an_unknown_key_of_the_context_with_its_line(
    changed: dict[str, Any], key: str, line: int, tmp_path: Path
) -> None:
    context, log = tmp_path / "context.json", tmp_path / "kernel.log"
    context.write_text(json.dumps({"node": "n1", "job": None} | changed, indent=1))
    log.write_text("[1.0] an ordinary line\n")
    reported = warned(inspect, "--kind", "kmsg", "--context", context, log)
    assert len(reported) == 1 and f"{context}:{line}: {key}: " in reported[0]


def test_reports_nothing_for_a_context_with_known_keys(tmp_path: Path) -> None:
    context, log = tmp_path / "context.json", tmp_path / "kernel.log"
    context.write_text(json.dumps(CONTEXT))
    log.write_text("[1.0] an ordinary line\n")
    assert warned(inspect, "--kind", "kmsg", "--context", context, log) == []


@pytest.mark.parametrize(
    ("cable", "words"),
    [
        ('{ from = "a" }', "two switches"),
        ('{ from = "a", to = "b", gbps = 4 }', "gbps: unknown key"),
    ],
)
def test_a_link_has_two_switches_and_no_other_keys(cable: str, words: str, tmp_path: Path) -> None:
    file = tmp_path / "site.toml"
    file.write_text(f"[fleet]\nlinks = [{cable}]\n")
    with pytest.raises(ConfigError, match=words):
        read_config(file)
