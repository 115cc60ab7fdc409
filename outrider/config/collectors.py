"""Section `[collectors]`: where the agent's collectors find their sources."""

from msgspec import Struct

from outrider.config.paths import SitePath, SiteProgram


class MountEntry(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A mount that the collector `storage` probes by writing a small file."""

    #: Folder on the mount in which the agent may write.
    path: SitePath
    #: Name of the file server. Failures of several nodes are attributed to it.
    server: str = ""
    #: Seconds after which a probe that has not finished is reported as a hang.
    deadline_seconds: float = 5.0


class LogEntry(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Log files to follow."""

    #: Pattern of the files' paths. `*`, `?` and `**` match as in a shell; `{job}` and `{rank}`
    #: match like `*` and give the job's name and the rank: `/logs/{job}/rank-{rank}.log`.
    glob: SitePath
    #: Name of the job, if the path does not contain it.
    job: str = ""


class CollectorsSection(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Sources of the agent's collectors. The defaults suit Linux.

    A symbolic link that a user created among logs, dumps or event files is followed only to files
    of the same user.

    ```toml
    [collectors]
    mounts = [{ path = "/ckpt/outrider", server = "nfs1" }]
    rank_logs = [{ glob = "/logs/{job}/rank-{rank}.log" }]
    dcgm_url = "http://127.0.0.1:9400/metrics"
    ```
    """

    #: Where sysfs is mounted.
    sysfs_root: SitePath = "/sys"
    #: Where procfs is mounted.
    proc_root: SitePath = "/proc"
    #: If set, only processes with this path in `OUTRIDER_AGENT` count as ranks.
    #: `outrider run --watch` sets it, so that it ignores other jobs on the machine.
    ranks_of_socket: str = ""
    #: Device of the kernel log.
    kmsg_path: SitePath = "/dev/kmsg"
    #: Whether to accept lines that a process wrote to the kernel log. For tests and drills only.
    kmsg_user_records: bool = False
    #: Program that reads the journal where the kernel log is not readable. Empty: none.
    journalctl: SiteProgram = "journalctl"
    #: Seconds between two reads of counters (ports, NVML, host). Events are reported when they
    #: occur. Range: 1 to 3600.
    interval_seconds: float = 10.0
    #: Network interfaces to watch besides those of network cards, such as a bond.
    interfaces: tuple[str, ...] = ()
    #: Mounts to probe.
    mounts: tuple[MountEntry, ...] = ()
    #: Seconds between two probes of the mounts. Range: 0.1 to 3600.
    storage_interval_seconds: float = 15.0
    #: Metrics page of dcgm-exporter, such as `http://127.0.0.1:9400/metrics`. Empty: none.
    dcgm_url: str = ""
    #: Path of `libnvidia-ml.so`. Empty: the system's.
    nvml_library: SiteProgram = ""
    #: Files to which ranks write their output.
    rank_logs: tuple[LogEntry, ...] = ()
    #: Folder of PyTorch's flight recorder dumps, for ranks that were started without
    #: `TORCH_FR_DUMP_TEMP_FILE`.
    flight_dir: SitePath = ""
    #: Prefix of the pipes that request a dump, for ranks that were started without
    #: `TORCH_NCCL_DEBUG_INFO_PIPE_FILE`. Empty: no dumps are requested of them.
    flight_pipe: SitePath = ""
    #: Address of NCCL RAS as `host:port`, for ranks that were started without `NCCL_RAS_ADDR`;
    #: NCCL's default is `localhost:28028`. Empty: none.
    ras_address: str = ""
    #: Logs of training programs that do not use the SDK, as text or JSON lines.
    train_logs: tuple[LogEntry, ...] = ()
    #: Prometheus metrics page of a training program that does not use the SDK. Empty: none.
    train_page_url: str = ""
    #: Folder of TensorBoard event files to follow. Empty: none.
    tensorboard_dir: SitePath = ""
    #: Name of the job that `train_page_url`, `tensorboard_dir` and `flight_dir` belong to.
    train_job: str = ""
    #: Cloud provider whose notices of reclaimed or interrupted machines are read: `aws`, `gcp` or
    #: `azure`. Empty: none.
    provider: str = ""
    #: Address of the provider's metadata service, if not the usual one.
    provider_url: str = ""

    def __post_init__(self) -> None:
        if self.provider not in ("", "aws", "gcp", "azure"):
            raise ValueError(f"provider is {self.provider!r}; allowed: aws, gcp, azure, or empty")
        if not 1.0 <= self.interval_seconds <= 3600.0:
            raise ValueError(f"interval_seconds is {self.interval_seconds}; allowed: 1 to 3600")
        if not 0.1 <= self.storage_interval_seconds <= 3600.0:
            raise ValueError(
                f"storage_interval_seconds is {self.storage_interval_seconds}; allowed: 0.1 to 3600"
            )
