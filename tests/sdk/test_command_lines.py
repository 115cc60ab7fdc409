"""A command line identifies a run, and none of its values is stored or printed."""

import json
import shlex

import pytest

from outrider.sdk.state import run_identity
from outrider.snapshots.errors import LaterReleaseError

#: What release 0.5.0 has stored of the line in the test of that format.
FORMAT_5 = ["efd53b6ae4c5.320d", "c95ab20690ee.2a3b", "8fd4153cb9f6.1195", "05d90fccc8f7.4951"]


def facts(line):
    return run_identity.describe(1, ["/spool/7/train.py", *shlex.split(line)], {})


def changes(saved, line):
    return run_identity.differences(saved, facts(line), ["train.py", *shlex.split(line)])


def in_format_1(line):
    return {"number": 1, "command": ["train.py", *shlex.split(line)], "optimizer": {}, "groups": {}}


@pytest.mark.parametrize(
    "form",
    [
        "--wandb_key {}",
        "--aws_secret_access_key={}",
        "--hf-token {} --verbose",
        "db.password={}",
        "--admin_password {}",
        "--adminPassword={}",
        "--db_pass {}",
        "--smtp-pwd {}",
        "mlflow.auth.credentials={}",
        "--uri https://me:{}@tracker.example/runs",
        "--uri https://tracker.example/runs?sig={}&expires=7",
        "--init_method tcp://{}:29500",
    ],
)
def test_a_well_known_secret_or_address_may_change(form):
    assert changes(facts(form.format("winter")), form.format("summer")) == ""


@pytest.mark.parametrize(
    "option", ["--placeholder_token", "--init_method", "--text-key", "--commit", "--first_pass"]
)
@pytest.mark.parametrize(("old", "new"), [("xavier", "normal"), ("0f3a9c1be27d", "77b0c2d9e1f8")])
def test_any_other_value_counts_and_is_never_shown(option, old, new):
    saved = facts(f"{option} {old}")
    assert old not in json.dumps(saved)
    assert changes(saved, f"{option} {new}") == f"the command line differs in {option}"


def test_a_snapshot_has_nothing_to_test_the_guess_of_a_password_against():
    assert facts("--admin_password winter --user_pass winter")["arguments"] == []


def test_the_arguments_of_format_5_are_still_compared():
    line = "--lr 0.1 --key k 7 --eos_token x --init_method xavier --db mysql://me:pw@db/runs"
    saved = facts("") | {"format": 5, "salt": "00", "arguments": FORMAT_5}
    assert changes(saved, line) == ""
    assert changes(saved, line.replace("0.1", "0.2")) == "the command line differs in --lr"


@pytest.mark.parametrize(
    ("line", "counts"),
    [
        ("--model a.yaml", True),
        ("--config a.json", True),
        ("a.json", True),
        ("--log a.json", False),
    ],
)
def test_an_edited_configuration_file_is_another_run(tmp_path, monkeypatch, line, counts):
    monkeypatch.chdir(tmp_path)
    path = tmp_path / line.split()[-1]
    path.write_text("1")
    saved = facts(line)
    assert changes(saved, line) == ""
    path.write_text("2")
    assert ("was edited" in changes(saved, line)) is counts


def test_the_arguments_of_a_ray_worker_are_not_the_runs():
    worker = "/env/site-packages/ray/_private/workers/default_worker.py"
    assert run_identity.own_arguments([worker, "--worker-launch-time-ms=17"]) == [worker]
    assert run_identity.own_arguments(["worker.py", "--lr=1"]) == ["worker.py", "--lr=1"]


@pytest.mark.parametrize(
    ("before", "now", "named"),
    [
        ("--lr 1e-4", "--lr 3e-4", "--lr"),
        ("--lr=0.000125", "--lr=0.00025", "--lr"),
        ("--offset -1", "--offset -2", "--offset"),
        ("0.1", "0.001", "argument 1"),
        ("optim.lr=0.1", "optim.lr=0.2", "optim.lr"),
        ("--key k --l2reg 0.1", "--key k --l2reg 0.2", "--l2reg"),
        ("hf://sets/first@main", "hf://sets/second@main", "argument 1"),
        ("--max-tokens 9", "--max-tokens 10", "--max-tokens"),
        ("--betas 0.9 0.99", "--betas 0.9 0.95", "--betas"),
        ("--arch resnet50", "--arch resnet101", "--arch"),
        ("--model mixtral8x7b", "--model mixtral8x22b", "--model"),
        ("--model meta-llama/Llama-3.1-8B", "--model meta-llama/Llama-3.1-70B", "--model"),
        ("--data /data/a8f3k2j9", "--data /data/b7e2j1h8", "--data"),
        ("--config q7x9z2k4.yaml", "--config w8y1v3m5.yaml", "--config"),
        ("--data s3://me:x@bucket/first", "--data s3://me:x@bucket/second", "--data"),
        ("""--options '{"lr": 0.1}'""", """--options '{"lr": 0.2}'""", "--options"),
        ("--lr 0.1", "--lr 0.1 --amp", "--amp"),
        ("--lr 0.1 --amp", "--lr 0.1", "further arguments"),
    ],
)
@pytest.mark.parametrize("saved", [facts, in_format_1])
def test_another_setting_is_another_run(saved, before, now, named):
    assert changes(saved(before), before) == ""
    assert changes(saved(before), now).endswith(named)


def test_ranks_addresses_and_named_secrets_leave_no_trace():
    line = "--local-rank=3 --node_rank 1 --master-addr n7 --hf_token abc --resume --max-tokens 9"
    saved = facts(f"{line} api.password=x data")
    assert len(saved["arguments"]) == 2
    assert changes(saved, "--max-tokens 9 data") == ""


def test_digests_are_salted():
    assert facts("--pin 1234")["arguments"] != facts("--pin 1234")["arguments"]


def test_a_long_command_line_has_a_bounded_record_and_is_compared_to_its_end():
    files = " ".join(f"part-{number}" for number in range(1000))
    saved = facts(f"{files} 0.1")
    assert len(saved["arguments"]) == 257
    assert changes(saved, f"{files} 0.2")


def test_a_later_format_is_refused():
    with pytest.raises(LaterReleaseError, match="has format 7"):
        changes(facts("") | {"format": 7}, "")


@pytest.mark.parametrize("query", ["sig=q7x9z2k4&se={}", "X-Amz-Date={}&X-Amz-Signature=q7x9z2k4"])
def test_a_url_that_was_signed_again_is_the_same_run(query):
    old, new = (f"--data https://store.example/set?{query.format(day)}" for day in (1228, 1229))
    assert changes(facts(old), new) == ""
    assert changes(facts(old), new.replace("/set", "/other"))
