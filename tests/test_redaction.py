"""Secrets are removed from text, by their shapes and their values. All of them are made up."""

import json
import tomllib
from pathlib import Path

import pytest

import outrider.catalogue
from collectors.agent.jobs.job_secrets import KEPT_SECONDS, JobSecrets
from outrider.base.redaction import TEXT_MAX, redact, secret_values
from outrider.launcher.agent_link import exit_line
from outrider.sdk.watch.failures import describe_failure
from outrider.signals import Signal

SECRET = "Zq7" * 11


@pytest.mark.parametrize(
    "form",
    [
        "https://{}@git.example/m",
        "redis://:{}@cache:6379",
        "https://ann:p@{}@host/x",
        "https://s.example/d?X-Amz-Signature={}&x=1",
        "https://s.example/d?a=1&X-Goog-Credential={}",
        "https://s.example/d?sv=1&sig={}",
        "AccountName=a;AccountKey={}",
        "Authorization: Basic {}",
        "{{'Authorization': 'token {}'}}",
        "postgres://ann:a/{}@db/x",
        "Command '['hf', 'login', '--token', '{}']' returned non-zero exit status 1",
        "curl -sS -u ann:{} https://s.example",
        "secret_key: {}",
        "WANDB_KEY={}",
        "404 for url: https://hooks.slack.com/services/T0/B0/{}",
        "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n{}\n-----END",
        "-----BEGIN RSA PRIVATE KEY-----\n{}\n-----END RSA PRIVATE KEY-----",
        *(
            f"refused '{prefix}{{}}'"
            for prefix in ("hf_", "ghp_", "github_pat_", "glpat-", "sk-ant-", "xoxb-", "eyJ")
        ),
    ],
)
def test_a_secret_of_a_known_shape_is_removed_once(form: str) -> None:
    clean = redact(form.format(SECRET))
    assert "Zq7" not in clean and "[redacted]" in clean
    assert redact(clean) == clean


@pytest.mark.parametrize(
    "text",
    [
        "in hf_hub_download_with_retries of task-0123456789abcdef",
        "https://hub.example/models/llm@main?revision=3",
        "https://hub.example:8443/models/llm@main",
        "authorization failed: permission denied",
        "basic indexing failed at 10.0.0.1:29500",
    ],
)
def test_other_text_is_kept(text: str) -> None:
    assert redact(text) == text


def test_no_example_of_a_known_message_is_changed() -> None:
    files = sorted(Path(outrider.catalogue.__file__).with_name("messages").glob("*.toml"))
    entries = [entry for file in files for entry in tomllib.loads(file.read_text()).values()]
    examples = [text for entry in entries for text in entry.get("examples", ())]
    assert len(examples) > 500
    assert [text for text in examples if redact(text) != text] == []


def test_only_secret_variables_count() -> None:
    secrets = {"HF_TOKEN": "a" * 8, "PGPASSWORD": "b" * 8, "OPENAI_KEY": "c" * 20}
    others = {"TEXT_KEY": "input_ids", "PWD": "/srv/llm/run", "DB_PASS": "x", "TOKENS": "1" * 9}
    assert secret_values(secrets | others) == tuple(secrets.values())


def test_a_value_is_removed_also_where_the_text_is_cut() -> None:
    value = "made-up-value-1234"
    assert redact(f"{value}, {value[:12]}", [value]) == "[redacted], [redacted]"
    assert "made-up" not in redact("x" * (TEXT_MAX - 10) + value, [value])


def test_a_value_is_removed_also_from_a_url() -> None:
    assert redact("GET /d?t=made%2Fup%2Bvalue", ["made/up+value"]) == "GET /d?t=[redacted]"


def test_the_sdk_and_the_launcher_remove_their_own_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STORE_PASSWORD", SECRET)
    assert describe_failure(OSError(f"bad {SECRET}")).text == "OSError: bad [redacted]"
    start = type("Start", (), {"launch": "7", "attempt": 1, "fence": 0})
    line = exit_line("llm", start, 0, 9, 1, ended=False, error=f"OSError: bad {SECRET}")
    assert json.loads(line)["exit"]["error"] == "OSError: bad [redacted]"


def test_the_agent_removes_a_jobs_values_from_its_own_text_for_a_while() -> None:
    secrets = JobSecrets()
    secrets.add("llm", 0, (SECRET,), 0.0)

    def shown(job: str | None, source: str) -> tuple[object, ...]:
        data = {"error": SECRET, "path": SECRET}
        signal = Signal(t=0.0, kind="rank_error", job=job, source=source, text=SECRET, data=data)
        clean = secrets.redacted(signal)
        return clean.text, clean.data["error"], clean.data["path"]

    assert shown("llm", "sdk") == shown(None, "logs") == ("[redacted]", "[redacted]", SECRET)
    assert shown("other", "sdk") == shown(None, "kmsg") == (SECRET,) * 3
    secrets.expire(KEPT_SECONDS)
    assert shown("llm", "sdk") == (SECRET,) * 3
