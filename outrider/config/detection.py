"""Section `[detection]`: when a node, a GPU or a job counts as failed."""

import math

import msgspec


class ReadingLimits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The keys of `[detection]` that judge readings and figures, live and in `outrider inspect`."""

    # --- GPUs ---
    #: Temperature in degrees Celsius at or above which a slow GPU is classified as hot
    #: (`gpu.thermal` in place of `gpu.slow`). Data-centre GPUs begin to slow down at 87. A
    #: temperature alone is not a fault, and a GPU that reports thermal throttling is hot at any
    #: temperature.
    gpu_hot_celsius: float = 87.0
    #: The same for the temperature of the GPU's memory.
    gpu_memory_hot_celsius: float = 95.0
    #: Temperature at or above which a slow GPU is classified as hot if it is also
    #: `gpu_above_peers_celsius` warmer than the median of the other GPUs of its node.
    gpu_warm_celsius: float = 75.0
    #: Difference from the other GPUs for `gpu_warm_celsius`, in degrees.
    gpu_above_peers_celsius: float = 15.0
    #: A busy GPU counts as slow if its clock rate is below this fraction of the median of the other
    #: GPUs of its node. Healthy ones differ by a few percent. At most 1; 0: clocks are not
    #: compared.
    gpu_slow_ratio: float = 0.85
    #: If a GPU's clock rate is below this fraction of the median, its node is drained as soon as
    #: its rank slows down the job. At most 1.
    gpu_very_slow_ratio: float = 0.6

    # --- Loss ---
    #: A loss is a spike (`job.loss_spike`) if it exceeds its median by this many times its usual
    #: change between two reports, and by `loss_spike_ratio`. The largest jump in 42 public runs is
    #: 5.3 times the usual change.
    loss_spike_changes: float = 10.0
    #: Minimum amount by which a spike must exceed the median loss, as a fraction of that median.
    #: Twice as much is required until a job has reported 20 losses.
    loss_spike_ratio: float = 0.15
    #: Number of consecutive loss reports after which operators are paged if the loss is not
    #: recovering from a spike. More than 0. `outrider inspect` caps this value at 3.
    loss_diverged_reports: int = 25
    #: Number of reports over which a loss must stay almost constant to count as flat
    #: (`job.loss_stagnant`). 2 to 10,000. `outrider inspect` caps this value at 10.
    loss_flat_reports: int = 50
    #: Fraction by which the loss may be higher after a resume than before the stop. A larger jump
    #: is `job.resume_mismatch`, unless it is within 8 times the usual change of the loss.
    resume_loss_ratio: float = 0.2

    # --- Pace ---
    #: A rank is a straggler (`job.straggler`) if its compute time is this many times the median of
    #: the ranks with the same workload, in five of six steps. More than 1.
    straggler_ratio: float = 1.12
    #: Minimum amount by which a straggler's compute time must exceed that median, in seconds.
    straggler_seconds_min: float = 0.02
    #: A step is slow if it takes more than this many times the job's usual step time. More than 1.
    slow_step_ratio: float = 1.15
    #: Number of slow steps in a row after which operators are notified (`job.straggler`), even if
    #: no slow rank has been identified. In 42 public runs of healthy training, the longest streak
    #: above 1.1 times the usual step is four steps. 1 to 100.
    slow_steps: int = 5
    #: Minimum time that these slow steps must take in total, in seconds. It prevents pages when a
    #: busy host briefly delays a job with short steps. Before this time, a slow rank or data loader
    #: is only displayed.
    slow_steps_seconds_min: float = 30.0
    #: A rank is starved of data (`job.dataloader_stall`) if it waits for its data loader for this
    #: fraction of a step, and five times as long as the median rank, in five of six steps. At most
    #: 1.
    data_wait_ratio: float = 0.3

    def __post_init__(self) -> None:
        check_positive(self, ("loss_diverged_reports",))
        for name in ("gpu_slow_ratio", "gpu_very_slow_ratio", "data_wait_ratio"):
            if getattr(self, name) > 1:
                raise ValueError(f"{name} must be at most 1 (is {getattr(self, name)!r})")
        for name in ("straggler_ratio", "slow_step_ratio"):
            if getattr(self, name) <= 1:
                raise ValueError(f"{name} must be more than 1 (is {getattr(self, name)!r})")
        for name, least, most in (("loss_flat_reports", 2, 10_000), ("slow_steps", 1, 100)):
            if not least <= getattr(self, name) <= most:
                raise ValueError(f"{name} must be {least}..{most} (is {getattr(self, name)!r})")


class DetectionSection(ReadingLimits, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Thresholds for GPUs, loss, step time, lost nodes, hung jobs and the expiry of votes.

    All numbers are 0 or more. The response to a detected fault is set in `[policy]`.

    ```toml
    [detection]
    hard_limit_seconds = 60.0
    train_seconds = 300.0
    gpu_hot_celsius = 83.0
    ```
    """

    # --- Silent nodes ---
    #: Seconds without a heartbeat after which a node is suspected. The default is four missed
    #: heartbeats at one per second: a pause of 3 s raises no suspicion.
    heartbeat_timeout: float = 4.0
    #: Maximum to which the time-out of a node with irregular heartbeats is extended (mean interval
    #: plus four standard deviations). At least `heartbeat_timeout`.
    heartbeat_timeout_max: float = 8.0
    #: Seconds without a heartbeat after which a node is lost (`node.lost`) without other evidence.
    #: More than `heartbeat_timeout`. A longer time causes fewer false restarts: 0.017 per 1000
    #: node-days at 25 s, 0.007 at 35 s, if pauses of hosts are as in
    #: `decisions/0009-how-faults-are-confirmed.md`.
    hard_limit_seconds: float = 35.0
    #: Seconds after which a node is replaced as hung (`node.hung`) if its kernel answers probes but
    #: its processes and its job make no progress. It warns at `hard_limit_seconds`.
    hung_after_seconds: float = 60.0
    #: Minimum time before that, in median steps of the node's job. It prevents false restarts
    #: of jobs with slow steps.
    hung_after_steps: float = 10.0
    #: Number of other nodes that probe a suspected node.
    probers: int = 3
    #: Seconds between two rounds of probes. After the first rounds the interval is four times as
    #: long.
    probe_interval_seconds: float = 2.0
    #: Number of heartbeats that a witness must have received from a node before it may suspect it.
    heartbeats_before_judging: int = 3

    # --- Hanging jobs ---
    #: Seconds without progress after which a job in the phase `init` counts as hung. This and
    #: the following five keys restart a job only if they are set, also to their defaults
    #: (`hangs.md`). A job's own limits (`limits`, `--hang-timeout`) take precedence.
    init_seconds: float = 1800.0
    #: The same for the phase `compile`. If it is longer than their own limit, it also applies to
    #: the first five steps of each attempt, and to the start of a job that reports no phases.
    compile_seconds: float = 3600.0
    #: The same for the phase `train`.
    train_seconds: float = 600.0
    #: The same for the phase `data`.
    data_seconds: float = 600.0
    #: The same for the phase `checkpoint`.
    checkpoint_seconds: float = 1800.0
    #: The same for the phase `eval`.
    eval_seconds: float = 3600.0
    #: Time without progress in the phase `train`, in median steps of the job, after which operators
    #: are notified and a snapshot is taken. Healthy steps take up to 3.4 times the median, first
    #: steps 5.6 times.
    hang_steps: float = 3.7
    #: Lower bound for the time computed from `hang_steps`, in seconds.
    hang_seconds_min: float = 29.5

    # --- Ranks that end ---
    #: Seconds to wait for a kernel message, such as an Xid, after a rank of a job under
    #: `outrider run` exits without a known cause. Such a job restarts on the same nodes
    #: immediately, so a message that arrives later causes a second restart. 0: no wait.
    exit_wait_seconds: float = 0.2

    # --- Votes ---
    #: Seconds until a vote expires. The votes of a witness that has failed end after this time.
    vote_seconds: float = 10.0
    #: Seconds for which a witness may stall. After a longer stall it does not vote on missing
    #: heartbeats for one `heartbeat_timeout`.
    stall_seconds: float = 0.5

    def __post_init__(self) -> None:
        super().__post_init__()
        check_positive(
            self,
            (
                "heartbeat_timeout",
                "hard_limit_seconds",
                "hung_after_seconds",
                "vote_seconds",
                "probe_interval_seconds",
            ),
        )
        if self.heartbeat_timeout_max < self.heartbeat_timeout:
            raise ValueError("heartbeat_timeout_max must be at least heartbeat_timeout")
        if self.hard_limit_seconds <= self.heartbeat_timeout:
            raise ValueError("hard_limit_seconds must be more than heartbeat_timeout")


def check_positive(section: msgspec.Struct, names: tuple[str, ...]) -> None:
    """Raise ValueError unless these numbers are positive, and all others 0 or more and finite."""
    for name in names:
        if not getattr(section, name) > 0:
            raise ValueError(f"{name} must be more than 0 (is {getattr(section, name)!r})")
    for name in section.__struct_fields__:
        value = getattr(section, name)
        # A negative or infinite number would disable a limit without notice.
        if isinstance(value, int | float) and not (value >= 0 and math.isfinite(value)):
            raise ValueError(f"{name} must be a number of 0 or more (is {value!r})")
