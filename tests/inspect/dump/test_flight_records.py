"""Flight records with subgroups, under various names, wrapped and damaged."""

import json
import pickle
from pathlib import Path
from typing import Any

import pytest
from inspect_cases import findings_of

from detectors.core.rules.analysis.collective_waits import head_of_chain
from detectors.inspect.context import make_context
from detectors.inspect.input.kinds import guess_kind
from detectors.inspect.input.sources import Source
from outrider.base.errors import InputError
from outrider.parsers.dumps.flight import make_dump
from outrider.parsers.dumps.flight_progress import summarize

#: Last collective enqueued, started and completed.
DONE, QUEUED, RUNNING, AHEAD = (9, 9, 9), (10, 9, 9), (10, 10, 9), (10, 10, 10)
Dumps = dict[int, dict[str, Any]]


def dump(*groups: tuple[int, range, tuple[int, int, int]]) -> dict[str, Any]:
    raw: dict[str, Any] = {"entries": [], "pg_config": {}, "pg_status": {}}
    keys = [f"last_{what}_collective" for what in ("enqueued", "started", "completed")]
    for pg_id, (name, members, at) in enumerate(groups):
        raw["pg_config"][str(name)] = {"ranks": str(list(members))}
        raw["pg_status"][str(pg_id)] = dict(zip(keys, at, strict=True))
        entry = {"pg_id": pg_id, "process_group": [str(name), ""], "collective_seq_id": at[0]}
        raw["entries"].append(entry | {"retired": at[0] == at[2]})
    return raw


def world(fifth: tuple[int, int, int], others: tuple[int, int, int] = RUNNING) -> Dumps:
    return {rank: dump((0, range(16), fifth if rank == 5 else others)) for rank in range(16)}


def mesh() -> Dumps:
    """Return 4 x 4 ranks: rank 5's column waits for its GPU, and all rows for that column."""
    return {
        rank: dump(
            (0, range(16), DONE),
            (1 + row, range(row * 4, row * 4 + 4), DONE if column == 1 else RUNNING),
            (
                5 + column,
                range(column, 16, 4),
                QUEUED if rank == 5 else RUNNING if column == 1 else DONE,
            ),
        )
        for rank in range(16)
        for row, column in [divmod(rank, 4)]
    }


def pickles(dumps: Dumps, name: str = "rank_{}") -> dict[str, bytes]:
    return {name.format(rank): pickle.dumps(raw) for rank, raw in dumps.items()}


def blamed(folder: Path, files: dict[str, bytes]) -> list[tuple[str, int | None]]:
    for name, content in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_bytes(content)
    sources = [Source(folder / name, file=name) for name in sorted(files)]
    assert {guess_kind(source) for source in sources} == {"dump"}
    found = findings_of("dump", sources, make_context({}))
    return [(finding.culprit, finding.subject.rank) for finding in found]


@pytest.mark.parametrize("entries", [True, False])
@pytest.mark.parametrize("silent", [True, False])
def test_subgroups_are_matched_by_name_in_files_and_live(
    tmp_path: Path, silent: bool, entries: bool
) -> None:
    dumps = {rank: raw if entries else raw | {"entries": []} for rank, raw in mesh().items()}
    if silent:
        del dumps[5]
    assert blamed(tmp_path, pickles(dumps)) == [("node" if silent else "gpu", 5)]
    head = head_of_chain({rank: summarize(make_dump(raw)) for rank, raw in dumps.items()}, {}, 16)
    assert head is not None
    assert (head.ranks, head.missing, head.stuck) == ((5,), silent, not silent)


def test_a_rank_that_waits_for_one_without_a_dump_is_not_blamed(tmp_path: Path) -> None:
    waiting = (9, -1, 8)
    dumps = {
        0: dump((1, range(2), waiting)),
        1: dump((1, range(2), (8, -1, 8)), (2, range(1, 3), waiting)),
    }
    assert blamed(tmp_path, pickles(dumps)) == [("node", 2)]


def test_names_the_only_gpu_that_has_not_finished(tmp_path: Path) -> None:
    assert blamed(tmp_path, pickles(world(RUNNING, AHEAD))) == [("gpu", 5)]


@pytest.mark.parametrize("name", ["{}", "rank{}/trace_1", "rank_{}_try_2.pkl", "t_{}.xz", "a{}b"])
def test_rank_comes_from_the_path_or_is_unknown(tmp_path: Path, name: str) -> None:
    expected = ("none", None) if name == "a{}b" else ("gpu", 5)
    assert blamed(tmp_path, pickles(world(QUEUED), name)) == [expected]


@pytest.mark.parametrize(("cut", "expected"), [(2, ("gpu", 5)), (5, ("none", None))])
@pytest.mark.parametrize("form", ["pickle", "json", "indented", "lines"])
def test_damaged_dump_is_left_out_and_not_blamed(
    tmp_path: Path, form: str, cut: int, expected: object
) -> None:
    files = pickles(world(QUEUED))
    if form != "pickle":
        for rank, raw in world(QUEUED).items():
            text = json.dumps({"rank": rank} | raw, indent=1 if form == "indented" else None)
            files[f"rank_{rank}"] = text.encode()
    files[f"rank_{cut}"] = files[f"rank_{cut}"][:80]
    if form == "lines":
        files = {"all": b"\n".join(files.values())}
    assert blamed(tmp_path, files) == [expected]


@pytest.mark.parametrize("form", ["mark", "time", "docker", "list", "indented list"])
def test_wrappers_are_removed(tmp_path: Path, form: str) -> None:
    dumps = [{"rank": rank} | raw for rank, raw in world(QUEUED).items()]
    lines = [json.dumps(raw) + "\n" for raw in dumps]
    text = {
        "mark": "\ufeff" + "".join(lines),
        "time": "".join(f"2026-03-03T10:00:00.123456789Z {line}" for line in lines),
        "docker": "".join(json.dumps({"log": line}) + "\n" for line in lines),
        "list": json.dumps(dumps),
        "indented list": json.dumps(dumps, indent=2),
    }[form]
    assert blamed(tmp_path, {"all": text.encode()}) == [("gpu", 5)]


@pytest.mark.parametrize("raw", [[1, 2, 3], [], dump()])
def test_dumps_without_records_are_refused(tmp_path: Path, raw: Any) -> None:
    with pytest.raises(InputError):
        blamed(tmp_path, pickles({0: raw}))


def test_huge_time_does_not_spoil_a_record() -> None:
    assert make_dump([{"seq_id": 1, "time_created_ns": 10**400}]).calls[0].seq == 1
