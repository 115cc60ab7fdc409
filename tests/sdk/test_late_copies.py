"""A restart waits for an agent that exists and may save steps, and says what it gave up.

Threads stand in for the ranks, and time is virtual. Node `n0` has kept its slot; slot 1 has moved
from the lost node `n1` to a spare, and finds its copies on `n0`.
"""

import gc
import math
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from test_state_finder import KEY, Job

from outrider.sdk.restore import late_copies, memory_finder
from outrider.sdk.restore.late_copies import AGENT_RESTART_SECONDS, AgentStatus, OwnNode
from outrider.sdk.restore.lost_steps import EarlierProgress, LossReason, notify_loss
from outrider.sdk.restore.state_finder import StateFinder
from outrider.snapshots.copy_wire import NoAnswerError
from outrider.snapshots.holders import LAST_HOLDERS, Holders, read_holders, write_holders

WAIT_SECONDS = 200


class Restart(Job):
    """Both ranks had finished step 15, and the last snapshot is of step 10.

    Attributes:
        silent: `agent` (of slot 0) or a node -> its silence, and when that ends.
        waited: virtual seconds.
    """

    def __init__(self, root, monkeypatch):
        super().__init__(root, 2, monkeypatch)
        self.save(10)
        self.compare()
        holders = read_holders(self.folder, LAST_HOLDERS)
        partners = {"partners": {"n0": "n1", "n1": "n0"}, "second_partner_addresses": {}}
        addresses = {"partner_addresses": {0: "n1", 1: "n0"}}
        write_holders(self.folder, replace(holders, **partners, **addresses))
        self.copy(0, 14, 15)
        self.kept["n0"] = [14, 15]
        self.identity["wait_seconds"] = WAIT_SECONDS
        self.nodes = ["n0", "spare"]
        self.last_steps = [15, None]
        self.silent = {}
        self.gone = ""
        self.may_serve = True
        self.waited = 0.0
        self.progress_reports = 0
        self._clock = threading.local()
        clock = SimpleNamespace(monotonic=self._now, sleep=self._sleep)
        monkeypatch.setattr(late_copies, "time", clock)
        monkeypatch.setattr(late_copies, "_POLL_SECONDS", 1.0)
        monkeypatch.setattr(memory_finder, "fetch_copy", self._fetch_late)

    def _now(self):
        return getattr(self._clock, "t", 0.0)

    def _sleep(self, seconds):
        self.waited = self._clock.t = self._now() + seconds

    def _silence(self, name):
        silence, until = self.silent.get(name, (None, 0))
        return silence if self._now() < until else None

    def _fetch_late(self, place, *arguments):
        if silence := self._silence(place):
            raise NoAnswerError(TimeoutError(), is_listening=silence == "late")
        return self._fetch_copy(place, *arguments)

    def agent_status(self, slot):
        if slot == 0 and (silence := self._silence("agent")):
            return AgentStatus("n0", silence=silence)
        return AgentStatus(self.nodes[slot], self.root / f"agent-{slot}", self.gone, self.may_serve)

    def _report_progress(self):
        self.progress_reports += 1

    def outcome(self):
        """Return the step on which the ranks agree, and why copies are missing."""

        def run_rank(identity):
            slot = identity.slot
            node = OwnNode(
                agent=lambda: self.agent_status(slot),
                last_step=self.last_steps[slot],
                report_progress=self._report_progress,
            )
            with StateFinder(identity, self.facts(slot), None, "", node=node) as finder:
                return finder.find().step, finder.memory.why_missing()[0]

        first, second = self.on_ranks(run_rank)
        assert first == second
        return first


@pytest.fixture
def restart(tmp_path, monkeypatch):
    return Restart(tmp_path, monkeypatch)


@pytest.mark.parametrize("who", [["agent"], ["n0"], ["agent", "n0"]], ids=str)
@pytest.mark.parametrize(("silence", "seconds"), [("late", 6), ("late", 190), ("down", 50)])
def test_no_step_is_lost_to_an_agent_that_is_late_or_restarts(restart, who, silence, seconds):
    restart.silent = dict.fromkeys(who, (silence, seconds))
    assert restart.outcome() == (15, "")
    assert restart.waited == seconds


def test_an_integration_that_needs_the_step_before_it_attaches_waits_too(restart):
    restart.silent = {"agent": ("late", 20), "n0": ("late", 30)}
    assert restart.newest_sound_steps() == [15, 15]


@pytest.mark.parametrize(
    ("who", "silence", "seconds", "why"),
    [
        ("agent", "late", WAIT_SECONDS, "the agent of rank 0 did not answer"),
        ("agent", "down", AGENT_RESTART_SECONDS, "the agent of rank 0 did not answer"),
        ("n0", "late", WAIT_SECONDS, "the copies of rank 1 is lost, or did not answer"),
    ],
)
def test_a_wait_that_runs_out_names_the_silent_node(restart, sdk_log, who, silence, seconds, why):
    restart.silent = {who: (silence, math.inf)}
    step, found = restart.outcome()
    assert (step, restart.waited) == (10, seconds) and why in found
    assert restart.progress_reports > 1, "the site must not take the wait for a hang"
    assert sum("waits for the agent of n0," in line for line in sdk_log()) == 1


@pytest.mark.parametrize(("silence", "seconds"), [("down", 0), ("late", AGENT_RESTART_SECONDS)])
def test_a_node_that_the_job_has_left_is_waited_for_briefly_if_at_all(restart, silence, seconds):
    restart.nodes[0] = "another spare"
    restart.silent = {"n0": (silence, math.inf)}
    assert (restart.outcome()[0], restart.waited) == (10, seconds)


def test_a_rebooted_node_is_waited_for_only_until_its_agent_says_that_it_has_nothing(restart):
    restart.silent = {"agent": ("down", 5), "n0": ("down", math.inf)}
    restart.may_serve = False
    assert (restart.outcome()[0], restart.waited) == (10, 5)


@pytest.mark.parametrize("last_steps", [[10, None], [10, 11], [11, 10]], ids=str)
def test_nobody_waits_if_the_snapshot_has_the_last_step_that_all_finished(restart, last_steps):
    restart.last_steps = last_steps
    restart.silent = {"agent": ("late", math.inf)}
    assert (restart.outcome()[0], restart.waited) == (10, 0)


@pytest.mark.parametrize("last_steps", [[None, None], [15, 3], [11, None]], ids=str)
def test_an_unknown_or_outdated_last_step_does_not_end_the_wait(restart, last_steps):
    restart.last_steps = last_steps
    restart.silent = {"agent": ("late", 6)}
    assert restart.outcome()[0] == 15


@pytest.mark.parametrize(
    ("gone", "words"), [("evicted", "another job"), ("expired", "too long"), ("discarded", "site")]
)
def test_copies_that_an_agent_has_freed_are_explained(restart, gone, words):
    (restart.root / "agent-0").unlink()
    restart.kept["n0"] = []
    restart.gone = gone
    step, why = restart.outcome()
    assert (step, restart.waited) == (10, 0) and words in why


def test_the_last_attempts_copies_are_unmapped_without_a_garbage_collection(restart):
    def run_rank(identity):
        previous = restart.root / f"agent-{identity.slot}"
        with StateFinder(identity, restart.facts(identity.slot), None, previous) as finder:
            return finder.find().step

    gc.disable()
    try:
        assert restart.on_ranks(run_rank) == [15, 15]
        assert str(restart.root) not in Path("/proc/self/maps").read_text()
    finally:
        gc.enable()


def test_ranks_whose_launchers_count_attempts_differently_still_agree(restart):
    def run_rank(identity):
        identity = replace(identity, attempt=identity.attempt if identity.slot == 0 else 1)
        with StateFinder(identity, restart.facts(identity.slot), None, "") as finder:
            return finder.find().step, finder.memory.why_missing()[1]

    assert restart.on_ranks(run_rank) == [(10, False)] * 2


@pytest.mark.parametrize(
    ("next_step", "chosen_by", "expected"),
    [
        (11, "", [{"steps": 5, "reason": None}]),
        (11, "site", [{"steps": 5, "reason": "ordered"}]),
        (11, "user", []),
        (16, "", []),
    ],
)
def test_the_site_learns_of_lost_steps_unless_the_user_gave_them_up(next_step, chosen_by, expected):
    sent = []

    def notify(state, step, text, **data):
        assert (state, step) == ("lost", next_step) and text.endswith("5 steps are lost: a cause")
        sent.append(data)

    notify_loss(notify, EarlierProgress(15, True), next_step, LossReason("a cause", chosen_by))
    assert sent == expected


@pytest.fixture
def replicas_moved(restart):
    """Both ranks are replicas. Only `n1`, which slot 1 has left, has a copy of step 15."""
    homes = {0: "n0", 1: "n1"}
    write_holders(restart.folder, Holders(copies_key=KEY, nodes=homes, homes=homes))
    restart.record("aa")
    restart.copy(0)
    restart.kept = {"n1": [15]}
    return restart


@pytest.mark.parametrize("last_steps", [[15, None], [None, None]])
def test_a_replica_gets_its_copy_from_the_node_that_it_has_left(replicas_moved, last_steps):
    replicas_moved.last_steps = last_steps
    assert replicas_moved.outcome() == (15, "")


def test_the_node_that_a_replica_has_left_is_waited_for_only_if_it_listens(replicas_moved):
    replicas_moved.silent = {"n1": ("late", 5)}
    assert (replicas_moved.outcome(), replicas_moved.waited) == ((15, ""), 5)
    replicas_moved.silent = {"n1": ("down", 5)}
    assert replicas_moved.outcome() == (10, "")


def test_the_node_that_a_replica_has_left_is_not_asked_if_no_step_is_missing(
    replicas_moved, monkeypatch
):
    replicas_moved.copy(0, 15)
    monkeypatch.setattr(memory_finder, "fetch_copy", lambda *_: pytest.fail("a lost node is slow"))
    assert replicas_moved.outcome() == (15, "")


def test_a_copy_that_has_missed_the_order_to_discard_it_is_not_fetched(replicas_moved):
    status = replicas_moved.agent_status
    replicas_moved.agent_status = lambda slot: status(slot)._replace(
        gone="" if slot else "discarded"
    )
    assert replicas_moved.outcome()[0] == 10
