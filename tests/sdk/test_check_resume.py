"""`outrider check-resume` on scripts with and without faults.

Most tests fork the script from this process, which has torch loaded. Two run a real command.
"""

import copy
import functools
import itertools
import json
import math
import os
import random
import shutil
import subprocess
import sys
from fractions import Fraction
from pathlib import Path

import numpy as np
import pytest
import torch
from support.forked_checks import Forked, forked_check
from support.jobs import checkpoint_styles_train as styles
from support.jobs import own_checkpoints_train as own
from support.time_limits import NO_AGENT, patient
from torchdata.stateful_dataloader import StatefulDataLoader

import outrider
from outrider.base.system.linux import landlock_version
from outrider.cli.shell import main
from outrider.sdk.probe import live_state, startup, step_recorder
from outrider.sdk.state.part_digests import without_paths

pytestmark = [pytest.mark.real, pytest.mark.filterwarnings("ignore")]
WITHIN = "within an epoch"
IN_WRITE = "while it writes a checkpoint"


def train(*faults):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.Dropout(), torch.nn.Linear(4, 1))
    average = copy.deepcopy(model)
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    kind = torch.utils.data.DataLoader if "plain loader" in faults else StatefulDataLoader
    loader = kind(torch.rand(8, 2), 2, shuffle=True)
    extra = None if "average" in faults else average
    scale = -1 if "bad option" in faults else 1
    run = outrider.attach(
        model=model,
        optimizer=optimizer,
        data=loader,
        extra=extra,
        lr_scale=scale,
        skips_batches="plain loader" in faults,  # and then it skips none
    )
    if "no restore" not in faults:
        run.restore()
    Path("own file").touch()
    model[0](torch.ones(2)).sum().backward()  # a dry run
    for epoch in run.epochs(3):
        losses = []
        for index, batch in (enumerate if "index" in faults else run.enumerate)(loader):
            with run.step():
                optimizer.param_groups[0]["lr"] = 0.05 / (1 + 4 * epoch + index)
                seed = f"{Forked.starts} {epoch} {index}"
                noise = random.Random(seed).random() * 1e-4 if "noise" in faults else 0
                losses.append(model(batch).square().mean() * (1 + noise))
                optimizer.zero_grad()
                losses[-1].backward()
                optimizer.step()
                for kept, parameter in zip(average.parameters(), model.parameters(), strict=True):
                    kept.data.lerp_(parameter.data, 0.5)
        if "mean of epoch" in faults:
            torch.stack(losses)
        with torch.no_grad():
            model(torch.rand(1, 2))
    run.close()


@pytest.fixture
def command(capsys):
    """Return a function that runs the check, and returns its status and output."""

    def run(*arguments):
        with pytest.raises(SystemExit) as exit_:
            main(["check-resume", *arguments])
        return exit_.value.code, capsys.readouterr()

    return run


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(autouse=True)
def _hidden_tests(monkeypatch):
    """Keep the probe in each fork from reading the tests and their helpers in every step."""

    def install(plain=startup.install):
        for name in ("forked_checks", "forked_attempts", "time_limits"):
            sys.modules[f"support.{name}"].__file__ = None
        for name in list(globals()):
            if name.startswith(("test_", "pytestmark")):
                del globals()[name]
        plain()

    monkeypatch.setattr(startup, "install", install)


def check(*faults, place=None):
    report = forked_check(train, "train", *faults, place=place)
    return report, {kill["place"]: kill for kill in report["kills"]}


def check_own(*words, place=None):
    return forked_check(own.train, "--steps=12", "train", "{scratch}", *words, place=place)


def test_a_script_that_resumes_exactly_passes_and_leaves_no_file(tmp_path, monkeypatch):
    monkeypatch.setenv("OUTRIDER_SNAPSHOTS", str(tmp_path / "real"))
    report, kills = check()
    assert (report["passed"], report["deterministic"], report["steps"]) == (True, True, 12)
    assert [(kill["after_step"], kill["result"]) for kill in kills.values()] == [
        (step, "exact") for step in (4, 3, 3, 3, 6)
    ]
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "place", "step", "part", "cause"),
    [
        ("average", "within an epoch", 5, "unattached `average`", "average[0].weight"),
        ("plain loader", "within an epoch", 5, "loss", "batch"),
        ("index", "within an epoch", 5, "learning rate", "['lr']"),
        ("mean of epoch", "in an evaluation", 4, "exit status", "cannot continue"),
        ("no restore", "at an epoch's end", 0, "step number", "run.restore()"),
    ],
)
def test_a_fault_is_reported_with_its_step_part_and_cause(fault, place, step, part, cause):
    report, kills = check(fault, place=place)
    difference = kills[place]["difference"]
    assert (report["passed"], difference["step"]) == (False, step)
    named = [difference["cause"], *(value["name"] for value in difference["values"])]
    assert part in difference["parts"] and cause in " ".join(named), difference


@pytest.mark.slow
def test_with_noisy_kernels_the_restored_state_is_still_compared_exactly():
    report, kills = check("noise", place=WITHIN)
    assert (report["passed"], report["deterministic"]) == (True, False)
    assert 0 < report["loss_noise"] < 0.01
    assert {kill["result"] for kill in kills.values()} == {"within noise"}
    difference = check("noise", "average", place=WITHIN)[1]["within an epoch"]["difference"]
    assert difference["parts"] == ["unattached `average`"]


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["no-such-program"], "cannot be started"),
        (["true"], "without a step of an optimizer"),
        (["--resume", "'", "true"], "--resume: no closing quotation"),
        (["--output", "..", "true"], "contains the working directory"),
        (["--timeout", "nan", "true"], "nan is not a number"),
        (["true", "{checkpoint}"], "a new job has none"),
        (["--checkpoint", "", "true"], "names no file"),
        (["false"], "exited with status 1"),
        (["--timeout", "0.1", "sleep", "600"], "finished no step for 0.1 s"),
    ],
)
def test_a_command_that_cannot_be_tested_gets_one_line(command, arguments, reason):
    status, output = command(*arguments)
    assert (status, output.out) == (2, "")
    assert reason in output.err.splitlines()[-1]


def test_a_job_whose_state_is_not_saved_is_stopped_with_the_reason():
    assert "lr_scale is -1" in forked_check(train, "train", "bad option")["reason"]


def test_own_checkpoints_pass_beside_those_of_the_user(tmp_path):
    (tmp_path / "runs/a").mkdir(parents=True)
    (tmp_path / "runs/a/last.pt").write_text("real")
    options = ("--steps=12", "--output=runs/a", "--resume=train runs/a accumulate dry-run")
    options += ("--accept=loss_sum", "--accept=loader.generator")
    report = forked_check(own.train, *options, "train", "runs/a", "accumulate", "no-load")
    assert report["outcome"] == "exact", report["reason"]
    assert set(report["accepted"]) == {"loss_sum", "loader.generator"}
    assert [kill["resumed_at_step"] for kill in report["kills"]] == [8, 6, 2, 10]
    assert [path.read_text() for path in (tmp_path / "runs/a").iterdir()] == ["real"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "place", "detail"),
    [
        ("no-ema-updates", WITHIN, "ema.updates is 1 in place of 9"),
        ("stale-position", WITHIN, "the model's batch[0]"),
        ("noise no-scaler", WITHIN, "scaler._growth_tracker is 0 in place of 8"),
        ("in-place", IN_WRITE, "after a kill in the write of {scratch}/last.pt"),
    ],
)
def test_a_fault_in_own_checkpoints_is_named(words, place, detail):
    assert check_own(*words.split(), place=place)["difference"]["detail"].startswith(detail)


@pytest.mark.slow
@pytest.mark.parametrize("container", [dict, set, lambda steps: {"losses": tuple(steps)}])
def test_an_optimizers_lost_history_is_found_before_it_has_an_effect(container):
    def train_with_history(folder):
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        path, first, steps = Path(folder, "last.pt"), 0, {}
        if path.exists():
            weights, first = torch.load(path)
            model.load_state_dict(weights)
        for step in range(first, 8):
            model(torch.ones(1)).backward()
            optimizer.history = container(steps := steps | {step: 1.0})
            optimizer.step()
            optimizer.zero_grad()
            torch.save((model.state_dict(), step + 1), path)

    report = forked_check(train_with_history, "train", "{scratch}", place=WITHIN)
    assert report["outcome"] == "differs"
    assert report["difference"]["detail"].startswith("len(optimizer.history")


@pytest.mark.parametrize("is_shortened", [False, True])
def test_a_schedule_that_a_resume_shortens_is_found_before_it_has_an_effect(is_shortened):
    def train_with_schedules(folder):
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        path, first = Path(folder, "last.pt"), 0
        if path.exists():
            weights, first = torch.load(path)
            model.load_state_dict(weights)
        end = 100 - first * is_shortened
        optimizer.param_groups[0]["initial_lr"] = optimizer.defaults["lr"]
        factor = functools.partial(lambda step, end: step < end, end=end)
        partial = torch.optim.lr_scheduler.LambdaLR(optimizer, factor, first - 1)
        closure = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step < end, first - 1)
        table = torch.optim.lr_scheduler.MultiStepLR(optimizer, [end], last_epoch=first - 1)
        for step in range(first, 8):
            model(torch.ones(1)).backward()
            optimizer.step()
            optimizer.zero_grad()
            partial.step()
            closure.step()
            table.step()
            torch.save((model.state_dict(), step + 1), path)

    report = forked_check(train_with_schedules, "train", "{scratch}", place=WITHIN)
    named = {name.partition(".")[0] for name in report["not_compared"]}
    assert named == ({"partial", "closure", "table"} if is_shortened else set())
    assert report["passed"] != is_shortened


@pytest.mark.slow(quick=["dropout"])
@pytest.mark.parametrize("lost", ["", "training", "dropout"])
def test_an_accepted_order_of_data_hides_no_lost_setting_of_a_layer(lost):
    def train_with_dropout(folder):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.MultiheadAttention(1, 1))
        optimizer = torch.optim.SGD(model.parameters())
        path, first = Path(folder, "last.pt"), 0
        if path.exists():
            weights, first = torch.load(path)
            model.load_state_dict(weights)
            model[0].training = lost != "training"
            model[0].dropout = 0.0 if lost == "dropout" else first / 64
        for step in range(first, 8):
            torch.manual_seed(step)
            model[0](*[torch.full((1, 1), 1.0 + step - first)] * 3)[0].backward()
            optimizer.step()
            optimizer.zero_grad()
            model[0].dropout += 1 / 64
            torch.save((model.state_dict(), step + 1), path)

    arguments = ("--accept=batches", "--accept=torch.get_rng_state()", "train", "{scratch}")
    report = forked_check(train_with_dropout, *arguments, place=WITHIN)
    assert list(report["not_compared"]) == ([f"model[0].{lost}"] if lost else [])
    assert report["passed"] == (not lost)


@pytest.mark.slow
def test_a_model_that_a_resume_leaves_in_evaluation_mode_is_named_before_its_effects():
    def train_after_evaluation(folder):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(8, 1))
        optimizer = torch.optim.SGD(model.parameters())
        path, first = Path(folder, "last.pt"), 0
        if path.exists():
            weights, first = torch.load(path)
            model.eval().load_state_dict(weights)
        for step in range(first, 8):
            torch.manual_seed(step)
            model(torch.ones(8)).backward()
            optimizer.step()
            optimizer.zero_grad()
            torch.save((model.state_dict(), step + 1), path)

    report = forked_check(train_after_evaluation, "train", "{scratch}", place=WITHIN)
    assert report["difference"]["detail"] == "model.training is False in place of True"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "part"), [("", None), ("optimizer", "optimizer"), ("oldest", "older checkpoint")]
)
def test_a_script_that_asks_the_sdk_for_no_snapshot_is_held_to_its_own_checkpoints(fault, part):
    def train_beside_sdk(folder):
        torch.manual_seed(0)
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.Adam(model.parameters())
        loader = torch.utils.data.DataLoader(torch.rand(6, 2), 2, shuffle=True)
        run = outrider.attach(model=model, optimizer=optimizer)
        first = 0
        if paths := sorted(Path(folder).glob("*.pt"), reverse=fault == "oldest"):
            weights, moments, random_state, first = torch.load(paths[-1])
            model.load_state_dict(weights)
            if fault != "optimizer":
                optimizer.load_state_dict(moments)
            torch.set_rng_state(random_state)
            run.continue_from(first * len(loader))
        for epoch in range(first, 4):
            for batch in loader:
                with run.step():
                    model(batch).square().mean().backward()
                    optimizer.step()
                    optimizer.zero_grad()
            state = (model.state_dict(), optimizer.state_dict(), torch.get_rng_state(), epoch + 1)
            torch.save(state, f"{folder}/new")
            os.replace(f"{folder}/new", f"{folder}/{epoch}.pt")
        run.close()

    report = forked_check(train_beside_sdk, "train", "{scratch}")
    assert report["outcome"] == ("differs" if fault else "exact"), report
    assert not fault or report["difference"]["parts"][0] == part
    assert report["checkpoint"] == ["{scratch}/3.pt"]


def test_a_script_with_the_sdk_is_asked_for_the_path_of_its_checkpoint():
    report = forked_check(train, "--steps=3", NEWEST, "train")
    assert "give the checkpoint's path" in report["reason"]


def test_pythons_own_variables_of_a_module_are_not_the_scripts_state(monkeypatch):
    frames = [sys._getframe()]
    monkeypatch.setattr(live_state, "script_frames", lambda: frames)
    names = live_state.read_state([], [], {})
    assert "WITHIN" in names and not [name for name in names if ":__" in name]


def test_a_probe_that_fails_to_load_in_a_resume_is_no_fault_of_the_script(monkeypatch):
    def load(trace, plain=step_recorder.step_recorder):
        if trace.plan.name == "trial":
            raise ImportError("its files have changed")
        return plain(trace)

    monkeypatch.setattr(step_recorder, "step_recorder", load)
    report = forked_check(train_with_variables, "--steps=5", "train", "{scratch}", "prints")
    assert report["outcome"] == "cannot tell" and "its files have changed" in report["reason"]


def train_with_variables(folder, use):
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    path, first = Path(folder, "last.pt"), 0
    if path.exists():
        weights, first, _ = torch.load(path)
        model.load_state_dict(weights)
    seen, stage, history = 0, "warm-up", []
    sums = {"printed": 0.0, "tensor": torch.zeros(())}
    for step in range(first, 12):
        if (step, use) == (7, "freezes"):
            model.bias.requires_grad_(False)
        loss = model(torch.ones(1)).sum()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        seen += 8
        stage = "main" if step == 2 else stage
        history.append(loss.item())
        sums = {key: total + loss.item() for key, total in sums.items()}
        print(f"{stage} {sums['printed'] / seen:.2f}", json.dumps(history, indent=1))
        if int(seen) > 1000:
            optimizer.param_groups[0]["lr"] /= 2
        torch.save((model.state_dict(), step + 1, seen), f"{path}.new")
        os.replace(f"{path}.new", path)


@pytest.mark.slow
def test_a_lost_value_leaves_the_result_open_until_it_is_accepted():
    options = ("--accept=stage", "--accept=sums", "--accept=history")
    words = ("train", "{scratch}", "prints")
    report = forked_check(train_with_variables, *words, place=WITHIN)
    lost = {"seen", "stage", "sums['tensor']", "len(history)"}
    assert lost <= set(report["not_compared"]) & set(report["without_effect"])
    report = forked_check(train_with_variables, *options, *words, place=WITHIN)
    assert (report["outcome"], list(report["not_compared"])) == ("cannot tell", ["seen"])
    assert report["reason"].startswith("seen is 0 in place of 40: ")


def train_with_sum(folder, use):
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    average = copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters())
    path, first, total = Path(folder, "last.pt"), 0, 0.0
    if path.exists():
        weights, first = torch.load(path)
        model.load_state_dict(weights)
    for step, index in zip(range(first, 8), range(8) if use == "index" else [0] * 8, strict=False):
        if index == 1000:
            optimizer.param_groups[0]["lr"] /= 2
        loss = model(torch.ones(1)).sum()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        total += loss.item()
        print(f"{total / (step + 1):.2f}", round(total, 2))
        USES[use](total)
        if step % 3 == 2:
            average.eval()
        torch.save((model.state_dict(), step + 1), path)


USES = {
    "text": str,
    "index": str,
    "comparison": lambda value: value % 1000 == 999,
    "numpy": lambda value: np.float64(1e99) < value,
    "torch": lambda value: torch.ones(()) * value > 1e30,
    "native": lambda value: math.sqrt(value * value) > 500 and torch.rand(1),
}


@pytest.mark.slow
@pytest.mark.parametrize("use", USES)
def test_a_lost_number_passes_only_if_it_goes_into_nothing_but_text(use):
    report = forked_check(train_with_sum, "--steps=8", "train", "{scratch}", use, place=WITHIN)
    unsettled = {"text": [], "index": ["index"]}.get(use, ["total"])
    assert (report["passed"], list(report["not_compared"])) == (not unsettled, unsettled)
    assert "total" in report["without_effect"]
    if unsettled:
        again = f"--steps=8 --json --accept={unsettled[0]} -- train '{{scratch}}' {use}"
        assert report["next_command"] == f"outrider check-resume {again}"


@pytest.mark.slow
def test_a_lost_number_that_later_code_reads_leaves_the_result_open():
    def train_until_plateau(folder):
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        path, first, total = Path(folder, "last.pt"), 0, 0.0
        if path.exists():
            weights, first = torch.load(path)
            model.load_state_dict(weights)
        for step in range(first, 8):
            model(torch.ones(1)).backward()
            optimizer.step()
            optimizer.zero_grad()
            total += 1
            if step == 1000:
                optimizer.param_groups[0]["lr"] /= total
            torch.save((model.state_dict(), step + 1), path)

    report = forked_check(train_until_plateau, "train", "{scratch}", place=WITHIN)
    assert (report["outcome"], list(report["not_compared"])) == ("cannot tell", ["total"])


@pytest.mark.slow
@pytest.mark.parametrize("draws", [False, True])
def test_a_lost_generator_passes_only_if_just_loaders_draw_from_it(draws):
    def train_in_epochs(folder):
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        path, first = Path(folder, "last.pt"), 0
        if path.exists():
            weights, first = torch.load(path)
            model.load_state_dict(weights)
        for epoch in range(first, 4):
            if draws and torch.rand(()) > 2:
                return
            for batch in torch.utils.data.DataLoader(torch.ones(3, 1)):
                model(batch).backward()
                optimizer.step()
                optimizer.zero_grad()
            torch.save((model.state_dict(), epoch + 1), path)

    report = forked_check(train_in_epochs, "train", "{scratch}", place="at an epoch's end")
    assert list(report["not_compared"]) == ["torch.get_rng_state()"] * draws
    assert report["passed"] != draws


@pytest.mark.slow
@pytest.mark.parametrize(("suffix", "outcome"), [("", "differs"), ("/other", "cannot tell")])
def test_a_script_that_fails_on_its_checkpoint_differs_unless_its_path_was_wrong(suffix, outcome):
    def train_with_options(folder, checkpoint=None):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        if checkpoint:
            torch.load(checkpoint)
        for _ in range(5):
            model(torch.ones(1)).backward()
            optimizer.step()
            torch.save((model.state_dict(), Fraction(1)), Path(folder, "last.pt"))

    arguments = ("--steps=5", NEWEST + suffix, "train", "{scratch}")
    assert forked_check(train_with_options, *arguments, place=WITHIN)["outcome"] == outcome


@pytest.mark.slow
def test_a_change_late_in_the_run_has_to_survive_a_resume_too():
    report = forked_check(train_with_variables, "train", "{scratch}", "freezes")
    assert report["difference"]["detail"].startswith("model.bias")


@pytest.mark.slow
@pytest.mark.parametrize("loads", [False, True])
def test_other_values_than_plain_numbers_are_compared(loads):
    def train_with_values(folder):
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        path, first = Path(folder, "last.pt"), 0
        if path.exists():
            weights, first = torch.load(path)
            model.load_state_dict(weights)
        seen, count, share, flags = set(), itertools.count(), Fraction(), bytearray()
        labels, scores = ["old"] * 100, {}
        shards, rates = iter(range(99)), (1 / number for number in range(1, 99))
        stopper = type("Stopper", (), {"__module__": "click"})()
        for step in range(0 if loads else first, 10):
            if step >= first:
                model(torch.ones(1)).backward()
                optimizer.step()
                optimizer.zero_grad()
                torch.save((model.state_dict(), step + 1), path)
                assert torch.are_deterministic_algorithms_enabled() == loads
            seen.add(step)
            flags.append(next(count))
            share += Fraction(1, 3)
            labels[step] = scores[step] = "new"
            stopper.waited = next(shards) + next(rates)

    options = ["--deterministic"] * loads
    report = forked_check(train_with_values, *options, "train", "{scratch}", place=WITHIN)
    lost = {name.partition("[")[0] for name in report["not_compared"]}
    names = "seen count share flags labels scores shards rates.number stopper.waited"
    assert lost == (set() if loads else set(names.split()))
    assert report["passed"] == loads


NEWEST = "--resume={command} {checkpoint}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "option", "outcome", "named"),
    [
        ("best note log", "--deterministic", "exact", ""),
        ("folders", NEWEST, "exact", ""),
        ("by-text", "--checkpoint=step_*", "differs", "although it had saved 12 steps"),
        ("native no-optimizer", "", "differs", "optimizer"),
        ("late-average", "", "differs", "average.weight is absent"),
        ("on-module", "", "differs", "model.ema"),
        ("on-parameter", "", "differs", "weight.ema"),
        ("flat", "", "differs", "flat is"),
        ("shuffled", "--accept=batches", "exact", ""),
        ("shuffled no-buffers", "--accept=batches", "differs", "running_mean"),
        ("shuffled penalty", "--accept=batches", "cannot tell", "penalty"),
        ("noise penalty", "", "differs", "penalty"),
        ("sigterm", "", "exact", ""),
        ("sigterm-early", "", "differs", "batch"),
    ],
)
def test_ways_to_save_and_to_lose_state(words, option, outcome, named):
    arguments = filter(None, ["--steps=14", option, "train", "{scratch}", *words.split()])
    report = forked_check(
        styles.train, *arguments, place="by SIGTERM" if "sigterm" in words else WITHIN
    )
    assert report["outcome"] == outcome, report
    assert named in (report["difference"] or {"detail": report["reason"]})["detail"]


def test_an_endless_script_without_a_checkpoint_or_an_optimizer_is_stopped():
    def by_hand():
        model = torch.nn.Linear(1, 1)
        while True:
            model(torch.ones(1)).backward()
            model.weight.data -= model.weight.grad

    assert "no checkpoint between its 12 steps" in check_own("no-save")["reason"]
    assert "without a torch.optim.Optimizer" in forked_check(by_hand, "train")["reason"]


def test_the_update_with_which_torch_creates_an_optimizers_state_is_no_step():
    from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

    def load():
        model = torch.nn.Linear(1, 1)
        get_optimizer_state_dict(model, torch.optim.Adam(model.parameters()))

    assert "ended without a step" in forked_check(load, "train")["reason"]


@pytest.fixture
def real_checkpoint(tmp_path):
    (tmp_path / "real").mkdir()
    (tmp_path / "real/last.pt").write_text("real")
    yield
    assert [path.read_text() for path in (tmp_path / "real").iterdir()] == ["real"]


def attach():
    model = torch.nn.Linear(1, 1)
    outrider.attach(model=model, optimizer=torch.optim.SGD(model.parameters()))


@pytest.mark.parametrize(
    "script",
    [
        lambda: torch.save({}, "real/last.pt"),
        lambda: Path("real/latest").write_text(""),
        lambda: os.mkdir("real/step-5"),
        lambda: os.replace("real/last.pt", "old"),
        lambda: shutil.rmtree(os.path.realpath("real")),
        lambda: (attach(), torch.save({}, "real/last.pt")),
        lambda: (attach(), os.rename(os.path.realpath("real"), "old")),
    ],
)
def test_a_script_is_stopped_before_it_changes_the_users_files(script, real_checkpoint, tmp_path):
    assert f"before it changed {tmp_path}/real" in forked_check(script, "train")["reason"]


def test_a_checkpoints_folder_loses_no_file_to_a_script_with_the_sdk(tmp_path):
    files = [tmp_path / "runs/step-5" / name for name in (*"abcd", "model.pt", *"wxyz")]
    files[0].parent.mkdir(parents=True)
    for file in files:
        file.touch()
    report = forked_check(lambda: (attach(), shutil.rmtree("runs/step-5")), "train")
    assert "before it changed" in report["reason"] and all(map(Path.exists, files))


@pytest.mark.parametrize(
    "words",
    [
        ("sh", "job.sh"),
        ("sh", "-c", "echo python $SCRIPT > logs/out"),
        (sys.executable, "-m", "job"),
    ],
)
def test_only_an_option_lets_a_script_with_the_sdk_write_logs(command, words):
    if landlock_version() < 2:
        pytest.skip("the kernel has no Landlock")
    Path("logs").mkdir()
    Path("job.sh").write_text("echo python job.py > logs/out")
    Path("job.py").write_text("open('logs/out', 'w')\nlater = lambda: outrider.attach()")
    assert command(*words)[0] == 2 and not Path("logs/out").exists()
    command("--allow-write=logs", *words)
    assert Path("logs/out").exists()


@pytest.mark.parametrize("folder", ["{scratch}", "."])
def test_the_kernel_keeps_other_programs_from_the_users_files(
    command, folder, real_checkpoint, tmp_path
):
    if landlock_version() < 2:
        pytest.skip("the kernel has no Landlock")
    (tmp_path / "cache").mkdir()
    script = f"touch {folder}/a && touch cache/a && rm real/last.pt"
    status, output = command("--allow-write=cache", "env", "LC_ALL=C", "sh", "-c", script)
    assert status == 2 and "it may write only to" in output.err
    assert (tmp_path / "cache/a").exists()


def test_a_script_that_ignores_the_probe_is_stopped(command):
    status, output = command(sys.executable, "-E", "-c", "import signal, torch; signal.pause()")
    assert status == 2 and "steps cannot be seen" in output.err


def test_a_frameworks_new_log_folder_is_no_difference():
    def state(version, score):
        return without_paths({"dirpath": f"logs/version_{version}", "best": score})

    assert state(0, 1.0) == state(1, 1.0) != state(1, 2.0)


SCRIPT = """
import gc
gc.disable()  # it only slows the imports
import torch, outrider
torch.manual_seed(int(open("../seed").read()))
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = outrider.attach(model=model, optimizer=optimizer)
run.restore()
penalty = 0
while True:
    with run.step():
        penalty += 1
        (model(torch.rand(2)) * penalty).backward()
        optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize("starter", ["python", "launcher"])
def test_a_wrapper_that_starts_the_real_job_is_kept_from_its_folder(tmp_path, starter):
    (tmp_path / "seed").write_text("1")
    (tmp_path / "project").mkdir()
    (tmp_path / "project/train.py").write_text(SCRIPT)
    shell = [sys.executable, "-m", "outrider.cli.shell"]
    wrapper = ["env", "OUTRIDER_JOB=llm", f"OUTRIDER_SNAPSHOTS={tmp_path}/real"]
    wrapper += [*shell, "run"] if starter == "launcher" else [sys.executable]
    done = subprocess.run(
        [*shell, "check-resume", "--steps", "6", "--", *wrapper, "train.py"],
        cwd=tmp_path / "project",
        env=os.environ | patient(NO_AGENT),
        capture_output=True,
        text=True,
        timeout=500,
    )
    assert done.returncode == 1, done.stderr
    assert done.stdout.splitlines()[:3] == [
        "DIFFERS: penalty, at step 5",
        "    undisturbed: 6",
        "    resumed:     1",
    ]
    assert not (tmp_path / "real").exists()
