"""Which uses of the index from `enumerate(loader)` can change a training."""

import pytest

from outrider.sdk.state.loop_counters import uses_batch_index

LOOP = "for i, batch in enumerate(loader):\n    "
LOGGED = [
    LOOP + "train(batch)",
    "for i, (x, y) in enumerate(loader): train(x)",
    "for i, batch in tqdm(\n    enumerate(loader)\n):\n    print(i, train(batch))",
    "for i, batch in enumerate(loader, start=first):\n    train(i)",
    "for i, batch in run.enumerate(loader):\n    train(i)",
    LOOP + "if i % 100 == 0 and rank == 0:\n        logger.info('%d %f', i, loss.item())",
    LOOP + "total += loss\n    if i % 9 == 8:\n        print(total / 9)\n        total = 0.0",
    LOOP + "step = epoch * len(loader) + i\n    writer.add_scalar('loss', loss, step)",
    LOOP + "pass\nprint(total / (i + 1))",
    LOOP + "pass\nfor i, x in pairs:\n    train(i)",
    LOOP + "train([i for i in batch])\ndef other(i):\n    train(i)",
]
USED = [
    LOOP + "train(batch, i)",
    LOOP + "print(train(batch, i))",
    LOOP + "print(i % 2 and train(batch))",
    LOOP + "if (i + 1) % 4 == 0:\n        optimizer.step()",
    LOOP + "if i % 9 == 0:\n        print(evaluate(model))",
    LOOP + "if i == 9:\n        print(i)\n        break",
    LOOP + "if i % 9:\n        print(i)\n    else:\n        train(batch)",
    LOOP + "rate = 0.1 * i\n    group['lr'] = rate",
    LOOP + "if i > 3:\n        scale = 2\n    train(scale)",
    LOOP + "weight -= i",
    LOOP + "train(**locals())",
    LOOP + "pass\nscheduler.step(total / i)",
    LOOP + "other()\ndef other():\n    train(i)",
    LOOP + "train(lambda i=i: i)",
    "for i, batch in enumerate(loader, 1):\n    train(i)",
    "for pair in enumerate(loader):\n    pass",
    "batches = enumerate(loader)",
]


def is_used(source, file):
    verdicts = []

    class Loader:
        def __iter__(self):
            verdicts.append(uses_batch_index())
            raise InterruptedError

    class Run:
        enumerate = iter

    variables = {"loader": Loader(), "tqdm": iter, "first": 3, "run": Run}
    with pytest.raises(InterruptedError):
        exec(compile(source, str(file), "exec"), variables)
    return verdicts == [True]


@pytest.mark.parametrize("source", LOGGED + USED)
def test_an_index_that_is_only_logged_is_not_used(tmp_path, source):
    (file := tmp_path / "train.py").write_text(source)
    assert is_used(source, file) == (source in USED)


def test_a_loop_without_source_may_use_its_index(tmp_path):
    assert is_used(LOGGED[0], tmp_path / "missing.py")
