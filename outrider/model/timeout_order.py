"""Check that the time-outs around a job fire in the right order.

The transport must outlast network jitter, Outrider must judge before the collectives and the
scheduler give up, and a rank that is asked to end needs the time to save its last step.
`outrider run` and `outrider doctor` show the same warnings. Standard library only: ranks use it.

Sources: NCCL's environment variables (the formula of `NCCL_IB_TIMEOUT`), PyTorch's
`init_process_group` and ProcessGroupNCCL, slurm.conf(5).
"""

import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from outrider.base.rank_environment import number_of

#: Time that a proposed value leaves for votes, a snapshot and the order, seconds.
MARGIN_SECONDS: Final = 60
#: PyTorch's default for NCCL.
NCCL_SECONDS: Final = 600
#: InfiniBand waits this long times two to the power of `NCCL_IB_TIMEOUT` for each try, seconds.
_IB_UNIT_SECONDS: Final = 4.096e-6


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteTimeouts:
    """The time-outs of a site, for one job.

    Attributes:
        acts: the site restarts jobs itself.
        heartbeat_seconds: between two heartbeats.
        suspect_seconds: silence after which a node is suspected.
        lost_seconds: silence after which it is lost.
        hang_seconds: time without a step after which the site restarts the job; 0: it sets none.
        snapshot_seconds: time that an emergency snapshot may take.
        wait_seconds: how long a job keeps its allocation while it waits for a node.
        node_failure_seconds: period of the job's failure record.
    """

    acts: bool
    heartbeat_seconds: float
    suspect_seconds: float
    lost_seconds: float
    hang_seconds: float
    snapshot_seconds: float
    wait_seconds: float | None = None
    node_failure_seconds: float | None = None


def site_warnings(site: SiteTimeouts) -> Iterator[str]:
    """Compare the agent's interval with the witnesses' time-out."""
    if site.suspect_seconds < 3 * site.heartbeat_seconds:
        yield (
            f"[detection] heartbeat_timeout ({site.suspect_seconds:g} s) fires too early: two lost "
            f"heartbeats make a node suspect; set it to {4 * site.heartbeat_seconds:g}"
        )


def environment_warnings(site: SiteTimeouts, environment: Mapping[str, str]) -> Iterator[str]:
    """Check the variables that a job sets; the libraries' defaults fit."""
    power = number_of(environment, "NCCL_IB_TIMEOUT")
    unit = _IB_UNIT_SECONDS * (number_of(environment, "NCCL_IB_RETRY_CNT") or 7)
    jitter = 2 * site.suspect_seconds
    if power and power < 32 and unit * 2**power < jitter:
        yield (
            f"NCCL_IB_TIMEOUT={power} ({unit * 2**power:.2g} s) fires too early: a link that flaps "
            f"ends a healthy job; set it to {max(20, math.ceil(math.log2(jitter / unit)))}"
        )
    name = "TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC"
    if (seconds := number_of(environment, name)) and seconds < site.lost_seconds:
        yield (
            f"{name}={seconds} fires too early: ranks abort before a lost node is confirmed; set "
            f"it to {site.lost_seconds + MARGIN_SECONDS:.0f}"
        )
    name = "OUTRIDER_PEER_TIMEOUT"
    if (seconds := number_of(environment, name)) and seconds >= site.lost_seconds:
        yield (
            f"{name}={seconds} fires too late to confirm anything: a silent node is lost after "
            f"{site.lost_seconds:g} s anyway; set it to {max(3, jitter):.0f}"
        )


def collective_warnings(site: SiteTimeouts, backend: str, seconds: float) -> Iterator[str]:
    """Check the time-out of a job's process group."""
    needed = max(site.hang_seconds, site.lost_seconds)
    name = f"the time-out of {backend} ({seconds:g} s)"
    if site.acts and seconds < needed:
        yield (
            f"{name} fires too early: ranks abort before the site judges a hang or a silent node "
            f"({needed:g} s); use init_process_group(timeout=timedelta(seconds="
            f"{needed + MARGIN_SECONDS:.0f}))"
        )


def grace_warnings(site: SiteTimeouts, name: str, seconds: float) -> Iterator[str]:
    """Check a time between SIGTERM and SIGKILL."""
    if seconds < site.snapshot_seconds:
        yield (
            f"{name} ({seconds:g} s) fires too early: ranks are killed while they save their last "
            f"step; set it to {max(30, 2 * site.snapshot_seconds):.0f}"
        )


def slurm_warnings(site: SiteTimeouts, configuration: str) -> Iterator[str]:
    """Check Slurm's time-outs in the output of `scontrol show config`."""
    values = dict(re.findall(r"^(\w+) += (\d{1,9}) sec", configuration, re.MULTILINE))
    if "KillWait" in values:
        yield from grace_warnings(site, "Slurm's KillWait", int(values["KillWait"]))
    if 0 < (seconds := int(values.get("SlurmdTimeout", 0))) < site.lost_seconds:
        yield (
            f"Slurm's SlurmdTimeout ({seconds} s) fires too early: Slurm gives up a silent node "
            f"before the site does; set it to {site.lost_seconds + MARGIN_SECONDS:.0f}"
        )


def srun_warnings(configuration: str, environment: Mapping[str, str]) -> Iterator[str]:
    """Check that srun lets the other launchers run on when one has exited."""
    found = re.search(r"^WaitTime += ([1-9]\d*) sec", configuration, re.MULTILINE)
    if found and environment.get("SLURM_WAIT") != "0":
        yield (
            f"Slurm's WaitTime ({found[1]} s) ends the job that long after the loss of a launcher, "
            "unless srun has --wait=0; export SLURM_WAIT=0 in the batch script"
        )
