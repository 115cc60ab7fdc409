"""Rules for PyTorch's process groups, gloo, the TCP store and torchelastic.

Sources: PyTorch 2.0 to 2.13 (ProcessGroupNCCL, the desync report of TraceUtils, c10d TCPStore,
elastic agent and multiprocessing API), gloo's TCP transport, and the rank monitor of NVIDIA
Resiliency Extension. The rank that prints a time-out waited for another one; consumers of the
records decide which rank caused it.
"""

from typing import Final

from outrider.parsers.text.rules import Gates, Groups, gate, gated, parse_ranks, rule

#: The process group of a watchdog line: `[PG ID 2 PG GUID 7(tp_1) Rank 5]` (2.5 and later), `[PG 2
#: (tp_1) Rank 5]`, `[PG 2 Rank 5]`.
_GROUP: Final = (
    r"(?:\[PG (?:ID \d{1,6} PG GUID )?(?P<group>[\w.:-]{1,80}) ?(?:\((?P<desc>[^)]{1,80})\))? "
    r"Rank \d{1,7}\].{0,80}?)?"
)
_ENQUEUED: Final = (
    _GROUP + r"(?:(?:at NCCL work|at work|work sequence id): (?P<seq>\d{1,18}),? ?"
    r"(?:PG status: )?)?[Ll]ast enqueued (?:NCCL )?work: (?P<enqueued>-?\d{1,18}), last completed "
    r"(?:NCCL )?work: (?P<completed>-?\d{1,18})"
)


def _with_ranks(groups: Groups) -> Groups | None:
    """Reject a line whose list of ranks is empty."""
    return groups if parse_ranks(groups["ranks"]) else None


_WATCHDOG: Final[Gates] = (
    gate(
        "atchdog ca",
        rule(
            "watchdog_timeout",
            "collective operation timeout",
            _GROUP + r"WorkNCCL\((?:(?:SeqNum|OpId)=(?P<seq>\d{1,18}), )?OpType=(?P<op>\w{1,40})"
            r"(?:, TensorShape=\[[\d, ]{0,200}\])?(?:, NumelIn=\d{1,18}, NumelOut="
            r"(?P<numel_out>\d{1,18}))?, Timeout\(ms\)=(?P<timeout_ms>\d{1,12})\)"
            r"(?: ran for (?P<elapsed_ms>\d{1,15}) milliseconds)?",
        ),
        rule("watchdog_timeout", "collective operation timeout"),  # the rest of the line is cut off
    ),
    gated(
        "watchdog_stuck",
        "watchdog got stuck",
        r"watchdog got stuck for (?P<seconds>\d{1,9}) seconds",
    ),
    # The rules for CUDA errors come first, so a CUDA error inside a teardown line is found.
    gated("teardown", "terminated with exception"),
    gate(
        "ast enqueued",
        rule(
            "dump_signal",
            "dump signal",
            _GROUP
            + r"dump signal .{0,60}?from\s+rank (?P<from_rank>\d{1,7}).{0,200}?[Ll]ast enqueued "
            r"(?:NCCL )?work: (?P<enqueued>-?\d{1,18}), last completed (?:NCCL )?work: "
            r"(?P<completed>-?\d{1,18})",
        ),
        rule("watchdog_status", "ast enqueued", _ENQUEUED),
    ),
    gated(
        "dump_signal",
        "dump signal",
        r"dump signal .{0,60}?from\s+(?:rank (?P<from_rank>\d{1,7})|this local rank"
        r"|another rank)",
    ),
    gated("monitor_timeout", "Heartbeat monitor timed out"),
    gated(
        "section_timeout",
        "Did not get ",
        r"Did not get (?:initial|subsequent) heartbeat"
        r"(?:\. Waited (?P<seconds>[\d.]{1,12}) seconds)?",
    ),
    gated(
        "section_timeout",
        "has been open for",
        r"Section '(?P<section>[\w.-]{1,60})' has been open for (?P<seconds>[\d.]{1,12})",
    ),
    gated("gil_hang", "acquire GIL", r"Could not acquire GIL within \d{1,6} ms"),
    gated("watchdog_blocking_wait", "timed out in blocking wait"),
    gate("NCCL operations have failed or timed out", rule("teardown", "have failed or timed out")),
    gate("avoid data inconsistency", rule("teardown", "taking the entire process down")),
    gated("teardown", "async exception"),
    gated("teardown", "was aborted on rank"),
    gated(
        "init_store_error",
        "retrieving ncclUniqueId",
        r"setting up NCCL communicators? and retrieving ncclUniqueId.{0,400}got error",
    ),
)

_DESYNC: Final[Gates] = (
    gated(
        "desync_unfinished",
        "joined but didn't",
        r"\[(?P<ranks>[\d, -]{1,2000})\] joined but didn't finish collective #"
        r"(?P<seq>\d{1,18})",
        convert=_with_ranks,
    ),
    gated(
        "desync_never",
        "never joined any",
        r"ranks \[(?P<ranks>[\d, -]{1,2000})\].{0,120}never joined any",
        convert=_with_ranks,
    ),
    gated(
        "desync_missing",
        "didn't join collective",
        r"\[(?P<ranks>[\d, -]{1,2000})\] finished collective #(?P<finished>\d{1,18}), "
        r"but didn't join collective #(?P<seq>\d{1,18})",
        convert=_with_ranks,
    ),
    gated(
        "desync_timeout",
        "Timeout at collective",
        r"\[(?P<rank>\d{1,7})\] Timeout at collective: (?P<op>\w{1,40}), #(?P<seq>\d{1,18})",
    ),
    gated(
        "desync_never",
        "are the lagging ranks",
        r"ranks \[(?P<ranks>[\d, -]{1,2000})\] are the lagging ranks",
        convert=_with_ranks,
    ),
    gate(
        "ollective",
        rule(
            "collective_mismatch",
            "ismatch",
            r"(?:Detected mismatch between collectives on ranks|collectives? (?:type )?mismatch"
            r"|[Mm]ismatched collectives?)"
            r"(?:.{0,200}?Rank (?P<rank>\d{1,7}) is running collective)?",
        ),
    ),
)

_GLOO: Final[Gates] = (
    gate(
        " by peer",
        rule(
            "gloo_closed",
            "gloo",
            r"Connection (?P<how>closed|reset) by peer \[?(?P<peer>[\w.:-]{1,60}?)\]?:\d{1,5}",
        ),
        rule(
            "gloo_closed",
            "gloo",
            r"Read error \[?(?P<peer>[\w.:-]{1,60}?)\]?:\d{1,5}: Connection (?P<how>reset) by peer",
        ),
        rule(
            "gloo_closed",
            "Connection closed by peer",
            r"Connection (?P<how>closed) by peer \[(?P<peer>[\w.:-]{1,60})\]:\d{1,5}",
        ),
        rule(
            "gloo_closed",
            "Read error",
            r"Read error \[(?P<peer>[\w.:-]{1,60})\]:\d{1,5}: Connection (?P<how>reset) by peer",
        ),
    ),
    gate(
        "Timed out waiting",
        rule(
            "gloo_timeout",
            "operation to complete",
            r"Timed out waiting (?P<ms>\d{1,12})ms for (?P<side>recv|send) operation",
        ),
    ),
    gated("gloo_secondary", "timeout caused pair closure"),
    gate("op.preamble.length", rule("collective_mismatch", "<= op.nbytes")),
    gate(
        "monitoredBarrier",
        rule(
            "barrier_missing",
            "failed to pass",
            r"Ranks? (?P<ranks>[\d, -]{1,2000}?) failed to pass monitoredBarrier",
            convert=_with_ranks,
        ),
        rule(
            "barrier_timeout",
            "timed out in",
            r"Rank (?P<rank>\d{1,7}).{0,80}timed out in monitoredBarrier",
        ),
        rule("barrier_timeout", "received errors", r"Rank (?P<rank>\d{1,7}) successfully reached"),
    ),
)

_STORE: Final[Gates] = (
    gated("store_lost", "recvValue failed"),
    gated("store_lost", "sendBytes failed"),
    gate("failed to recv, got", rule("store_lost", "failed to recv, got 0 bytes")),
    gated(
        "store_unreachable",
        "client socket has timed out",
        r"timed out after (?:(?P<ms>\d{1,9})ms|\d{1,9}s) while trying to connect to "
        r"\(?(?P<peer>[^,)]{1,120})(?:, |:)\d{1,5}",
    ),
    gated(
        "store_timeout",
        "wait timeout after",
        r"wait timeout after \d{1,9}ms, keys: (?P<key>\S{1,200})",
    ),
    gate("keep-alive heartbeat", rule("store_lost", "RendezvousConnectionError")),
    gate("shutdown the rendezvous", rule("rendezvous_end", "failed to shutdown")),
    gate("waitForInput: ", rule("store_timeout", "timed out after")),
    gated("store_timeout", "Socket Timeout"),
)

_ELASTIC: Final[Gates] = (
    gated(
        "elastic_exit",
        "(exitcode: ",
        r"failed \(exitcode: (?P<exitcode>-?\d{1,4})\) local_rank: (?P<local_rank>\d{1,4})"
        r"(?: \(pid: (?P<pid>\d{1,9})\))?",
    ),
    gate(
        "closing signal",
        # The launcher passes on what it received; its own order to stop is SIGTERM.
        rule("signal_received", "SIG", r"closing signal (?P<signal>SIGHUP|SIGINT)"),
        rule(
            "elastic_closing",
            "closing signal",
            r"Sending process (?P<pid>\d{1,9}) closing signal (?P<signal>\w{1,12})",
        ),
    ),
    gated(
        "elastic_exit",
        "terminated with ",
        r"process (?P<local_rank>\d{1,4}) terminated with "
        r"(?:exit code (?P<exitcode>\d{1,3})|signal (?P<reason>SIG[A-Z]{3,4}))",
    ),
    gated("elastic_exit", "died with <Signals", r"died with <Signals\.(?P<reason>SIG[A-Z]{3,4})"),
    gated("elastic_closing", "Unable to shutdown process"),
    gated(
        "elastic_stuck",
        "did not exit after",
        r"Process (?P<pid>\d{1,9}) did not exit after (?P<signal>\w{1,12}) within",
    ),
    gated(
        "signal_received",
        "got signal",
        r"Process (?P<agent_pid>\d{1,9}) got signal: (?P<signal>\d{1,3})",
    ),
    gated(
        "signal_received",
        "death signal",
        r"Received (?:Signals\.)?(?P<signal>\w{1,20}) death signal",
    ),
    gate(
        "will restart worker group",
        rule("elastic_restart", "Worker group"),
        rule("elastic_membership", "Detected"),
    ),
    gated("attempt", "Starting worker group"),
    gated("elastic_root", "Root Cause (first observed"),
    # Fields of the ChildFailedError block, one a line; consumers join them.
    gated(
        "elastic_field",
        "exitcode  : ",
        r"exitcode  : (?P<exitcode>-?\d{1,4}) \(pid: (?P<pid>\d{1,9})\)",
    ),
    gate(
        "      : ",
        rule("elastic_field", "host ", r"host      : (?P<node>[\w.-]{1,253})"),
        rule("elastic_field", "time ", r"time      : (?P<time>[\d:_-]{19})"),
        rule(
            "elastic_field",
            "rank ",
            r"rank      : (?P<rank>\d{1,7}) \(local_rank: (?P<local_rank>\d{1,4})\)",
        ),
    ),
)

#: The macros with which extensions check the results of CUDA and its libraries.
_EXTENSIONS: Final[Gates] = (
    gate(
        "_STATUS_SUCCESS (",
        rule("cuda_error", " vs. ", r"vs\. 0\)[ :]{1,4}(?P<error>CU[A-Z]{3,6}_STATUS_\w{3,40})"),
    ),
    gate(
        "cudaCheckError() ",
        rule("cuda_oom", ": out of memory"),
        rule("cuda_error", "failed", r"failed(?: at \S{1,300})? : (?P<error>[a-zA-Z].{3,160})"),
    ),
)

TORCH_GATES: Final[Gates] = _WATCHDOG + _DESYNC + _GLOO + _STORE + _ELASTIC + _EXTENSIONS
