"""Programs that were written against a release keep working, with a warning."""

import dataclasses
import importlib
import subprocess
import sys

import pytest

import outrider.snapshots
from collectors.runtime.types import CallTracker, CollectorContext, RankUpdate
from detectors.core.rules.base import Rule
from outrider.config.collectors import CollectorsSection
from outrider.moved_modules import MOVED
from outrider.own_packages import module_command
from outrider.sdk import settings
from outrider.snapshots import restore

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")
NAMES = {
    "collectors.frame.types": "Collector CollectorError Note NotSupported NoData Outcome Place"
    " Readings Sample News LocalRank",
    "collectors.frame.files": "read_text read_int list_folder",
    "collectors.frame.changes": "Changes Counters",
    "collectors.frame.flood": "FloodGate",
    "collectors.frame.identity": "Identities Gpu normal_pci",
    "collectors.runtime.gpu_inventory": "normalize_pci",
    "collectors.http_text": "Fetcher",
    "alerts.senders": "Sender Attempt WebhookSender make_senders make_session whole_text",
    "alerts.schedulers.port": "Scheduler SchedulerError Done NodeState reason_of fence_of node_of"
    " job_of amends carry_out",
    "detectors.witness.http": "Pages Role Refusal answer small_body number",
    "detectors.witness.access": "Role",
    "alerts.sender": "Surroundings",
    "detectors.witness.api.server": "Pages",
    "outrider.snapshots": "newest_step usable_sets",
    "outrider.sdk.settings": "Place Plan",
    "outrider": "wire credentials",
    "outrider.sdk.area": "CopyArea",
    "detectors.core.rules.loss": "LossRule",
    "detectors.witness.ledger.protocol": "Ledger",
    "drills.cluster.network": "Loopback",
    "drills.drill.campaign.kinds": "KINDS FaultKind rank_killed",
}


@pytest.mark.slow
@pytest.mark.parametrize("module", NAMES)
def test_the_names_can_be_imported_and_warn_their_user(module):
    names = ", ".join(NAMES[module].split())
    line = f"from {module} import {names}"
    done = subprocess.run([sys.executable, "-W", "default", "-c", line], capture_output=True)
    assert done.returncode == 0 and b"is deprecated: use " in done.stderr


@pytest.mark.slow
def test_a_moved_module_is_the_same_under_both_names():
    """In another process: once imported here, an old name would not warn in later tests."""
    program = (
        "import importlib, sys\n"
        "for old in sys.argv[1:]:\n"
        "    module = importlib.import_module(old)\n"
        "    assert module.__name__ != old and module is sys.modules[module.__name__], old"
    )
    names = [*MOVED, "detectors.witness.ledger.sqlite"]
    done = subprocess.run([sys.executable, "-c", program, *names], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_a_running_release_can_start_its_child_under_the_old_name():
    def start(name):
        done = subprocess.run([*module_command(name), "no-such-service"], capture_output=True)
        return done.returncode, done.stderr.splitlines()[-1]

    assert start("detectors.witness.up") == start("detectors.operators.up")


def test_the_images_of_pods_are_built_under_the_old_name_too():
    command = [sys.executable, "-m", "drills.drill.campaign.pods.images", "--help"]
    assert b"Build the images" in subprocess.check_output(command)


def test_a_collector_of_the_first_guide_is_driven_by_todays_calls():
    old = importlib.import_module("collectors.frame.types")
    counters = importlib.import_module("collectors.frame.changes").Counters()
    calls = []

    class Fans(old.Collector):
        name = "fans"

        @classmethod
        def wanted(cls, section):
            return old.NotSupported("no fans")

        def read(self, now):
            self.note("fan speed")
            grown = [counters.grown("turns", value) for value in (5, 12)]
            return old.Readings(samples=[old.Sample(self.place.node, grown[1])])

        def handed_over(self):
            calls.append("delivered")

        def told(self, news):
            calls.append(news.suspected_job)

    context = CollectorContext(node="n1", boot="b", state_dir="", section=CollectorsSection())
    fans = Fans(context, CallTracker())
    fans.on_delivered()
    fans.on_update(RankUpdate(suspected_job="llm"))
    assert calls == ["delivered", "llm"] and Fans.configured(context.section).reason == "no fans"
    assert fans.read(0.0).samples == [old.Sample("n1", 7)]


def test_a_schedulers_result_may_have_a_dictionary():
    done = importlib.import_module("alerts.schedulers.port").Done
    assert done(status="done", note="", detail={"attempt": 2, "own": 1}).detail.attempt == 2


def test_a_plan_keeps_its_fields_and_defaults():
    plan = settings.Plan(every_steps=5, limits=settings.Limits(grace=1.5, own_freeze=3.0))
    assert (plan.save_every_steps, plan.every_steps, plan.seed, plan.reseeds) == (5, 5, 0, True)
    assert (plan.limits.grace_seconds, plan.limits.grace, plan.limits.freeze_seconds) == (
        1.5,
        1.5,
        3,
    )
    assert dataclasses.replace(plan, keep=4).save_every_steps == 5
    assert dataclasses.replace(plan.limits, grace_seconds=2.0).grace_seconds == 2.0
    assert settings.Place.of({"OUTRIDER_JOB": "llm"}).job == "llm"
    assert outrider.snapshots.newest_step is restore.newest_step


def test_a_rule_may_inherit_methods_under_their_old_names_and_override_them_again():
    class Mixin:
        def note_steps(self, state, steps, now):
            return "inherited"

        def loss_is_spoiled(self, state, fault, response, now):
            return "page"

    with pytest.warns(DeprecationWarning, match="is deprecated"):

        class Old(Mixin, Rule):
            pass

    class New(Old):
        def loss_is_corrupted(self, state, fault, response, now):
            return "watch"

    assert Old.__new__(Old).loss_is_corrupted(None, "job.loss_nan", None, 0.0) == "page"
    assert New.__new__(New).loss_is_corrupted(None, "job.loss_nan", None, 0.0) == "watch"
    assert New.__new__(New).record_steps_fast_path(None, "steps", 0.0) == "inherited"


def test_a_rule_of_the_second_guide_is_called_for_the_steps_of_a_node():
    with pytest.warns(DeprecationWarning, match="record_steps_fast_path"):

        class Counter(Rule):
            def can_note_steps(self, state, steps):
                return True

            def note_steps(self, state, steps, now):
                self.seen = steps

    rule = Counter.__new__(Counter)
    assert rule.can_record_steps_fast_path(None, "steps")
    rule.record_steps_fast_path(None, "steps", 0.0)
    assert rule.seen == "steps"
