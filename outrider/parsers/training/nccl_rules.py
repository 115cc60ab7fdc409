"""Rules for NCCL's warnings (NCCL_DEBUG=WARN) and results, and the InfiniBand statuses.

Sources: NCCL 2.10 to 2.30 (transport/net_ib*, misc/socket.cc, misc/ibvwrap.cc, proxy.cc,
bootstrap.cc) and ibv_wc_status of libibverbs. The address in `<ip<port>>` is the peer's bootstrap
address (management network), not that of its InfiniBand adapter.
"""

from typing import Final, NamedTuple

from outrider.parsers.text.rules import Gates, Groups, gate, gated, rule


class IbStatus(NamedTuple):
    """A work completion status and where to look for its cause.

    `blame`: `path` (peer, link or local port), `peer`, `local`, `code` (a bug), or `secondary` (a
    consequence of another error).
    """

    name: str
    blame: str
    meaning: str


#: Status of a device that may not touch the memory which it was given.
LOCAL_PROTECTION: Final = 4
#: Status of a request that no acknowledgement has answered.
RETRIES_EXCEEDED: Final = 12
#: Status number -> status, for those that NCCL's verbs can return.
IB_STATUS: Final[dict[int, IbStatus]] = {
    1: IbStatus(
        "IBV_WC_LOC_LEN_ERR", "code", "a message was longer than the buffer that waited for it"
    ),
    2: IbStatus("IBV_WC_LOC_QP_OP_ERR", "local", "the local queue pair is inconsistent"),
    4: IbStatus("IBV_WC_LOC_PROT_ERR", "local", "local memory was not registered for this access"),
    5: IbStatus(
        "IBV_WC_WR_FLUSH_ERR",
        "secondary",
        "the queue pair was broken already: always a consequence",
    ),
    6: IbStatus("IBV_WC_MW_BIND_ERR", "code", "a memory window could not be bound"),
    7: IbStatus("IBV_WC_BAD_RESP_ERR", "peer", "the peer answered something unexpected"),
    8: IbStatus("IBV_WC_LOC_ACCESS_ERR", "code", "local memory may not be accessed like this"),
    9: IbStatus("IBV_WC_REM_INV_REQ_ERR", "code", "the peer refused the request as invalid"),
    10: IbStatus(
        "IBV_WC_REM_ACCESS_ERR", "code", "the peer's memory may not be accessed like this"
    ),
    11: IbStatus("IBV_WC_REM_OP_ERR", "peer", "the peer could not carry out the operation"),
    12: IbStatus(
        "IBV_WC_RETRY_EXC_ERR",
        "path",
        "no acknowledgement came: the peer is dead, or the link, a switch or a port is",
    ),
    13: IbStatus(
        "IBV_WC_RNR_RETRY_EXC_ERR",
        "peer",
        "the peer is alive but posts no buffers: its host or GPU hangs",
    ),
    21: IbStatus("IBV_WC_GENERAL_ERR", "local", "the device reports a transport error"),
}


def _completion(groups: Groups) -> Groups:
    status = next(name for name in ("status", "status2", "status3") if name in groups)
    return groups | {"status": groups[status]}


_PEER: Final = r"(?P<peer>[\w.:%-]{1,60}(?:<\d{1,5}>)?)"
_COMPLETION: Final = (
    r"Got completion(?: from peer "
    + _PEER
    + r")? (?:with )?(?:error (?P<status>\d{1,3})|status=(?:(?P<status2>\d{1,3})"
    r"|\w{1,40}\((?P<status3>\d{1,3})\)))(?:.{0,160}?vendor[_ ]err[= ](?P<vendor>\d{1,6}))?"
    r"(?:.{0,80}?localGid (?P<local_gid>[0-9a-fA-F:.]{2,50}))?(?:.{0,10}?remoteGids?"
    r"(?:: )?(?P<remote_gid>[0-9a-fA-F:.]{2,50}))?(?:.{0,80}?hca (?P<nic>[\w.-]{1,40}))?"
)

NCCL_GATES: Final[Gates] = (
    gated("ib_completion", "Got completion", _COMPLETION, convert=_completion),
    # The same status in the words of UCX, Open MPI, libfabric and NVSHMEM.
    *(
        gated("ib_completion", text, convert=lambda _: {"status": "12"})
        for text in (
            "ransport retry count exceeded",
            "ransport retry counter exceeded",
            "RETRY EXCEEDED ERROR",
            "Unresponsive receiver",
            "Unresponsive remote",
            "Unreachable remote",
            "UNDELIVERABLE)",
            "ibv_poll_cq failed, status: 12",
        )
    ),
    gated(
        "ib_async",
        " async e",
        r"NET/IB ?: ?(?:(?P<nic>[\w.-]{1,40}):(?P<port>\d{1,3}) )?Got "
        r"(?P<level>non-fatal |fatal )?async (?:error )?event ?: ?(?P<event>[\w /-]{1,60}?)"
        r"(?:\((?P<number>\d{1,3})\))?\s*$",
    ),
    gated(
        "ib_async",
        " async fatal event",
        r"NET/IB ?: ?(?P<nic>[\w.-]{1,40}):(?P<port>\d{1,3}) async fatal event"
        r"(?: on [^:]{1,300})?: (?P<event>[\w /-]{1,60}?)\s*$",
    ),
    *(
        gated(
            "address",
            word,
            r"(?:Using|OOB) (?:\[\d{1,2}\])?[\w.-]{1,20}:\[?"
            r"(?P<address>[\da-fA-F.:]{2,45}?)\]?<0>",
        )
        for word in ("Bootstrap : Using", "Bootstrap: Using", "; OOB ")
    ),
    gate(
        "NCCL WARN",
        rule(
            "ib_recovery",
            "Initiating recovery",
            r"Device (?P<device>\d{1,3}) marked as failed\. Initiating recovery\? "
            r"(?P<answer>Yes|No)",
        ),
        rule(
            "ib_recovery",
            "ecover",
            r"NET/IB.{0,200}?"
            r"(?P<answer>recovered|[Rr]ecovery (?:succeeded|complete\w?|success\w{0,3}|failed))",
        ),
        rule(
            "ib_call",
            "Call to ibv_",
            r"Call to (?P<call>ibv_\w{1,40}) failed with(?: error)? ?(?P<error>[^,]{0,120})"
            r"(?:.{0,60}?\bdev (?P<nic>[\w.-]{1,40}?)(?::(?P<port>\d{1,3}))?\b)?"
            r"(?:.{0,200}?remote GID (?P<remote_gid>[0-9a-fA-F:.]{2,50}))?",
        ),
        rule(
            "ib_call",
            "ibv_",
            r"(?P<call>ibv_\w{1,40})(?:\(\))? failed with(?: error)? ?(?P<error>.{0,120})",
        ),
        rule("ib_call", "Call to ibv_", r"Call to (?P<call>ibv_\w{1,40}) failed"),
        rule("shm_full", "No space left on device"),
        rule("shm_full", "failed to extend"),
        rule("ib_call", "NET/OFI", r"NET/OFI .{0,160}(?:RC: -|failed: )"),
        rule("code_mismatch", "essage truncated"),
        rule("code_mismatch", "posted incorrect receive info"),
        rule("code_mismatch", "collective mismatch error"),
        rule(
            "peer_closed",
            "Connection closed by remote peer",
            r"Connection closed by remote peer " + _PEER,
        ),
        rule(
            "peer_reset",
            "Call to ",
            r"Call to (?P<call>recv|send)(?: from| to)? "
            + _PEER
            + r" failed ?: ?(?P<error>.{0,80})",
        ),
        rule(
            "peer_connect",
            "onnect",
            r"(?:Connect to|socketPollConnect to|connect to) "
            + _PEER
            + r" .{0,40}?(?:failed|exceeded|error|returned)(?P<error>.{0,80})",
        ),
        rule("connecting_frame", "progressing operation=Connect"),
        rule("teardown", "failed", r"failed ?: (?:Connection reset by peer|Broken pipe)"),
        rule("teardown", "Connection closed by remote peer"),
        rule("peer_connect", "exceeded error retry count"),
        rule("config_network", "no socket interface found"),
        rule("config_network", "No interface found in the same subnet"),
        rule("config_version", "version mismatch"),
        rule(
            "local_peer_died",
            "Could not receive type from localRank",
            r"from localRank (?P<local_peer>-?\d{1,4})",
        ),
        rule(
            "local_peer_died",
            "Failed to execute operation",
            r"Failed to execute operation \w{1,30} from rank (?P<local_peer>-?\d{1,7})",
        ),
        rule("local_peer_died", "Accept failed"),
        rule(
            "shm_full",
            "shared memory",
            r"(?:[Ee]rror|[Ff]ailed).{0,80}shared memory|shared memory.{0,80}(?:No space|failed)",
        ),
        rule("nccl_warn", "NCCL WARN", r"NCCL WARN (?P<message>.{1,200})"),
    ),
    # NCCL prints the way of a system or remote error through its source files.
    *(
        gate(f"INFO {name}.cc:", rule("connecting_frame", " -> ", r"\.cc:\d{1,5} -> [26]\b"))
        for name in ("init", "bootstrap", "transport")
    ),
    # PyTorch repeats NCCL's last warning without its prefix.
    gated("peer_closed", "closed by remote peer", "closed by remote peer " + _PEER),
    gated("ib_call", "Call to ibv_", r"Call to (?P<call>ibv_\w{1,40}) failed"),
    gate(" ibv_", rule("ib_call", "UCX ", r"ERROR .{0,20}(?P<call>ibv_\w{1,40})\(")),  # UCX
    gate("UCX  ERROR", rule("ib_call", "Input/output error")),  # of the network, not of storage
    gate("shared memory segment", rule("shm_full", "Error while creating shared memory")),
    gate("shm/nccl-", rule("shm_full", "failed to extend"), rule("shm_full", "Could not map")),
    gate("Call to recv from", rule("peer_reset", "failed", "Call to recv from " + _PEER)),
    gated("connected", "Init COMPLETE"),
    gate("socketStartConnect", rule("peer_connect", "failed", "Connect to " + _PEER)),
    *(
        gate("nccl" + code, rule("nccl_error", code, r"\bnccl(?P<code>" + code + r"\w{0,20})"))
        for code in ("RemoteError", "SystemError", "InternalError", "UnhandledCudaError", "Invalid")
    ),
    gated(
        "nccl_error",
        "remote process exited",
        r"(?P<code>remote process exited) or there was a network error",
    ),
    gated("nccl_error", "unhandled ", r"unhandled (?P<code>cuda|system) error"),
    gated("nccl_error", "NCCL error: internal", r"error: (?P<code>internal) error"),
    gate(", internal error", rule("nccl_error", "NCCL error in", r", (?P<code>internal) error")),
    gated("nccl_error", "NCCL Error 3: ", r"3: (?P<code>internal) error"),
    # nccl-tests, and programs that have copied its check
    gate(
        "NCCL failure ",
        rule("nccl_error", "'", r" '(?P<code>internal) error"),
        rule("nccl_error", " 'invalid usage", convert=lambda _: {"code": "InvalidUsage"}),
    ),
)
