"""The page of an incident whose job stands begins with that."""

from typing import Any

from alerts.page_text import Page, incident_page
from alerts.redact import Redactor
from detectors.ledger.views import IncidentView, read_view
from outrider.config.alerts import AlertsConfig

LIMIT = "limit: llm was restarted 5 times within 3600 s"
STANDSTILL = {
    "job": "llm",
    "attempt": 6,
    "gpus": 768,
    "since": 1_779_008_887.0,
    "reason_code": "limit",
    "why": f"Its restart was refused ({LIMIT})",
    "advice": "`outrider restart llm`",
}
REFUSAL = {
    "event": "refused",
    "wall": "2026-05-17T09:08:07.000Z",
    "action": "restart",
    "target": {"job": "llm"},
    "refused": LIMIT,
    "gpus": 768,
}


def page(**more: Any) -> Page:
    record = {"incident": "i1", "fault": "job.start_failed", "state": "confirmed", **more}
    return incident_page(read_view(IncidentView, record), AlertsConfig(), "site", Redactor(()))


def test_title_and_body_begin_with_the_job_that_stands() -> None:
    found = page(standstills={"llm": STANDSTILL}, stood="limit", history=[REFUSAL])
    headline = "Job llm is down: 768 GPUs are idle since 2026-05-17 09:08:07 UTC."
    assert found.title.startswith(headline)
    first, second, *_ = found.body.splitlines()
    assert first == (
        f"{headline} Its restart was refused ({LIMIT}). To bring it back: `outrider restart llm`."
    )
    assert second.startswith("What happened")


def test_it_warns_of_a_reboot_that_would_kill_a_job_and_names_the_job_with_its_id() -> None:
    broken = {"subject": {"node": "n1"}, "repair": "reboot_node", "out_of_service": ["n1"]}
    lines = page(**broken, batch_jobs={"n1": ["llm@7"]}, extra={"job_keys": ["llm@7"]}).body
    assert "\nJobs: llm@7\n" in lines
    assert "Next: a reboot of n1 would kill job llm, " in lines
    assert "`scontrol requeue 7`. After that, reboot n1" in lines
    assert "Next: reboot n1" in page(**broken).body


def test_it_is_a_new_critical_alert_also_for_a_fault_that_is_a_warning() -> None:
    before = page()
    after = page(standstills={"llm": STANDSTILL}, stood="limit")
    assert (before.severity, after.severity) == ("warning", "critical")
    assert after.labels == before.labels | {"severity": "critical", "standing": "limit"}


def test_a_refused_restart_comes_first_before_the_job_is_seen_to_stand() -> None:
    first = page(history=[REFUSAL]).body.splitlines()[0]
    assert first.startswith(f"Job llm is not restarted ({LIMIT})")
    assert "768 GPUs are idle since 2026-05-17 09:08:07 UTC" in first
    assert first.endswith("`outrider restart llm`.")
    assert page(history=[REFUSAL], state="resolved").body.startswith("What happened")


def test_the_alert_of_a_broken_node_lasts_until_its_release() -> None:
    waiting = page(fault="node.lost", state="resolved", out_of_service=["n2"])
    assert not waiting.over and "still broken: n2" in waiting.body
    assert page(fault="node.lost", state="resolved").over
