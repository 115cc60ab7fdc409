"""The campaign: drawing of faults, summary, comparison and picture; and a short one for real."""

import contextlib
import functools
import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest
from support.in_process import outrider
from support.time_limits import NO_AGENT, patient_drill

from drills.drill.campaign.command import choose_kinds, draw
from drills.drill.campaign.results import (
    FaultOutcome,
    compare,
    draw_picture,
    percentile,
    read_outcomes,
    read_training,
    smooth,
    summarize,
)
from drills.drill.command import _choose_faults
from drills.faults import KINDS, SHORT_NAMES
from drills.faults.kind import DECLARED
from drills.harness.network import Loopback
from drills.harness.processes import OUTRIDER
from drills.harness.training.campaign_site import NODES
from drills.harness.training.monitoring import find_program
from drills.job.control import ScriptControl, ScriptFault, end_after, holding, order
from drills.job.options import JobOptions
from outrider.base.errors import InputError
from outrider.catalogue import FAULTS


def test_draws_every_kind_before_one_comes_again() -> None:
    names = list(KINDS)
    drawn = draw(100, 7, names)
    assert len(drawn) == 100 and len(names) >= 25
    assert set(drawn[: len(names)]) == set(names)
    assert drawn == draw(100, 7, names) != draw(100, 8, names)


def test_kinds_that_need_replays_are_played_only_by_name() -> None:
    chosen = functools.partial(choose_kinds, network=Loopback(), disk=False, job=JobOptions())
    assert not any(KINDS[name].needs_own_site for name in chosen(()))
    assert chosen(("corrupted-step,bad-batch",)) == ["corrupted-step", "bad-batch"]
    with pytest.raises(InputError, match="nan-loss a site without"):
        chosen(("bad-batch,nan-loss",))
    with pytest.raises(InputError, match="own scheduler"):
        chosen(("bad-batch",), slurm=True)


def test_the_drills_faults_are_kinds_under_either_name() -> None:
    kinds = list(SHORT_NAMES.values())
    assert choose_kinds(tuple(SHORT_NAMES), Loopback(), False, JobOptions()) == kinds
    assert _choose_faults(tuple(kinds)) == _choose_faults(()) == list(SHORT_NAMES)


def test_no_declared_kind_is_left_out() -> None:
    assert sorted(KINDS) == sorted(kind.name for kind in DECLARED)


def test_kinds_expect_known_faults() -> None:
    for kind in KINDS.values():
        assert {*kind.faults, *kind.also} <= set(FAULTS), kind.name
        assert kind.faults or not kind.restarts[1], f"{kind.name}: a restart without a fault"


def outcome(number: int, **fields: object) -> FaultOutcome:
    return FaultOutcome(**{"number": number, "kind": "rank-killed", "step": 10 * number, **fields})


def test_summarizes_times_by_kind() -> None:
    outcomes = [outcome(n, first_step_s=n / 10, restarts=1) for n in range(1, 101)]
    outcomes.append(outcome(101, kind="xid-79", failures=("it was not confirmed",)))
    killed, xid = summarize(outcomes)
    assert (killed.count, killed.passed, killed.restarts) == (100, 100, 100)
    assert (killed.first_step_p50_s, killed.first_step_p99_s) == (5.0, 9.9)
    assert (xid.count, xid.passed, xid.first_step_p50_s) == (1, 0, None)
    assert percentile([3.0], 99) == 3.0 and percentile([], 50) is None


def test_leaves_out_the_incomplete_line_of_an_interrupted_campaign(tmp_path: Path) -> None:
    path = tmp_path / "results.jsonl"
    assert read_outcomes(path) == []
    path.write_text('{"number":0,"kind":"xid-79","step":4}\n{"number":1,"ki')
    assert [outcome.number for outcome in read_outcomes(path)] == [0]


def write_records(folder: Path, attempts: dict[int, list[int]], **odd: str) -> None:
    """Write records of two ranks: attempt -> its steps. `odd`: step -> another loss."""
    folder.mkdir()
    for rank in range(2):
        for attempt, steps in attempts.items():
            lines = [
                {"step": n, "loss": odd.get(f"s{n}", float(n).hex()), "samples": [n], "end": 0.0}
                for n in steps
            ]
            lines += [{"event": "end", "digest": "d"}] if attempt == max(attempts) else []
            text = "".join(json.dumps(line) + "\n" for line in lines)
            (folder / f"rank-{rank}.attempt-{attempt}.jsonl").write_text(text + '{"step": 9')


def test_compares_what_counts_of_each_attempt_with_the_calm_run(tmp_path: Path) -> None:
    write_records(tmp_path / "calm", {1: [0, 1, 2, 3]})
    write_records(tmp_path / "same", {2: [0, 1, 2], 10: [2, 3]})
    write_records(tmp_path / "short", {1: [0, 1], 2: [3]})
    write_records(tmp_path / "odd", {1: [0, 1, 2, 3]}, s2="0x1.8p+1")
    calm = read_training(tmp_path / "calm")
    same = read_training(tmp_path / "same")
    assert compare(same, calm) == (4, [])
    assert same.mean_losses() == {0: 0.0, 1: 1.0, 2: 2.0, 3: 3.0}
    assert compare(read_training(tmp_path / "short"), calm) == (4, ["step 2 was not trained"])
    steps, wrong = compare(read_training(tmp_path / "odd"), calm)
    assert steps == 4 and [text.partition(",")[0] for text in wrong] == ["step 2"] * 2
    del same.ranks[1][1]  # the rank was killed after the others had finished the step
    assert compare(same, calm) == (4, [])


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["svg", "png"])
def test_draws_the_same_picture_of_the_same_campaign(tmp_path: Path, ending: str) -> None:
    outcomes = [outcome(n, kind=name) for n, name in enumerate(KINDS)]
    losses = {step: 4 / (1 + step) for step in range(10 * len(KINDS))}
    paths = [tmp_path / f"{name}.{ending}" for name in "ab"]
    for path in paths:
        draw_picture(path, outcomes, losses, losses, is_equal=True)
    assert paths[0].read_bytes() == paths[1].read_bytes() != b""
    if ending == "svg":
        assert "nodes" in paths[0].read_text()


def test_smooths_losses_without_shifting_them() -> None:
    steps, means = smooth({step: float(step) for step in range(600)})
    assert steps[300] == 300 and means[300] == pytest.approx(300.0)


def test_a_rank_takes_an_order_once_and_only_in_its_attempt(tmp_path: Path) -> None:
    control = ScriptControl(str(tmp_path), 1, 4, 1000)
    assert control.before_data() is None
    order(tmp_path, 1, ScriptFault(kind="nan", attempt=4))
    found = control.before_data()
    assert found is not None and found.kind == "nan"
    assert control.before_data() is None
    order(tmp_path, 1, ScriptFault(kind="error", attempt=3))
    assert control.before_data() is None
    assert not control.has_ended(20)
    end_after(tmp_path, 20)
    assert not control.has_ended(20) and control.has_ended(21)


def test_a_rank_waits_before_a_held_step_until_its_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    control = ScriptControl(str(tmp_path), 1, 4, 1000)
    pauses = []
    with contextlib.ExitStack() as held:
        held.enter_context(holding(tmp_path, 50))
        monkeypatch.setattr(time, "sleep", lambda _: pauses.append(held.close()))
        control.wait_for_release(49)
        assert not pauses
        control.wait_for_release(50)
        assert len(pauses) == 1


def processes_with(text: str) -> list[str]:
    """Return the commands of the processes that have `text` in their environment."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if text.encode() in (entry / "environ").read_bytes():
                found.append((entry / "cmdline").read_text())
    return found


def assert_all_end(text: str) -> None:
    deadline = time.monotonic() + 60
    while left := processes_with(text):
        assert time.monotonic() < deadline, left
        time.sleep(0.1)


#: Tells `held_limits` for how long the mount really hangs.
FSFREEZE = """#!/bin/sh
if [ "$1" = -f ]; then touch "$FAULTS_FOLDER/mount"; else rm "$FAULTS_FOLDER/mount"; fi
exec {} "$@"
"""


@pytest.mark.real
@pytest.mark.site
@pytest.mark.slow
@pytest.mark.timeout(1800)  # it needs five minutes of processor time
def test_a_job_survives_a_short_campaign_that_fails_to_start_and_is_interrupted(
    tmp_path: Path,
) -> None:
    pytest.importorskip("torch")
    faults = ["rank-killed", "xid-79", "leader-killed", "script-error", "power-lost"]
    if os.access("/dev/loop-control", os.W_OK) and find_program("alertmanager"):
        faults.append("disk-hung")
    count = len(faults)
    out = tmp_path / "out"
    command = [*OUTRIDER, "drill", "--campaign", str(count), "--hang-limit=120"]
    command += ["--fault", ",".join(faults), "--picture", str(tmp_path / "campaign.png")]
    command += ["--out", str(out), "--json"]
    programs = tmp_path / "programs"  # in the PATH of every process of the campaign
    programs.mkdir()
    (programs / "fsfreeze").write_text(FSFREEZE.format(shutil.which("fsfreeze")))
    (programs / "fsfreeze").chmod(0o755)
    limits = patient_drill(tmp_path / "faults", dict.fromkeys(NO_AGENT))  # the calm run has none
    env = os.environ | limits | {"PATH": f"{programs}:{os.environ['PATH']}"}

    broken = programs / "prometheus-alertmanager"
    broken.symlink_to("/bin/false")
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=120)
    assert done.returncode == 2
    assert done.stderr.splitlines()[-1].startswith("outrider: alertmanager does not start")
    assert_all_end(str(programs))
    broken.unlink()

    with subprocess.Popen(
        command, env=env, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as first:
        assert any(f"] 1/{count} " in line for line in first.stderr)
        running = processes_with(str(programs))
        os.killpg(first.pid, signal.SIGINT)
        assert first.stderr.read().endswith("--resume continues this campaign\n")
    assert first.returncode == 130 and len(running) > 2 * len(NODES)
    assert_all_end(str(programs))

    done = subprocess.run(
        [*command, "--resume"], env=env, capture_output=True, text=True, start_new_session=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{count - 1} faults are to come" in done.stderr
    result = json.loads(done.stdout)
    assert (result["faults"], result["passed"], result["differences"]) == (count, count, [])
    assert result["restarts"] == 4 and result["steps"] > 50
    assert (tmp_path / "campaign.png").stat().st_size > 10_000


@pytest.mark.parametrize(
    ("arguments", "word"),
    [
        (["--campaign", "3", "--fault", "flood"], "there is no fault 'flood'"),
        (["--campaign", "0"], "--campaign"),
        (["--resume"], "--campaign"),
        (["--campaign", "3", "--images", "built"], "--scheduler kubernetes"),
        (["--campaign", "3", "--resume"], "no campaign to continue"),
    ],
)
def test_rejects_bad_options_in_one_line(tmp_path: Path, arguments: list[str], word: str) -> None:
    done = outrider("drill", *arguments, "--network", "loopback", "--out", tmp_path / "out")
    assert done.returncode == 2
    assert word in done.stderr and len(done.stderr.strip().splitlines()) <= 2
