"""The first step after a restart is recorded, whichever witness sees it first."""

from types import SimpleNamespace

import pytest

from detectors.ledger.incident_record import RecoveryMilestones
from outrider.incidents import State


@pytest.mark.parametrize(
    ("jobs", "is_first_step"),
    [
        ({"j@7": (2, 40)}, True),
        ({"j@7": (1, 39)}, False),
        ({"j@7": (2, -1)}, False),
        ({"j@8": (2, 40)}, False),
    ],
)
def test_a_view_shows_the_first_step_of_the_next_attempt(jobs, is_first_step):
    details = SimpleNamespace(job_keys=["j@7"])
    records = {
        "i": SimpleNamespace(state=State.ACTING, restarts={"j": 1}, times={}, details=details)
    }
    milestones = RecoveryMilestones()
    milestones.watch(records)
    milestones.add_view(SimpleNamespace(jobs=jobs), records, 5.0)
    assert milestones.pop_all() == ({("i", "first_step"): 5.0} if is_first_step else {})
