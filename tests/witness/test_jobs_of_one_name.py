"""Jobs that share a name: in commands, in the ledger, and on a node."""

import pytest

from alerts.schedulers.kube_identity import are_of_another_launch
from detectors.core.leader.scheduler_view import aliases_of
from detectors.ledger.views import JobStatus, SiteStatus
from detectors.witness.api.operators import Refusal, find_job
from detectors.witness.api.teams import JobScope
from detectors.witness.intake.job_entries import JobEntries
from detectors.witness.status.recent_state import RecentState
from outrider.base.rank_environment import launch_of
from outrider.base.system.clock import SystemClock
from outrider.model.fleet import Fleet
from outrider.signals import Signal


def found(given, *states):
    jobs = [
        JobStatus(name="llm", id=str(number), state=state) for number, state in enumerate(states, 7)
    ]
    return find_job(SiteStatus(jobs={f"llm@{job.id}": job for job in jobs}), given, JobScope()).id


def test_a_command_finds_its_job_by_id_key_or_unambiguous_name():
    assert found("8", "running", "running") == found("llm@8", "running", "running") == "8"
    assert found("llm", "ended", "running", "failed") == "8"
    with pytest.raises(Refusal, match="llm@7, llm@8"):
        found("llm", "running", "running")


def test_a_job_has_the_entry_of_its_key_and_also_ends_a_stored_one_of_its_name():
    entries = JobEntries({"llm", "llm@7", "llm@8"})
    assert [entries.claim(job) for job in ("llm", "llm@8")] == [["llm"], ["llm@8"]]
    assert entries.note("llm", "llm@7") == "llm", "a witness of 0.5.0 has overwritten it"
    assert entries.ending("llm@7") == ["llm", "llm@7"]
    assert entries.ending("llm@8") == ["llm@8"]


def test_a_restarted_witness_lists_the_job_that_runs_by_its_name():
    recent = RecentState(Fleet(), SystemClock())
    for launch in ("7", "8"):
        data = {"launch": launch, "slots": [["n1", 0]]}
        recent.on_signal(Signal(t=0.0, kind="job", job="llm", value=1, data=data))
    recent.pass_on_names({"llm@7"})
    assert {label: job.id for label, job in recent.job_states().items()} == {
        "llm@7": "7",
        "llm": "8",
    }


def test_no_scheduler_takes_a_users_id_for_one_of_its_own():
    pod = {"metadata": {"labels": {"jobset.sigs.k8s.io/jobset-uid": "x"}}, "spec": {}}
    assert are_of_another_launch([pod], "run-7") and not are_of_another_launch([pod], "user-7")
    assert aliases_of("user-7", "team", "llm") == {"team/llm"}
    assert not launch_of({"OUTRIDER_LAUNCH": "user-7"}), "a restart would claim its folder by it"
