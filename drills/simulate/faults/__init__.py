"""Fault scripts: what a fault of each class does to hosts, job and signals, and the truth about it.

One module for each kind of part; `common` has what they share. Importing this package registers all
scripts. They do not depend on the detector, and `scoring` does not depend on them.
"""

from drills.simulate.faults import gpu, host, job, network
from drills.simulate.faults.common import (
    SCRIPTS,
    Script,
    Victim,
    playable,
    record_fault,
    report_transport_errors,
)

__all__ = [
    "SCRIPTS",
    "Script",
    "Victim",
    "gpu",
    "host",
    "job",
    "network",
    "playable",
    "record_fault",
    "report_transport_errors",
]
