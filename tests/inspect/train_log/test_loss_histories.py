"""Loss histories as people keep them pass through the rules about steps."""

import json
import math
import random
import struct
from pathlib import Path

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect
from outrider.base.errors import InputError
from outrider.parsers.training.loss_history import read_histories

#: Written by `SummaryWriter` of torch: `train/loss` 2.5 at step 300 as a simple value and 2.25 at
#: step 301 as a tensor, and `eval/loss` 9 at step 301.
EVENTS = bytes.fromhex(
    "4800000000000000fe92489d094eedb490ddcbda411a0d627261696e2e4576656e743a32522e0a2c74656e736f72"
    "626f6172642e73756d6d6172792e7772697465722e6576656e745f66696c655f777269746572f2dfe69321000000"
    "00000000017becf609000000000000f03f10ac022a130a110a0a747261696e2f6c6f73731500002040c4f927d833"
    "000000000000000ca7205609000000000000004010ad022a250a230a0a747261696e2f6c6f7373420808012a0400"
    "0010404a0b0a090a077363616c6172739b2094fb200000000000000029eda95009000000000000004010ad022a12"
    "0a100a096576616c2f6c6f73731500001041f2446e7e"
)


def curve(kind: str) -> list[tuple[int, float]]:
    noise = random.Random(1)
    shape = {
        "healthy": lambda step: 1.7 + 30 * (step + 20) ** -0.4,
        "stuck": lambda _: 5.0,
        "nan": lambda step: 5 - step / 1000 if step < 2000 else math.nan,
    }[kind]
    return [(step, shape(step) * noise.gauss(1, 0.01)) for step in range(10, 3000, 10)]


def trainer_state(points) -> bytes:
    history = [{"loss": loss, "learning_rate": 1e-4, "step": step} for step, loss in points]
    history += [{"eval_loss": 50.0, "step": 3000}, {"train_loss": 50.0, "step": 3000}]
    return json.dumps({"global_step": 3000, "log_history": history}, indent=2).encode()


def wandb(points) -> bytes:
    keys = ("eval/loss", "train/loss__MIN", "train/loss", "train/loss__MAX")
    header = ",".join(['"Step"', *(f'"calm-sea-7 - {key}"' for key in keys)])
    rows = (f'"{step}","","0","{loss}","0"' for step, loss in points)
    return "\n".join([header, *rows]).encode()


def tensorboard_table(points) -> bytes:
    rows = (f"1700000000.5,{step},{loss}" for step, loss in points)
    return "\r\n".join(["Wall time,Step,Value", *rows]).encode()


def spreadsheet(points) -> bytes:
    return tensorboard_table(points).decode().replace(",", ";").replace(".", ",").encode("utf-16")


def events(points) -> bytes:
    content = EVENTS[: 16 + EVENTS[0]]
    for step, loss in points:
        event = bytes([0x10, step & 127 | 128, step >> 7]) + b"\x2a\x0d\x0a\x0b\x0a\x04loss\x15"
        content += struct.pack("<QI", len(event) + 4, 0) + event + struct.pack("<fI", loss, 0)
    return content


def findings(path: Path) -> tuple[int, list[dict]]:
    result = CliRunner().invoke(inspect, [str(path), "--json"], standalone_mode=False)
    assert result.exception is None
    return result.return_value, [json.loads(line) for line in result.stdout.splitlines()]


@pytest.mark.parametrize("form", [trainer_state, wandb, tensorboard_table, spreadsheet, events])
@pytest.mark.parametrize(
    ("kind", "status", "expected"),
    [
        ("healthy", 0, []),
        ("stuck", 0, [("job.loss_stagnant", "watch")]),
        ("nan", 1, [("job.loss_nan", "page")]),
    ],
)
def test_each_form_gets_the_same_answer(tmp_path: Path, form, kind, status, expected) -> None:
    (tmp_path / "history").write_bytes(form(curve(kind)))
    code, found = findings(tmp_path / "history")
    assert (code, [(finding["fault"], finding["response"]) for finding in found]) == (
        status,
        expected,
    )


def test_each_run_of_a_table_is_judged_and_named(tmp_path: Path) -> None:
    pairs = zip(curve("healthy"), curve("nan"), strict=True)
    rows = [f"{step},{good},{bad}" for (step, good), (_, bad) in pairs]
    (tmp_path / "runs.csv").write_text("\n".join(["Step,a - loss,b - loss", *rows]))
    _, (found,) = findings(tmp_path / "runs.csv")
    assert found["explanation"].startswith("Run b: ")
    assert found["evidence"][0] == {"line": 201, "text": "step 2000: loss nan"}


def test_events_of_torchs_writer_are_read_also_while_the_last_one_is_being_written() -> None:
    for content in (EVENTS, EVENTS[:-9]):
        (points,) = read_histories(content, "f").values()
        assert [(point.step, point.loss) for point in points] == [(300, 2.5), (301, 2.25)]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"step,loss\n1,2\n2,much\n", "f:3: 'much' is not a loss"),
        (b"step,loss\n,2\n", "f:2: '' is not a step"),
        (b"step,accuracy\n1,2\n", "f: has no training loss"),
        (b'{"log_history": [{"loss": 1, "step": 1}, {"lo', "f: is not a loss history: Unterm"),
        (EVENTS + b"\xff" * 40, "f: is not a loss history: event 5 is damaged"),
    ],
    ids=["loss", "step", "column", "json", "events"],
)
def test_a_bad_history_gets_one_line(content: bytes, message: str) -> None:
    with pytest.raises(InputError) as raised:
        read_histories(content, "f")
    assert str(raised.value).startswith(message)


def table(path: Path, losses, norms=None) -> list[tuple[str, str, str]]:
    norms = norms or [""] * len(losses)
    rows = (f"{n},{loss:.4f},{norms[n - 1]}" for n, loss in enumerate(losses, 1))
    path.write_text("\n".join(["step,loss,grad_norm", *rows]))
    return [
        (finding["fault"], finding["response"], finding["explanation"])
        for finding in findings(path)[1]
    ]


def falling(count: int, noise: float = 0.015, smoothing: float = 0.0) -> list[float]:
    rng, losses = random.Random(1), []
    for step in range(1, count + 1):
        loss = (2 + 8 / (1 + step / 30) ** 0.5) * rng.gauss(1, noise)
        losses.append(smoothing * losses[-1] + (1 - smoothing) * loss if losses else loss)
    return losses


@pytest.mark.parametrize(("noise", "smoothing"), [(0, 0), (2e-4, 0), (0.015, 0.9), (0.015, 0.999)])
def test_a_healthy_loss_that_is_smooth_has_no_finding(tmp_path: Path, noise, smoothing) -> None:
    assert table(tmp_path / "h.csv", falling(6000, noise, smoothing)) == []


@pytest.mark.parametrize("before", [0, 300])
def test_a_loss_without_noise_pages(tmp_path: Path, before: int) -> None:
    losses = falling(before) + [4.4 + step % 3 / 5000 for step in range(400)]
    assert [row[:2] for row in table(tmp_path / "h.csv", losses)] == [("job.loss_stagnant", "page")]


def test_a_gradient_norm_that_falls_to_zero_pages(tmp_path: Path) -> None:
    ((fault, response, text),) = table(tmp_path / "h.csv", falling(130), [1.0] * 100 + [0.0] * 30)
    assert (fault, response) == ("job.loss_stagnant", "page") and "norm has been 0" in text


def test_a_gradient_norm_that_stays_infinite_has_not_healed(tmp_path: Path) -> None:
    norms = [1.0] * 100 + [math.inf] * 200
    ((fault, response, text),) = table(tmp_path / "h.csv", falling(300), norms)
    assert (fault, response) == ("job.loss_nan", "page") and "first at step 101" in text
