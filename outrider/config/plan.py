"""Section `[plan]`: inputs of `outrider plan`."""

import msgspec


class PlanSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Inputs of `outrider plan` (`sizing.md`).

    Each key is the command's option of the same name, which takes precedence. Set one failure rate:
    `afr`, `failures_per_1000_node_days`, `mtbf_hours`, or `observed_failures` with `observed_days`.
    """

    #: GPUs of the job, more than 0. Not needed with `mtbf_hours`.
    gpus: float | None = None
    #: GPUs in a node, more than 0.
    gpus_per_node: float = 8
    #: Annualized failure rate: the share of GPUs that fail in a year. 0.01 is 1 %.
    afr: float | None = None
    #: Number of failures that stop a job, per 1000 node-days.
    failures_per_1000_node_days: float | None = None
    #: Mean time between failures of the whole job, in hours.
    mtbf_hours: float | None = None
    #: Number of failures in `observed_days`.
    observed_failures: float | None = None
    #: Days in which `observed_failures` were counted.
    observed_days: float | None = None
    #: Seconds for which one save blocks training. Not set: `parameters` times `bytes_per_parameter`
    #: over `bandwidth_gbytes`, else 60.
    save_seconds: float | None = None
    #: Seconds of training between two saves. Not set: the interval with the least overhead
    #: (Young's formula).
    interval_seconds: float | None = None
    #: Seconds from the decision to restart until the first new step.
    restart_seconds: float = 300
    #: Seconds from the failure to the decision to restart.
    detect_seconds: float = 0
    #: Period in days for which to compute the probability of no failure.
    days: float = 7
    #: Hours until a failed node is back in service. Not set: nodes are out of service for 0.12 % of
    #: the time, as fitted to ByteRobust.
    repair_hours: float | None = None
    #: Required probability that there are enough spares, between 0 and 1.
    spare_target: float = 0.99
    #: Number of parameters of the model.
    parameters: float | None = None
    #: Bytes of state for each parameter. 12 is Adam in float32: the parameter and two moments.
    bytes_per_parameter: float = 12
    #: Storage bandwidth available to the whole job, in gigabytes (1e9 bytes) per second.
    bandwidth_gbytes: float | None = None
    #: Seconds of one training step. Half of it is lost if a snapshot is taken at the failure.
    step_seconds: float | None = None
