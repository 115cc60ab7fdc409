"""Read loss histories as people keep them. Standard library only: the SDK reads them too.

The forms are `trainer_state.json` of transformers, tables as Weights & Biases, TensorBoard and
Lightning export them, `results.csv` of Ultralytics, and TensorBoard's event files.
"""

import csv
import io
import re
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Final, NamedTuple

from outrider.errors import InputError
from outrider.parsers.text.wrappers import TITLE_ROWS_MAX
from outrider.parsers.training import tensorboard_events
from outrider.parsers.training.loss_names import is_among_moving_targets
from outrider.system.nesting import (
    TOO_DEEP,
    TooDeepError,
    load_json_at,
)
from outrider.user_text import encoding_of

HISTORY_BYTES_MAX: Final = 256 << 20
#: Names as `_plain` writes them; an earlier one is preferred. W&B's `Step` counts calls of `log`.
_STEPS: Final = ("train global step", "trainer global step", "global step", "step", "iteration")
#: Columns that count a table's rows where it has no step.
_EPOCHS: Final = ("iter", "steps", "epoch", "epochs")
_LOSSES: Final = (
    "train loss",
    "train loss step",
    "loss train",
    "training loss",
    "lm loss",
    "loss metrics global avg loss",
    "loss",
)
#: Words that do not make a loss one part of several.
_TOTAL_LOSS_WORDS: Final = re.compile(
    r".*\btotal loss"
    r"|(?:(?:train(?:ing)?|loss(?:es)?|total|avg|average|mean|step|batch|iter|epoch)\b ?)+"
)
_NORMS: Final = ("train grad norm", "grad norm", "gradient norm")
_RATES: Final = ("train learning rate", "learning rate", "train lr", "lr")
_NOT_TRAINING: Final = re.compile(r"\b(?:eval\w*|val|valid\w*|test|dev|scale|vs)\b")
_TENSORBOARD_COLUMNS: Final = ["wall time", "step", "value"]
_LOG_HISTORY: Final = re.compile(r'"log_history"\s*:\s*\[')
#: A JSON object, which may follow a few comments, titles or a fence of Markdown.
_JSON_START: Final = re.compile(r"\{|(?:[^\n{]{0,400}\n){1,6}\{\s*\"")
_STATE_STEPS: Final = re.compile(rb'"(?:global_step|max_steps)"\s*:\s*(\d{1,18})')
#: An empty row, a rule, or a fence of Markdown.
_DECORATION: Final = re.compile(r"^(?:[-=_,;\t ]++|```\w*)(?=\r?$)", re.MULTILINE)
#: How tables say that a row has no such value.
_NO_VALUE: Final = ("", "-", "n/a", "none", "no log")
_BETWEEN: Final = re.compile(r"[\s,]*")
_HEAD_BYTES: Final = 1 << 16


class Point(NamedTuple):
    """The metrics of one step. `line`: in the file, or the number of an event; from 1.

    `name`: of the loss, in plain words. `has_moving_target`: the loss need not fall.
    """

    step: int
    loss: float
    grad_norm: float | None
    lr: float | None
    line: int
    name: str = "loss"
    has_moving_target: bool = False


class _Columns(NamedTuple):
    """Where a table has the metrics of one run."""

    loss: int
    grad_norm: int | None
    lr: int | None


def is_history(head: bytes) -> bool:
    """Return whether a file that begins so is a loss history."""
    if tensorboard_events.is_events(head):
        return True
    text = head.decode("utf-8-sig", "replace").lstrip()
    if _JSON_START.match(text):
        return _LOG_HISTORY.search(text) is not None
    text = _DECORATION.sub("", text).lstrip()
    lines = text.splitlines()
    at = _title_rows(lines)
    # A log that prints such a table has other lines below it, and stays a log.
    whole = lines[at:] if len(head) < _HEAD_BYTES else lines[at:-1]
    is_plain = not at and any(word in _plain(text[:4096].partition("\n")[0]) for word in _STEPS)
    return _begins_table(_first_rows(lines) if is_plain else list(filter(None, whole)))


def is_finished(content: bytes) -> bool:
    """Return whether a history says that its run has ended; only `trainer_state.json` can."""
    encoding = encoding_of(content[:_HEAD_BYTES])
    text = content.decode(encoding, "replace").encode() if encoding else content
    steps = _STATE_STEPS.findall(text)
    return b'"train_runtime"' in text or (len(steps) == 2 and steps[0] == steps[1])


def _title_rows(lines: list[str]) -> int:
    """Return how many lines are above the header of a table of losses; 0 if there is none."""
    rows = range(min(TITLE_ROWS_MAX + 1, len(lines) - 1))
    return next((at for at in rows if _begins_table(_first_rows(lines[at : at + 3]))), 0)


def _first_rows(lines: list[str]) -> list[str]:
    """Return a header with its first row of metrics, which may be below a row of units."""
    lines = lines[:1] + list(filter(None, lines[1:4]))
    return lines[:2] if _begins_table(lines[:2]) else lines[:3]


def _is_units_row(row: list[str], header: list[str]) -> bool:
    return len(row) == len(header) and all(_number(cell) is None for cell in row)


def _begins_table(lines: list[str]) -> bool:
    try:
        header, *rows = csv.reader(lines, delimiter=_delimiter(lines[0]))
        step, runs = _read_header(header)
        rows = rows[1:] if len(rows) > 1 and _is_units_row(rows[0], header) else rows
        return bool(runs) and all(row == header or _number(row[step]) is not None for row in rows)
    except csv.Error, ValueError, IndexError:
        return False


def read_histories(content: bytes, file: str) -> dict[str, list[Point]]:
    """Return the training losses of each run in a file, by its name; "" if it has none.

    Raises:
        InputError: the file is damaged, or has no training loss.
    """
    try:
        if tensorboard_events.is_events(content):
            runs = {"": _from_events(content)}
        else:
            text = content.decode(encoding_of(content[:_HEAD_BYTES]) or "utf-8", "replace")
            is_json = _JSON_START.match(text.lstrip()) is not None
            runs = {"": list(_from_state(text, file))} if is_json else _from_table(text, file)
    except TooDeepError:
        raise InputError(TOO_DEEP, file=file) from None
    except (ValueError, csv.Error) as error:
        raise InputError(f"is not a loss history: {error}", file=file) from None
    if not any(runs.values()):
        raise InputError("has no training loss, or several without a total", file=file)
    return {name: points for name, points in runs.items() if points}


def _from_state(text: str, file: str) -> Iterator[Point]:
    found = _LOG_HISTORY.search(text)
    if found is None:
        raise ValueError("it has no list `log_history`")
    line, counted, at = 1, 0, found.end()
    while (gap := _BETWEEN.match(text, at)) and not text.startswith("]", gap.end()):
        line += text.count("\n", counted, gap.end())
        counted = gap.end()
        entry, at = load_json_at(text, counted)
        if isinstance(entry, dict) and entry.get("loss") is not None:
            keys = ("step", "loss", "grad_norm", "learning_rate")
            cells = ["" if entry.get(key) is None else str(entry[key]) for key in keys]
            moves = is_among_moving_targets("loss", entry)
            yield _point(cells, file, line)._replace(has_moving_target=moves)


def _from_table(text: str, file: str) -> dict[str, list[Point]]:
    text = _DECORATION.sub("", text).lstrip()
    first = text[:_HEAD_BYTES].splitlines() or [""]
    titles = _title_rows(first)
    rows = csv.reader(io.StringIO(text, newline=None), delimiter=_delimiter(first[titles]))
    header: list[str] = next(islice(rows, titles, None), [])
    step, columns = _read_header(header)
    name_at = header.index("run") if "run" in header else None
    parts = _loss_parts(header)
    names = [_loss_name(_plain(cell.rpartition(" - ")[2])) for cell in header]
    moves = {
        run: is_among_moving_targets(header[own.loss], [names[own.loss], *_titles_of(run, header)])
        for run, own in columns.items()
    }
    runs: dict[str, list[Point]] = {}
    for count, row in enumerate(rows):
        if row == header or (count == 0 and _is_units_row(row, header)):  # a resume repeats it
            continue
        row.extend([""] * (len(header) - len(row)))
        for name, indices in columns.items():
            if row[indices.loss].strip().lower() not in _NO_VALUE:
                cells = ["" if at is None else row[at] for at in (step, *indices)]
                points = runs.setdefault(name if name_at is None else row[name_at], [])
                point = _point(cells, file, rows.line_num, "loss" if parts else names[indices.loss])
                if parts:
                    generator = (
                        _point([row[step], row[at], "", ""], file, point.line) for at in parts
                    )
                    point = point._replace(loss=sum(point.loss for point in generator))
                points.append(point._replace(has_moving_target=True) if moves[name] else point)
    return runs


def _titles_of(run: str, header: list[str]) -> list[str]:
    return [title for title in header if title.rpartition(" - ")[0] == run]


def _loss_parts(header: list[str]) -> list[int]:
    """Return the columns whose sum is the training loss in a table of Ultralytics; else none."""
    titles = [cell.strip() for cell in header]
    if titles[:1] != ["epoch"] or not {"lr/pg0", "x/lr0"}.intersection(titles):
        return []
    return [at for at, title in enumerate(titles) if title.startswith("train/")]


def _loss_name(plain: str) -> str:
    """Return the name of a series as a step line would have it; `loss` for a usual one."""
    words = plain.split()
    if plain in _LOSSES or "loss" not in words:
        return "loss"
    return plain if words[-1] == "loss" else "_".join(words)


def _read_header(header: list[str]) -> tuple[int, dict[str, _Columns]]:
    """Return the column of the step, and those of each run. W&B writes `RUN - KEY`."""
    names = [_plain(cell) for cell in header]
    if names == _TENSORBOARD_COLUMNS:
        return 1, {"": _Columns(2, None, None)}
    if parts := _loss_parts(header):
        return 0, {"": _Columns(parts[0], None, None)}
    step = _first(_STEPS + _EPOCHS, names)
    if step is None:
        raise ValueError("its first line names no column `step`")
    keys: dict[str, dict[str, int]] = {}
    for at, title in enumerate(header):
        run, _, key = title.rpartition(" - ")
        if not key.endswith(("__MIN", "__MAX")):
            keys.setdefault(run, {}).setdefault(_plain(key), at)
    return names.index(step), {
        run: _Columns(
            own[loss], *(own.get(_first(wanted, own) or "?") for wanted in (_NORMS, _RATES))
        )
        for run, own in keys.items()
        if (loss := _loss_among(own)) is not None
    }


def _from_events(content: bytes) -> list[Point]:
    by_tag: dict[str, list[tensorboard_events.Scalar]] = {}
    for scalar in tensorboard_events.read_scalars(content):
        by_tag.setdefault(scalar.tag, []).append(scalar)
    series = {_plain(tag): scalars for tag, scalars in by_tag.items()}
    norms, rates = (
        {scalar.step: scalar.value for scalar in series.get(_first(names, series) or "?", ())}
        for names in (_NORMS, _RATES)
    )
    loss = _loss_among(series) or "?"
    name = _loss_name(loss)
    moves = is_among_moving_targets(loss, [name, *by_tag])
    return [
        Point(
            scalar.step,
            scalar.value,
            norms.get(scalar.step),
            rates.get(scalar.step),
            scalar.event,
            name,
            moves,
        )
        for scalar in series.get(loss, ())
    ]


def _loss_among(names: Collection[str]) -> str | None:
    """Return the name of the training loss: a usual one, or the only one that may be it."""
    losses = [name for name in names if "loss" in name.split() and not _NOT_TRAINING.search(name)]
    whole = next(filter(_TOTAL_LOSS_WORDS.fullmatch, losses), None)
    return _first(_LOSSES, names) or (losses[0] if len(losses) == 1 else whole)


def _first(wanted: tuple[str, ...], names: Collection[str]) -> str | None:
    return next((name for name in wanted if name in names), None)


def _plain(name: str) -> str:
    return " ".join(re.findall(r"[^\W_]+", name.lower()))


def _delimiter(text: str) -> str:
    return max(",;\t", key=text.partition("\n")[0].count)


def _point(cells: list[str], file: str, line: int, name: str = "loss") -> Point:
    """Return the point of step, loss, gradient norm and learning rate, given as text."""
    step, loss, norm, rate = map(_number, cells)
    if step is None or not 0 <= step < 2**53:
        raise InputError(f"{cells[0][:40]!r} is not a step", file=file, line=line)
    if loss is None:
        raise InputError(f"{cells[1][:40]!r} is not a loss", file=file, line=line)
    return Point(int(step), loss, norm, rate, line, name)


def _number(text: str) -> float | None:
    try:
        return float(text.replace(",", "."))  # spreadsheets write the decimal mark of their country
    except ValueError:
        return None
