"""Read loss histories as people keep them. Standard library only: the SDK reads them too.

The forms are `trainer_state.json` of transformers, tables as Weights & Biases, TensorBoard and
Lightning export them, `results.csv` of Ultralytics, and TensorBoard's event files.
"""

import re
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Final, NamedTuple

from outrider.base.errors import InputError
from outrider.base.system.nesting import (
    TOO_DEEP,
    TooDeepError,
    load_json_at,
)
from outrider.base.user_text import decode
from outrider.parsers.text.tables import Row, is_number, read_numbers, read_table
from outrider.parsers.training import tensorboard_events
from outrider.parsers.training.loss_names import is_among_moving_targets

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
#: How tables say that a row has no such value.
_NO_VALUE: Final = ("", "-", "n/a", "#n/a", "na", "null", "none", "no log")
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
    text = head.decode("utf-8", "replace").lstrip()
    if _JSON_START.match(text):
        return _LOG_HISTORY.search(text) is not None
    text = text if len(head) < _HEAD_BYTES else text.rpartition("\n")[0]
    if (table := read_table(text, _is_header, "")) is None:
        return False
    header = table[0]
    step, _ = _read_header(header.cells)
    # A log that prints such a table has other lines below it, and stays a log.
    is_plain = header.line == 1 and _plain(header.cells[step]) not in ("iter", "epoch", "epochs")
    try:
        rows = _without_units(list(islice(table[1], 2 if is_plain else None)))
    except InputError:
        return is_plain
    checked = rows[:1] if is_plain else rows
    return (is_plain or bool(rows)) and all(is_number(row.cell(step)) for row in checked)


def is_finished(content: bytes) -> bool:
    """Return whether a history in UTF-8 says that its run has ended; only a trainer's state can."""
    steps = _STATE_STEPS.findall(content)
    return b'"train_runtime"' in content or (len(steps) == 2 and steps[0] == steps[1])


def _without_units(rows: list[Row]) -> list[Row]:
    return rows[1:] if len(rows) > 1 and not any(map(is_number, rows[0].cells)) else rows


def _is_header(cells: list[str]) -> bool:
    return bool(_read_header(cells)[1])


def read_histories(content: bytes, file: str) -> dict[str, list[Point]]:
    """Return the training losses of each run in a file, by its name; "" if it has none.

    Raises:
        InputError: the file is damaged, or has no training loss.
    """
    try:
        if tensorboard_events.is_events(content):
            runs = {"": _from_events(content)}
        else:
            text = decode(content)
            is_json = _JSON_START.match(text.lstrip()) is not None
            runs = {"": list(_from_state(text, file))} if is_json else _from_table(text, file)
    except TooDeepError:
        raise InputError(TOO_DEEP, file=file) from None
    except ValueError as error:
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
            row = Row(line, ["" if entry.get(key) is None else str(entry[key]) for key in keys])
            moves = is_among_moving_targets("loss", entry)
            [point] = _points([row], 0, _Columns(1, 2, 3), file, are_steps_whole=False)
            yield point._replace(has_moving_target=moves)


def _from_table(text: str, file: str) -> dict[str, list[Point]]:
    if (table := read_table(text, _is_header, file)) is None:
        return {}
    header = table[0].cells
    rows = _without_units(list(table[1]))
    step, columns = _read_header(header)
    name_at = header.index("run") if "run" in header else None
    parts = _loss_parts(header)
    names = [_loss_name(_plain(cell.rpartition(" - ")[2])) for cell in header]
    runs: dict[str, list[Point]] = {}
    for run, own in columns.items():
        titles = [names[own.loss], *_titles_of(run, header)]
        moves = is_among_moving_targets(header[own.loss], titles)
        name = "loss" if parts else names[own.loss]
        filled = [row for row in rows if row.cell(own.loss).lower() not in _NO_VALUE]
        is_whole = "epoch" not in header[step].lower() and not _has_padded_steps(filled, step, own)
        summands = (
            _points(filled, step, own._replace(loss=at), file, are_steps_whole=is_whole)
            for at in parts or [own.loss]
        )
        for row, *points in zip(filled, *summands, strict=True):
            loss = sum(point.loss for point in points)
            point = points[0]._replace(loss=loss, name=name, has_moving_target=moves)
            runs.setdefault(run if name_at is None else row.cell(name_at), []).append(point)
    return runs


def _has_padded_steps(rows: list[Row], step: int, own: _Columns) -> bool:
    """Return whether steps are written as the losses are, with three decimals: `7.000`, `2.514`."""
    return all(row.cell(step)[-4:] == f"{row.cell(own.loss)[-4:-3]}000" for row in rows)


def _titles_of(run: str, header: list[str]) -> list[str]:
    return [title for title in header if title.rpartition(" - ")[0] == run]


def _loss_parts(header: list[str]) -> list[int]:
    """Return the columns whose sum is the training loss in a table of Ultralytics; else none."""
    if header[:1] != ["epoch"] or not {"lr/pg0", "x/lr0"}.intersection(header):
        return []
    return [at for at, title in enumerate(header) if title.startswith("train/")]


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
        return 0, {}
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


def _points(
    rows: list[Row], step_at: int, own: _Columns, file: str, *, are_steps_whole: bool
) -> Iterator[Point]:
    steps = read_numbers(rows, step_at, file, are_counts=are_steps_whole)
    metrics = ([None] * len(rows) if at is None else read_numbers(rows, at, file) for at in own)
    for row, step, loss, norm, rate in zip(rows, steps, *metrics, strict=True):
        if step is None or not 0 <= step < 2**53:
            raise InputError(f"{row.cell(step_at)[:40]!r} is not a step", file=file, line=row.line)
        if loss is None:
            reason = f"{row.cell(own.loss)[:40]!r} is not a loss"
            raise InputError(reason, file=file, line=row.line)
        yield Point(int(step), loss, norm, rate, row.line)
