"""A command line identifies a run, and none of its values is stored or printed."""

import json
import shlex

import pytest

from outrider.sdk.state import run_identity
from outrider.snapshots.errors import LaterReleaseError


def facts(line):
    return run_identity.describe(1, ["/spool/7/train.py", *shlex.split(line)], {})


def changes(saved, line):
    return run_identity.differences(saved, facts(line), ["train.py", *shlex.split(line)])


def in_format_1(line):
    return {"number": 1, "command": ["train.py", *shlex.split(line)], "optimizer": {}, "groups": {}}


FORMS = [
    "--wandb_key {}",
    "--aws_secret_access_key={}",
    "--hf-auth {} --verbose",
    "--nobody-listed-this {}",
    "-p {}",
    "{}",
    "logger.entity={}",
    "--uri https://me:{}@tracker.example/runs",
    "--uri https://tracker.example/runs?sig={}&expires=7",
    "--hook https://chat.example/services/{}",
    "--header 'Authorization: Bearer {}'",
    """--options '{{"user": "me", "access": "{}"}}'""",
]
SECRETS = [
    ("MADEUP3x", "ROTATED3x"),
    ("0f3a9c1be27d4455aa01", "77b0c2d9e1f84a6b93c5"),
    ("bWFkZS11cA1zZWNyZXQ=", "cm90YXRlZC1zZWNyZXQx"),
    ("123e4567-e89b-12d3-a456-426614174000", "9f1c2d3e-aaaa-4bbb-8ccc-0d1e2f3a4b5c"),
]


@pytest.mark.parametrize("saved", [facts, in_format_1])
@pytest.mark.parametrize(("old", "new"), SECRETS)
@pytest.mark.parametrize("form", FORMS)
def test_a_rotated_secret_is_the_same_run_and_is_never_shown(form, old, new, saved):
    before = f"{form.format(old)} --lr 0.1"
    assert old.strip("=") not in json.dumps(facts(before))
    rotated = changes(saved(before), f"{form.format(new)} --lr 0.1")
    assert rotated.settings == "" and len(rotated.credentials) == 1
    other = changes(saved(before), f"{form.format(new)} --lr 0.2")
    assert other.settings == "the command line differs in --lr"
    assert not any(secret.strip("=") in repr(rotated) for secret in (old, new))


@pytest.mark.parametrize(
    "form", ["--password {}", "--db_pass {}", "db.pwd={}", "--key {}", "--db mysql://me:{}@db/runs"]
)
def test_a_weak_password_is_known_by_its_place(form):
    assert changes(facts(form.format("winter")), form.format("summer")).settings == ""


@pytest.mark.parametrize(
    ("before", "now", "named"),
    [
        ("--lr 1e-4", "--lr 3e-4", "--lr"),
        ("--lr=0.000125", "--lr=0.00025", "--lr"),
        ("--offset -1", "--offset -2", "--offset"),
        ("0.1", "0.001", "argument 1"),
        ("optim.lr=0.1", "optim.lr=0.2", "optim.lr"),
        ("--key k --l2reg 0.1", "--key k --l2reg 0.2", "--l2reg"),
        ("--key k 0.1", "--key k 0.2", "argument 3"),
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
    assert changes(saved(before), before) == ("", [])
    assert changes(saved(before), now).settings.endswith(named)


def test_ranks_addresses_and_named_secrets_leave_no_trace():
    line = "--local-rank=3 --node_rank 1 --master-addr n7 --hf_token abc --resume --max-tokens 9"
    saved = facts(f"{line} api.password=x data")
    assert len(saved["arguments"]) == 2
    assert changes(saved, "--max-tokens 9 data") == ("", [])


def test_digests_are_salted():
    assert facts("--pin 1234")["arguments"] != facts("--pin 1234")["arguments"]


def test_a_long_command_line_has_a_bounded_record_and_is_compared_to_its_end():
    files = " ".join(f"part-{number}" for number in range(1000))
    saved = facts(f"{files} 0.1")
    assert len(saved["arguments"]) == 257
    assert changes(saved, f"{files} 0.2").settings


def test_a_later_format_is_refused():
    with pytest.raises(LaterReleaseError, match="has format 6"):
        changes(facts("") | {"format": 6}, "")


@pytest.mark.parametrize("query", ["sig=q7x9z2k4&se={}", "X-Amz-Date={}&X-Amz-Signature=q7x9z2k4"])
def test_a_url_that_was_signed_again_is_the_same_run(query):
    old, new = (f"--data https://store.example/set?{query.format(day)}" for day in (1228, 1229))
    assert changes(facts(old), new) == ("", ["--data"])
    assert changes(facts(old), new.replace("/set", "/other")).settings
