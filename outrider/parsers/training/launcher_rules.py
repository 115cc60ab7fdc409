"""Rules for log lines about a job's start, and for launchers' reports of process exits.

A launcher often names machine and process in lines of their own, below or above the line that says
what happened: those give records `process_place`.

Sources: Ray (`raylet`, `ray.exceptions`, memory monitor), XLA's coordination service, Open MPI
(`orted`, `prted`, `mpirun`), DeepSpeed's `launch.py`, `kubectl describe` and Kubernetes' events;
NCCL's `init.cc` and `socket.cc`; c10d's stores; gloo.
"""

from typing import Final

from outrider.parsers.text.rules import Gates, Groups, gate, gated, rule


def _as_signal(groups: Groups) -> Groups:
    """Write the signal that ended a process as its exit code."""
    groups["exitcode"] = f"-{groups.pop('signal')}"
    return groups


_RAY: Final[Gates] = (
    gated(
        "host_oom", "node running low on memory", r"low on memory(?:.{0,80}IP: (?P<node>[\d.]+))?"
    ),
    gated(
        "host_oom",
        "killed due to memory pressure",
        r"\b[1-9]\d{0,5} Workers \(tasks / actors\) killed",
    ),
    gated("process_place", "Memory on the node (IP: ", r"\(IP: (?P<node>[\d.]{7,15})"),
    gate("because its node has died", rule("node_failure", "node has died")),
    gate(
        "marked dead because the ",
        rule("node_failure", "marked dead", r"(?:address|ip): (?P<node>[\w.-]{1,120})"),
        rule("node_failure", "heartbeats"),
    ),
    gate("because its worker process has died", rule("killed", "worker process has died")),
    gated(
        "killed",
        "A worker died or was killed",
        r"system error(?:.{0,800}Worker IP address: (?P<node>[\d.]+))?",
    ),
    gated("process_place", "\tip: ", r"^\s+ip: (?P<node>[\d.]{7,15})\s*$"),
    gated("process_place", "\tpid: ", r"^\s+pid: (?P<pid>\d{1,9})\s*$"),
    gated("process_place", "   ip: ", r"^\s+ip: (?P<node>[\d.]{7,15})\s*$"),
)

_JAX: Final[Gates] = (
    gated("peer_lost", "heartbeat timeout", r"/task:(?P<rank>\d{1,7})\b.{0,40}heartbeat timeout"),
    # Below a barrier's time-out, each task that did not reach it has a line.
    gated(
        "absent_rank",
        "/job:jax_worker/",
        r"(?:^|\s)/job:\w{1,40}/replica:\d{1,4}/task:(?P<ranks>\d{1,7})\s*$",
    ),
    gate(
        "Barrier timed out",
        rule("start_failed", "PjRT_Client_Connect", r"Barrier timed out"),
        rule("start_failed", "tasks_to_register", r"Barrier timed out"),
        rule("barrier_timeout", "Barrier timed out"),
    ),
)

_SLURM: Final[Gates] = (
    gated(
        "node_failure",
        " not responding",
        r"(?:error: |^)Nodes (?P<node>[\w.\[\],-]{1,120}) not responding",
    ),
    gated(
        "node_failure", "due to failure of node", r"due to failure of node (?P<node>[\w.-]{1,120})"
    ),
)

_MPI: Final[Gates] = (
    gate("waiting for remainder of ranks", rule("barrier_timeout", "remainder of ranks")),
    gate(
        "processes exited with non-zero status",
        rule("task_exit", "non-zero status", convert=lambda _: {"exitcode": "1"}),
    ),
    # MPICH's Hydra, which Intel MPI uses too. It prints a signal's number as the exit code.
    gate(
        "EXIT CODE: ",
        rule("task_exit", "= ", r"= +EXIT CODE: (?P<signal>9|11|15)\b", convert=_as_signal),
        rule("task_exit", "= ", r"= +EXIT CODE: (?P<exitcode>\d{1,3})"),
    ),
    gate(
        "KILLED BY SIGNAL: ",
        rule("task_exit", "= ", r"= +KILLED BY SIGNAL: (?P<signal>\d{1,2})", convert=_as_signal),
    ),
    gate("process has unexpectedly disconnected", rule("peer_lost", "MPI communication peer")),
    gated("teardown", "Horovod has been shut down"),
    gated(
        "task_exit",
        "exited on signal",
        r"process rank (?P<rank>\d{1,7}) with PID (?:(?P<pid>\d{1,9})|\S{1,12}) "
        r"on node (?P<node>[\w.-]{1,120}) exited on signal (?P<signal>\d{1,2})",
        convert=_as_signal,
    ),
    gate(
        "has lost communication with a remote daemon",
        rule("node_failure", "lost communication"),
    ),
    gated(
        "node_failure", "Remote daemon: ", r"Remote daemon: .{0,60} on node (?P<node>[\w.-]{1,253})"
    ),
)

_DEEPSPEED: Final[Gates] = (
    gated(
        "elastic_exit",
        "exits with return code = ",
        r"exits with return code = (?P<exitcode>-?\d{1,3})",
    ),
)

_LIGHTNING: Final[Gates] = (
    gated(
        "elastic_exit",
        "Child process with PID",
        r"PID (?P<pid>\d{1,9}) terminated with code (?P<exitcode>-?\d{1,3})",
    ),
)

_PADDLE: Final[Gates] = (
    gated(
        "elastic_exit",
        " status failed cmd ",
        r"Container rank (?P<rank>\d{1,7}) .{0,2000} code (?P<exitcode>-?\d{1,3}) log ",
    ),
)

_COMPOSER: Final[Gates] = (
    gated(
        "elastic_exit",
        "crashed with exit code",
        r"Rank (?P<rank>\d{1,7}) crashed with exit code (?P<exitcode>-?\d{1,3})",
    ),
)

_KUBERNETES: Final[Gates] = (
    gate(
        "[DiskPressure]",
        rule("pod_pressure", "condition", r"\[(?P<resource>DiskPressure)\]"),
    ),
    gated("process_place", "Node: ", r"^Node: {2,}(?P<node>[\w.-]{1,253})/"),
    gated(
        "host_oom", "System OOM encountered", r"(?:node/(?P<node>[\w.-]{1,253}).{0,40})?System OOM"
    ),
    gate(
        "OOMKilling",
        rule(
            "host_oom", "Killed process", r"OOMKilling\s+node/(?P<node>[\w.-]{1,253}).{0,80}Killed"
        ),
    ),
)

#: Words of a failed attempt to connect that point to firewall, interface or address.
_REFUSED: Final = (
    r"(?P<why>No route to host|Connection refused|Network is unreachable"
    r"|Name or service not known|Temporary failure in name resolution)"
)

#: A warning only says that the next address is tried, or that a library does without.
_NO_WARNING: Final = r"^(?!.{0,60}(?:\[W|WARN)|.*:\d{1,7}: \w{0,60}Warning: )"

_START: Final[Gates] = (
    # Functions in a traceback that run only while the processes first connect.
    *(
        gated("starting_frame", name, rf", in \w{{0,20}}{name}|\.{name}\w+\(")
        for name in (
            "init_process_group",
            "_rendezvous_handler",
            "_create_c10d_store",
            "_initialize_workers",
            "_verify_param",
            "_verify_model",
            "_sync_module_states",
            "_sync_params_and_buffers",
        )
    ),
    *(
        gated("port_in_use", text, _NO_WARNING + r".*?(?::(?P<port>\d{2,5}) .{0,30}?)?" + text)
        for text in ("ddress already in use", "EADDRINUSE", "another process is utilizing it")
    ),
    gated("start_failed", "no socket interface found"),
    *(
        gate(
            text,
            rule(
                "peer_connect",
                "onnect",
                r"[Cc]onnect(?:ion)?(?:\(\))? to \[?(?P<peer>[\w.:%-]{1,60}?(?:<\d{1,5}>)?)"
                r"\]?[ :,].{0,80}?" + _REFUSED,
            ),
        )
        for text in ("No route to host", "Connection refused", "Network is unreachable")
    ),
    *(
        gated("start_failed", text, _NO_WARNING + "(?!.*(?:HTTP|urlopen))")
        for text in ("Name or service not known", "Temporary failure in name resolution")
    ),
)

LAUNCHER_GATES: Final[Gates] = (
    _RAY
    + _JAX
    + _SLURM
    + _MPI
    + _DEEPSPEED
    + _LIGHTNING
    + _COMPOSER
    + _PADDLE
    + _KUBERNETES
    + _START
)
