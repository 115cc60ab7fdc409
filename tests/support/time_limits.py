"""Raise the time limits that have no setting, so that in a test they only end a hang.

pytest loads this file as a plug-in. As a program, it is the `outrider` command with these limits.
A test of one of them sets it by itself, and holds back the answer that the limit waits for.
"""

import sys
from unittest.mock import patch

PATIENT_OUTRIDER = (sys.executable, "-P", __file__)
SECONDS = 120.0
LIMITS = {
    "alerts.schedulers.witness_client.ANSWER_SECONDS": SECONDS,
    "detectors.ledger.etcd_client.CALL_SECONDS": SECONDS,
    "detectors.ledger.etcd_replica.APPLY_SECONDS": SECONDS,
    "detectors.ledger.sqlite.BUSY_SECONDS": SECONDS,
    "detectors.operators.doctor.HANDSHAKE_SECONDS": SECONDS,
    "detectors.operators.doctor.LAG_SECONDS_MAX": SECONDS,
    "detectors.operators.doctor.WITNESS_SECONDS_MAX": SECONDS,
    "detectors.witness.api.client.Client.__init__.__defaults__": (SECONDS,),
    "detectors.witness.api.server.HANDSHAKE_SECONDS": SECONDS,
    "detectors.witness.api.server.UNPROVEN_SECONDS": SECONDS,
    "detectors.witness.history.leader_history.ANSWER_SECONDS": SECONDS,
}
#: A drill also judges how long a recovery takes. That is for `make drill`, on an idle machine.
DRILL_LIMITS = {
    "drills.drill.campaign.command.LENIENCY": 20.0,
    "drills.drill.campaign.command.NEXT_STEPS_SECONDS": SECONDS,
    "drills.drill.command.HUNG_AFTER_SECONDS": SECONDS,
    "drills.drill.report.LENIENCY": SECONDS,
    "drills.faults.storage.REPORT_SECONDS": SECONDS,
}


def set_limits(limits):
    for name, value in limits.items():
        patch(name, value).start()


def pytest_sessionstart():
    set_limits(LIMITS)


if __name__ == "__main__":
    from outrider.cli.shell import main

    set_limits(LIMITS | DRILL_LIMITS)
    main()
