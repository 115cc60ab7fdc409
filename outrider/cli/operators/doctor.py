"""Checks of `outrider doctor`: whether Outrider's services can work on this machine.

A check changes nothing, except for a file of its own that it deletes again. It yields results with
the state `ok`, `warn`, `fail` or `unknown`; what is unknown is never shown as healthy, and every
failure comes with its fix.
"""

import asyncio
import contextlib
import difflib
import errno
import http.client
import itertools
import os
import secrets
import shlex
import socket
import ssl
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from detectors.ledger.views import StatusView, read_view
from detectors.witness.api.client import Client, RefusedError, is_listening, stated_reason
from outrider.base.errors import InputError, OutriderError
from outrider.base.plurals import counted
from outrider.base.shell_commands import outrider_command
from outrider.base.system.addresses import is_loopback
from outrider.base.system.safe_paths import check_folder
from outrider.base.system.service_start import bind_error, write_error
from outrider.base.system.site_commands import scontrol
from outrider.base.system.tls import Validity, accepts_host, server_context, validity_of
from outrider.base.units import size_text, utc_text
from outrider.config.agent import AgentSection
from outrider.config.alerts import AlertsConfig
from outrider.config.fleet import FleetSection
from outrider.config.ledger import LedgerSection
from outrider.config.security import SecuritySection
from outrider.config.site import Config, site_policy, site_timeouts
from outrider.config.snapshots import SnapshotsSection
from outrider.config.witness import Member, WitnessSection
from outrider.model import timeout_order
from outrider.model.coverage import (
    REASON_CHARS_MAX,
    CollectorCondition,
    CollectorStatus,
    Coverage,
    collector_gaps,
    host_list,
)
from outrider.model.fleet import Node
from outrider.model.site_health import HealthCheck
from outrider.own_packages import module_command
from outrider.protocol.credentials import AgentCredential
from outrider.protocol.probes import address_family
from outrider.protocol.wire import (
    HEARTBEAT_VERSION,
    NODE_HEADER,
    NONCE_BYTES,
    TRIAL_ACCEPTED,
    TRIAL_PREFIX,
    UNREADABLE,
    Heartbeat,
    pack_heartbeat,
    probe_answer,
    probe_question,
    trial_id,
)
from outrider.witness_client import WitnessConnection

#: Webhook type that only a target can carry out, except for jobs that `outrider run` started.
RESTART: Final = "job.restart.requested"
#: Slower answers of a witness make its votes late, seconds.
WITNESS_SECONDS_MAX: Final = 0.5
#: Later wake-ups mean that the machine is too busy for one heartbeat a second, seconds.
LAG_SECONDS_MAX: Final = 0.1
#: Receive buffer that a witness needs for each node, bytes.
RECEIVE_BYTES_PER_NODE: Final = 1024
#: Timeout of a TLS handshake, seconds; it takes milliseconds.
HANDSHAKE_SECONDS: Final = 3.0
#: Free space that a snapshot folder needs: less is too little for any real model.
FREE_BYTES_MIN: Final = 1 << 30
#: How long a check in a process of its own may take, seconds; the collectors' own limit is 12.
CHILD_SECONDS: Final = 60.0
#: Types of file systems that are in memory.
MEMORY_FILE_SYSTEMS: Final = frozenset({"tmpfs", "ramfs", "hugetlbfs"})

#: How long a trial heartbeat, and the answer of an agent that is starting, are waited for, seconds.
ARRIVAL_SECONDS: Final = 3.0
AGENT_START_SECONDS: Final = 15.0
REPAIR: Final = "repair the node before it gets work (docs/how-to/repair.md)"
RENEW: Final = "install a valid certificate, its key and its authority (docs/how-to/tls.md)"
OWN_FOLDER: Final = "make it writable for this user, or choose another folder in"

CheckState = Literal["ok", "warn", "fail", "unknown"]


@dataclass(frozen=True, slots=True)
class CheckResult:
    """Result of one check. `fix`: what to do about a failure."""

    check: str
    state: CheckState
    text: str
    fix: str = ""

    def __post_init__(self) -> None:
        assert self.fix or self.state != "fail", f"the failure of {self.check} has no fix"


@dataclass(frozen=True)
class CheckedNode:
    """What is checked: the configuration, and this node's entry in it.

    Attributes:
        name: of the node that this machine is configured as; None: it is no node.
        node: None if the configuration has no such node.
    """

    config: Config
    node: Node | None
    name: str | None

    @cached_property
    def local_witnesses(self) -> list[Member]:
        """The witnesses that have an address of this machine."""
        members = self.config.get(WitnessSection).members
        return [member for member in members if _address_error(member.address) is None]

    @cached_property
    def is_gpu_node(self) -> bool:
        """Whether this machine was named as a node, or has a node's credential and no witness."""
        credential = self.config.get(SecuritySection).node_credential_file
        is_enrolled = bool(credential) and not _is_absent(Path(credential))
        return self.name is not None or (is_enrolled and not self.local_witnesses)

    @cached_property
    def is_before_first_start(self) -> bool:
        """Whether this is a machine of witnesses of which none has run, or runs."""
        state = Path(self.config.get(WitnessSection).state_dir)
        return bool(self.local_witnesses) and all(
            _is_absent(state / member.name) and not _is_listening(member)
            for member in self.local_witnesses
        )

    @cached_property
    def site(self) -> StatusView | None:
        """What the witnesses report; None: none runs, or this machine may not ask."""
        if self.is_before_first_start:
            return None
        try:
            return read_view(StatusView, Client(self.config, HANDSHAKE_SECONDS).get("/v1/status"))
        except OutriderError:
            return None


def run_checks(config: Config, name: str | None) -> Iterator[CheckResult]:
    """Run every check; the first failure often explains the later ones.

    Args:
        name: of this node; None: the host name, if the fleet has it.
    """
    nodes = {node.node: node for node in config.get(FleetSection).nodes}
    if name is None and socket.gethostname() in nodes:
        name = socket.gethostname()
    checked = CheckedNode(config, nodes.get(name or ""), name)
    if checked.is_gpu_node and checked.node is None:
        yield from check_node(checked)  # the other checks would blame credentials and witnesses
        return
    for check in (
        check_mode,
        check_targets,
        check_paging,
        check_senders,
        check_timeouts,
        check_node,
        check_secrets,
        check_identity,
        check_witnesses,
        check_state_folders,
        check_connections,
        check_certificates,
        check_memory_folder,
        check_snapshot_folder,
        check_ports,
        check_gpus,
        check_collectors,
        check_coverage,
        check_health,
        check_lag,
        check_receive_buffer,
    ):
        yield from check(checked)


def run_burn_in(
    config: Config, name: str | None, load: str, seconds: float
) -> Iterator[CheckResult]:
    """Run every check, then watch the node under load. `name` None: the host's name.

    Raises:
        InputError: `load` is not a command.
    """
    from detectors.inspect.reports.burn_in import BurnIn

    try:
        program, *arguments = shlex.split(load)
    except ValueError:
        raise InputError("is not a command", key="--load") from None
    name = name or socket.gethostname()
    yield from run_checks(config, name)

    def progress(passed: float) -> None:
        if sys.stderr.isatty():
            print(f"burn-in: {passed:.0f} s of at least {seconds:g} s", file=sys.stderr)

    gpus = sum(node.gpus for node in config.get(FleetSection).nodes if node.node == name)
    burn_in = BurnIn(Path(str(config.path)), name, gpus)
    failures = asyncio.run(burn_in.run([program, *arguments], seconds, progress))
    yield from (CheckResult("burn-in", "fail", text, REPAIR) for text in failures)
    if not failures:
        yield CheckResult("burn-in", "ok", f"no fault under `{load}`")


# --- the configuration ---


def check_mode(checked: CheckedNode) -> Iterator[CheckResult]:
    """Report what Outrider may do by itself."""
    mode = site_policy(checked.config).mode or "observe"
    meaning = {
        "observe": "actions are only recorded",
        "advise": "actions need an operator's approval",
        "act": "actions are carried out within the policy's limits",
    }
    if checked.site is not None and checked.site.mode not in ("", mode):
        text = f"the site runs in mode {checked.site.mode}, but this file has {mode}"
        yield CheckResult(
            "mode", "warn", text, "give all machines the same file, and restart the witnesses"
        )
    else:
        yield CheckResult("mode", "ok", f"{mode}: {meaning[mode]}")


def check_targets(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check that restarts are delivered to something, unless the mode is `observe`."""
    mode = site_policy(checked.config).mode or "observe"
    if mode == "observe":
        return
    alerts = checked.config.get(AlertsConfig)
    targets: tuple[Any, ...] = (
        *alerts.targets,
        *alerts.slurm,
        *alerts.kubernetes,
        *alerts.hosts,
        *alerts.commands,
        *alerts.extensions,
    )
    names = [target.name for target in targets if not target.types or RESTART in target.types]
    if names:
        yield CheckResult("targets", "ok", f"jobs are restarted by {', '.join(names)}")
    else:
        text = (
            f"mode {mode}, but no target in [alerts] takes {RESTART}: "
            "only jobs that `outrider run` started are restarted"
        )
        yield CheckResult("targets", "warn", text)


def check_paging(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check that confirmed incidents are sent somewhere."""
    policy = site_policy(checked.config)
    mode = policy.mode
    if mode == "observe" and not policy.notify:
        fix = "remove notify = false from [site]"
        yield CheckResult("pages", "warn", "mode observe sends no incident", fix)
        return
    alerts = checked.config.get(AlertsConfig)
    names = [
        target.name
        for group in (alerts.alertmanagers, alerts.notify, alerts.targets, alerts.commands)
        for target in group
        if not target.types or "incident.confirmed" in target.types
    ]
    if names:
        yield CheckResult("pages", "ok", f"incidents are sent to {', '.join(names)}")
    else:
        text = (
            f"mode {mode}, but no one is notified of incidents: "
            "add [[alerts.alertmanagers]] or [[alerts.notify]]"
        )
        yield CheckResult("pages", "warn", text)


def check_senders(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check that a deliverer here has the packages and secrets of all its targets."""
    path = checked.config.path
    if path is None or not checked.local_witnesses:
        return
    command = [*module_command("alerts.check_targets"), str(path)]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, check=False, timeout=CHILD_SECONDS
        )
    except subprocess.TimeoutExpired:
        yield CheckResult("deliverer", "unknown", f"no result within {CHILD_SECONDS:g} s")
        return
    reason = done.stderr.strip().rpartition("\n")[2]
    test = outrider_command("test", config=path)
    if "ModuleNotFoundError" in reason:
        yield CheckResult("deliverer", "unknown", f"it is not installed here: {reason}")
    elif done.returncode:
        fix = f"correct that target of [alerts], then send a test message: {test}"
        yield CheckResult("deliverer", "fail", f"it would not start: {reason}", fix)
    elif names := done.stdout.strip():
        yield CheckResult("deliverer", "ok", f"it is set up for {names}; to try them: {test}")


def check_timeouts(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check the order of the time-outs of the site, of Slurm, and of NCCL in this environment."""
    site = site_timeouts(checked.config)
    slurm = scontrol("show", "config") if checked.config.get(AlertsConfig).slurm else ""
    warnings = [
        *timeout_order.site_warnings(site),
        *timeout_order.environment_warnings(site, os.environ),
        *timeout_order.slurm_warnings(site, slurm),
    ]
    if site.acts:
        warnings += timeout_order.collective_warnings(site, "nccl", timeout_order.NCCL_SECONDS)
    yield from (CheckResult("time-outs", "warn", text) for text in warnings)
    if not warnings:
        text = f"a silent node is lost after {site.lost_seconds:g} s; no time-out fires before"
        yield CheckResult("time-outs", "ok", text)


def check_node(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check that the node is configured, with an address of this machine."""
    name = checked.name
    if not checked.is_gpu_node:
        text = (
            f"{socket.gethostname()} is not in [fleet] and no --node is given: no agent is checked"
        )
        yield CheckResult("node", "unknown", text)
        return
    if checked.node is None:
        name = name or socket.gethostname()
        names = [node.node for node in checked.config.get(FleetSection).nodes]
        text = f"{name} is not in [fleet], which has {host_list(names) or 'no nodes'}"
        close = difflib.get_close_matches(name, names, 1)
        fix = "give the agent and doctor this machine's name in [fleet] with --node"
        fix += f" (did you mean {close[0]}?)" if close else ""
        yield CheckResult("node", "fail", text, f"{fix}, or add it to [[fleet.nodes]]")
        return
    address = checked.node.address
    if not address:
        text = f"{name} has no address in [fleet]: it cannot be probed"
        yield CheckResult("node", "fail", text, f"add `address` to the [[fleet.nodes]] of {name}")
    elif (reason := _address_error(address)) is not None:
        text = f"{name}: {address} is not an address of this machine ({reason})"
        yield CheckResult("node", "fail", text, f"run this on {name}, or correct its `address`")
    else:
        yield CheckResult("node", "ok", f"{name} at {address}")


def check_secrets(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check the secrets of a node, and those of witnesses and operators that are here."""
    security = checked.config.get(SecuritySection)
    files: list[tuple[str, Callable[[], object]]] = []
    copy = "copy it from a witness's machine; its owner must be this user, and its mode 600"
    enroll = _enroll_fix(checked)
    fixes = {"node's credential": enroll}
    if security.node_credential_file:
        if checked.name is not None:
            node = checked.name
            files.append(("node's credential", lambda: security.agent_credential(node)))
    elif security.node_key_file and not (security.agent_token_file or security.heartbeat_key_file):
        if checked.name is not None:
            text = f"{checked.name} needs [security] node_credential_file"
            yield CheckResult("secrets", "fail", text, f"set it, then {enroll}")
    else:
        files += [
            ("heartbeat key", security.heartbeat_keys),
            ("agents' token", security.agent_tokens),
        ]
    for what, path, read_all in (
        ("key of the nodes' credentials", security.node_key_file, security.node_keys),
        ("operators' token", security.operator_token_file, security.operator_tokens),
        ("viewers' token", security.viewer_token_file, security.viewer_tokens),
        ("metrics token", security.metrics_token_file, security.metrics_tokens),
    ):
        if path and os.path.exists(path):
            files.append((what, read_all))
            if checked.is_gpu_node and not checked.local_witnesses and what != "metrics token":
                fixes[what] = f"remove {path}: a GPU node does not need it"
    for what, read in files:
        try:
            read()
        except InputError as error:
            yield CheckResult(
                "secrets",
                "fail",
                f"{what}: {error}",
                fixes.get(what, copy),
            )
        else:
            yield CheckResult("secrets", "ok", f"{what} exists and only its owner can read it")


def _enroll_fix(checked: CheckedNode) -> str:
    security = checked.config.get(SecuritySection)
    if checked.name is None:
        return "name this node with --node; on a witness's machine, use the witnesses' own file"
    if not (security.node_credential_file or security.node_key_file):
        return "copy the files of agent_token_file and heartbeat_key_file, and no other secret"
    return (
        f"run `{outrider_command('enroll', checked.name)}` on a witness's machine, and save its"
        f" output here as {security.node_credential_file or 'that file'} with mode 600"
    )


def check_identity(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check that a node that is taken over cannot speak for others."""
    security = checked.config.get(SecuritySection)
    if (security.node_credential_file or security.node_key_file) and not security.agent_token_file:
        yield CheckResult("identity", "ok", "each node has a credential of its own")
        return
    text = (
        "nodes share one token, so one that is taken over can speak for all: give each its own"
        " with `outrider enroll`, then remove agent_token_file and heartbeat_key_file"
    )
    yield CheckResult("identity", "warn", text)


def check_witnesses(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check the number of witnesses, and whether they can fail together."""
    section = checked.config.get(WitnessSection)
    count = len(section.members)
    if count == 0:
        yield CheckResult(
            "witnesses", "fail", "[witness] names none", "add three [[witness.members]]"
        )
        return
    if count < 3 or count % 2 == 0:
        text = f"{count} witnesses: use three to survive one failure, or five to survive two"
        yield CheckResult("witnesses", "warn", text)
    for vantage, names in section.shared_vantages().items():
        state: CheckState = "ok" if section.shared_vantage_ok else "warn"
        text = f"{', '.join(names)} share one vantage point ({vantage}) and fail together"
        yield CheckResult("witnesses", state, text)


# --- connections to the witnesses ---

#: In place of a node's name where this machine is not a node.
NO_NODE = "doctor"


def check_connections(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check that a majority of witnesses answers this node, and receives its heartbeats."""
    members = checked.config.get(WitnessSection).members
    if checked.is_before_first_start:
        for member in checked.local_witnesses:
            yield _check_witness_ports(member)
        return
    credential = None
    try:
        security = checked.config.get(SecuritySection)
        name = checked.name
        credential = security.agent_credential(name) if name else None
        token = credential.token if credential else security.service_token()
    except InputError:
        token = ""
    reached = 0
    for member in members:
        result = request_orders(member, token, checked.name or NO_NODE, _enroll_fix(checked))
        yield result
        if result.state != "fail" and checked.node is not None and credential is not None:
            result = try_heartbeat(member, credential, checked.node)
            yield result
        reached += result.state != "fail"
    if members and reached <= len(members) // 2:
        text = f"only {reached} of {len(members)} witnesses are reached: faults get no quorum"
        yield CheckResult("quorum", "fail", text, "correct the failures above")


def _check_witness_ports(member: Member) -> CheckResult:
    """Check that a witness of this machine that has never run could listen."""
    check = f"witness {member.name}"
    for key, port, kind in (
        ("http_port", member.http_port, socket.SOCK_STREAM),
        ("heartbeat_port", member.heartbeat_port, socket.SOCK_DGRAM),
    ):
        if (error := bind_error(member.bind_address, port, kind)) is not None:
            return _port_failure(check, member.bind_address, port, error, f"its {key}")
    ports = f"{member.http_port}/tcp and {member.heartbeat_port}/udp"
    return CheckResult(check, "ok", f"has not been started yet; its ports {ports} are free")


def _port_failure(check: str, address: str, port: int, error: OSError, key: str) -> CheckResult:
    fix = f"stop the program that `ss -lntup 'sport = :{port}'` shows, or change {key}"
    if error.errno != errno.EADDRINUSE:
        fix = f"change the address, or {key}"
    return CheckResult(check, "fail", f"cannot listen at {address}:{port}: {error.strerror}", fix)


def _is_listening(member: Member) -> bool:
    """Return whether a witness answers at a member's address, and not another program."""
    try:
        return is_listening(member, HANDSHAKE_SECONDS)
    except InputError:
        return False


def _as_agent(member: Member, path: str, token: str, node: str) -> bytes:
    """Return a witness's answer to a request with an agent's token. Raises RefusedError."""
    headers = {"Authorization": f"Bearer {token}", NODE_HEADER: node}
    trust = member.trust(as_node=node != NO_NODE)
    with contextlib.closing(WitnessConnection(member, trust, headers, 3.0)) as connection:
        status, body = connection.exchange(path)
    if status != 200:
        raise RefusedError(stated_reason(body) or "no reason given", status)
    return body


class _Trial(msgspec.Struct):
    """The answer of `/v1/heartbeat-trial`."""

    outcome: str | None


def try_heartbeat(member: Member, credential: AgentCredential, node: Node) -> CheckResult:
    """Send a signed heartbeat from the node's address, and ask the witness whether it arrived."""
    check = f"heartbeat {member.name}"
    endpoint = f"{member.address}:{member.heartbeat_port}/udp"
    beat = Heartbeat(
        HEARTBEAT_VERSION, node.node, secrets.token_hex(8), 0, 0, 0.0, 0.0, credential.generation
    )
    datagram = TRIAL_PREFIX + pack_heartbeat(beat, credential.keys)
    path = f"/v1/heartbeat-trial?id={trial_id(datagram)}"

    def ask() -> str | None:
        body = _as_agent(member, path, credential.token, node.node)
        return msgspec.json.decode(body, type=_Trial).outcome

    source = node.address if node.address and not _address_error(node.address) else ""
    reason = "none arrived"
    try:
        outcome = ask()
        deadline = time.monotonic() + ARRIVAL_SECONDS
        with socket.socket(address_family(source or member.address), socket.SOCK_DGRAM) as sender:
            sender.bind((source, 0))
            for number in itertools.count():
                try:
                    sender.sendto(datagram, (member.address, member.heartbeat_port))
                except OSError as error:  # such as this machine's own firewall
                    reason = f"cannot be sent: {error.strerror}"
                    break
                time.sleep(0.05 * (number + 1))
                outcome = ask()
                if outcome is not None or (number >= 2 and time.monotonic() >= deadline):
                    break
    except RefusedError as error:
        return CheckResult(check, "unknown", f"this witness confirms none: HTTP {error.status}")
    except (OSError, http.client.HTTPException, *UNREADABLE) as error:
        return CheckResult(check, "unknown", f"the witness could not be asked: {error}")
    if outcome == TRIAL_ACCEPTED:
        return CheckResult(check, "ok", f"a trial heartbeat arrived at {endpoint}")
    if outcome is not None:
        fix = "enroll this node again" if credential.generation else "copy the nodes' heartbeat key"
        return CheckResult(check, "fail", f"{endpoint} refuses heartbeats: wrong {outcome}", fix)
    fix = f"let UDP from this node through to {endpoint}, and use the witness's configuration file"
    return CheckResult(check, "fail", f"trial heartbeats to {endpoint}: {reason}", fix)


def request_orders(
    member: Member, token: str, node: str, credential_fix: str = "enroll this node again"
) -> CheckResult:
    """Ask one witness for orders, as an agent does."""
    check = f"witness {member.name}"
    began = time.monotonic()
    try:
        _as_agent(member, f"/v1/orders?node={node}&after=0&wait=0", token, node)
        seconds = time.monotonic() - began
    except RefusedError as error:
        why = {
            401: "does not accept this node's credential or the agents' token",
            403: "does not accept this token for agents",
        }.get(error.status, f"HTTP {error.status}, {error}")
        fix = "use the witness's configuration file, and see its log"
        if error.status in (401, 403):
            fix = credential_fix
        return CheckResult(check, "fail", f"{member.url} answers, but {why}", fix)
    except (InputError, ssl.SSLCertVerificationError) as error:
        return CheckResult(check, "fail", str(error), RENEW)
    except (OSError, http.client.HTTPException) as error:
        reason = str(error) or type(error).__name__
        text = f"{member.url} cannot be reached, or is another program: {reason}"
        fix = (
            f"start it on {member.address} (`systemctl start outrider-witness@{member.name}`, or"
            f" `outrider up`), and let TCP through to its port {member.http_port}"
        )
        if isinstance(error, socket.gaierror):
            fix = (
                f"make the name {member.address} resolve here, or correct this witness's `address`"
            )
        return CheckResult(check, "fail", text, fix)
    state: CheckState = "ok" if seconds <= WITNESS_SECONDS_MAX else "warn"
    return CheckResult(check, state, f"{member.url} answers in {seconds * 1000:.0f} ms")


def check_certificates(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check the certificates that witnesses present, and the files of listeners on this machine.

    Both are needed: a listener continues with the previous certificate if a renewal wrote a bad
    file, and it may not present one that was renewed correctly.
    """
    members = checked.config.get(WitnessSection).members
    if plain := [each.name for each in members if not (each.tls_cert or is_loopback(each.address))]:
        text = f"tokens travel to {', '.join(plain)} in clear text"
        yield CheckResult("tls", "warn", text, "turn on TLS (docs/how-to/tls.md)")
    for member in members:
        if member.tls_cert:
            for result in _presented(member):
                # Before the first start it is expected that no witness presents a certificate.
                if result.state != "unknown" or not checked.is_before_first_start:
                    yield result
            name = f"files of {member.name}"
            yield from _certificate_file(name, member.tls_cert, member.tls_key, member)
    agent = checked.config.get(AgentSection)
    if agent.metrics_tls_cert:
        name = "files of agent"
        yield from _certificate_file(name, agent.metrics_tls_cert, agent.metrics_tls_key, None)
    alerts = checked.config.get(AlertsConfig)
    if alerts.metrics_tls_cert:
        name = "files of deliverer"
        yield from _certificate_file(name, alerts.metrics_tls_cert, alerts.metrics_tls_key, None)


def _presented(member: Member) -> Iterator[CheckResult]:
    """Check a witness's certificate by a handshake, as every client does."""
    check = f"certificate {member.name}"
    try:
        trust = member.trust()
        assert trust is not None
        with (
            socket.create_connection(
                (member.address, member.http_port), HANDSHAKE_SECONDS
            ) as connection,
            trust.wrap_socket(connection, server_hostname=member.address) as wrapped,
        ):
            validity = validity_of(wrapped.getpeercert())
    except InputError as error:
        yield CheckResult(check, "fail", str(error), RENEW)
        return
    except ssl.SSLCertVerificationError as error:
        yield CheckResult(check, "fail", f"{member.url}: {error.verify_message}", RENEW)
        return
    except OSError as error:
        yield CheckResult(check, "unknown", f"{member.url} presents none: {error}")
        return
    yield _validity(check, member.url, validity)
    if trust.validity is not None and trust.validity.expires_soon(time.time()):
        yield _validity(f"authority {member.name}", member.tls_ca, trust.validity)


def _certificate_file(
    check: str, cert: str, key: str, member: Member | None
) -> Iterator[CheckResult]:
    """Check a certificate file, unless its listener runs on another machine."""
    if not Path(cert).exists():
        return
    try:
        validity = server_context(cert, key).validity
        assert validity is not None
        if member is not None and not accepts_host(cert, key, member.address):
            text = (
                f"{cert} does not name {member.address}, the address of {member.name}"
                " (subjectAltName): clients refuse it"
            )
            yield CheckResult(check, "fail", text, RENEW)
            return
    except InputError as error:
        yield CheckResult(check, "fail", str(error), RENEW)
        return
    yield _validity(check, cert, validity)


def _validity(check: str, what: str, validity: Validity) -> CheckResult:
    now = time.time()
    begins, ends = (utc_text(when, seconds=False) for when in validity)
    if now < validity.not_before:
        text = f"{what}: is not valid before {begins}; is this machine's clock right?"
        return CheckResult(check, "fail", text, f"set the clock, or {RENEW}")
    if now >= validity.not_after:
        return CheckResult(check, "fail", f"{what}: expired at {ends}", RENEW)
    days = validity.remaining_seconds(now) / 86400
    left = f"{days:.0f} days" if days >= 2 else f"{24 * days:.0f} hours"
    text = f"{what}: expires {ends}, in {left}"
    if validity.expires_soon(now):
        return CheckResult(check, "warn", f"{text}, and it was not renewed")
    return CheckResult(check, "ok", text)


# --- folders ---


def check_state_folders(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check that witnesses on this machine can write their state and their ledger."""
    state = Path(checked.config.get(WitnessSection).state_dir)
    ledger = checked.config.get(LedgerSection)
    folders = [("witness.state_dir", state / member.name) for member in checked.local_witnesses]
    if folders and ledger.backend == "sqlite":
        folders.append(("ledger.path", Path(ledger.path).parent))
    failures = {key: found for key, path in folders if (found := _write_failure(key, path))}
    yield from failures.values()
    if folders and not failures:
        yield CheckResult("state", "ok", f"witnesses can write their ledger and {state}")


def _write_failure(key: str, folder: Path) -> CheckResult | None:
    if (error := write_error(folder)) is None:
        return None
    text = f"{folder} cannot be written: {error.strerror}"
    return CheckResult(key.rpartition(".")[2], "fail", text, f"{OWN_FOLDER} {key}")


def _is_absent(path: Path) -> bool:
    """Return whether a path is known not to exist. One that may not be looked at may exist."""
    try:
        return not path.exists()
    except OSError:
        return False


def check_memory_folder(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check that the agent's folder is in memory, writable, and safe from other users."""
    section = checked.config.get(AgentSection)
    if checked.name is None and checked.local_witnesses:
        return  # no agent runs on this machine
    # Without a node: a name that does not exist, so that everything above its folder is checked.
    for path, _, key in section.folders(checked.name or ".none").values():
        try:
            check_folder(path, key)
        except InputError as error:
            yield CheckResult(
                key.rpartition(".")[2],
                "fail",
                str(error),
                f"remove it, or choose another folder in {key}",
            )
            return
        if checked.name is not None and (failure := _write_failure(key, path)):
            yield failure
            return
    slots, _, key = section.folders(".none")["slots"]
    folder = slots.parents[1]
    check = key.rpartition(".")[2]
    existing = next(parent for parent in (folder, *folder.parents) if parent.exists())
    kind = _file_system(existing)
    if kind not in MEMORY_FILE_SYSTEMS:
        text = (
            f"{folder} is on {kind or 'an unknown file system'}: copies of the state go to a disk"
        )
        yield CheckResult(check, "warn", text)
    free = os.statvfs(existing)
    yield CheckResult(check, "ok", f"{folder}: {size_text(free.f_bavail * free.f_frsize)} free")


def check_snapshot_folder(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check that a snapshot can be written, synced and linked, and has enough space."""
    root = checked.config.get(SnapshotsSection).root
    if not root:
        text = "[snapshots] root is not set, so the folder of OUTRIDER_SNAPSHOTS is not checked"
        yield CheckResult("snapshots", "warn", text)
        return
    folder = Path(root)
    if not folder.is_dir():
        yield CheckResult("snapshots", "fail", f"{root} is not a folder here", "create or mount it")
        return
    file_path = folder / f".outrider-doctor-{secrets.token_hex(8)}"
    link_path = file_path.with_suffix(".link")
    began = time.monotonic()
    try:
        with file_path.open("xb") as file:
            file.write(b"x" * 4096)
            file.flush()
            os.fsync(file.fileno())
        link_path.hardlink_to(file_path)
        with contextlib.suppress(FileExistsError):
            link_path.hardlink_to(file_path)
            text = f"{root}: a link replaced an existing file; MANIFESTs would not be safe"
            yield CheckResult("snapshots", "fail", text, "use a file system with hard links")
    except OSError as error:
        text = f"{root}: cannot write, sync and link there: {error.strerror}"
        yield CheckResult("snapshots", "fail", text, f"{OWN_FOLDER} snapshots.root")
        return
    finally:
        for path in (file_path, link_path):
            path.unlink(missing_ok=True)
    milliseconds = (time.monotonic() - began) * 1000
    space = os.statvfs(folder)
    free = space.f_bavail * space.f_frsize
    state: CheckState = "ok" if free >= FREE_BYTES_MIN else "warn"
    text = f"{root}: written, synced and linked in {milliseconds:.0f} ms, {size_text(free)} free"
    yield CheckResult("snapshots", state, text)


def _file_system(path: Path) -> str:
    """Return the type of the file system that has `path`; empty if unknown."""
    device = path.stat().st_dev
    try:
        lines = Path("/proc/self/mountinfo").read_text(encoding="utf-8").splitlines()
    except OSError:
        return ""
    for line in reversed(lines):
        before, _, behind = line.partition(" - ")
        major, _, minor = before.split()[2].partition(":")
        if os.makedev(int(major), int(minor)) == device:
            return behind.split()[0]
    return "a folder" if stat.S_ISDIR(path.stat().st_mode) else ""


# --- this machine ---


def check_ports(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check that an agent has its ports or could have them, and that the closed port is closed."""
    if checked.node is None or not checked.node.address or _address_error(checked.node.address):
        return  # `check_node` reports that
    agent = checked.config.get(AgentSection)
    address = checked.node.address
    yield from _check_agent_ports(agent, address)
    closed = f"{address}:{agent.closed_port}/udp"
    if _probe(address, agent.closed_port) == "refused":
        yield CheckResult("closed port", "ok", f"{closed} refuses, as probes expect")
    else:
        text = f"{closed} does not refuse: a node without an agent is taken for a lost one"
        fix = "let the firewall pass it and its ICMP answer, or change agent.closed_port"
        yield CheckResult("closed port", "fail", text, fix)


def _check_agent_ports(agent: AgentSection, address: str) -> Iterator[CheckResult]:
    endpoint = f"{address}:{agent.udp_port}/udp"
    metrics_address = address if agent.metrics_address == "node" else agent.metrics_address
    ports = {
        "agent.metrics_port": (metrics_address, agent.metrics_port, socket.SOCK_STREAM),
        "agent.copies_port": (address, agent.copies_port, socket.SOCK_STREAM),
    }
    errors = {key: error for key, port in ports.items() if (error := bind_error(*port))}
    if errors:
        time.sleep(0.5)  # an agent that is starting opens its UDP port next
    answer = _probe(address, agent.udp_port)
    if answer == "none" and (error := bind_error(address, agent.udp_port, socket.SOCK_DGRAM)):
        ports["agent.udp_port"] = (address, agent.udp_port, socket.SOCK_DGRAM)
        errors["agent.udp_port"] = error
        deadline = time.monotonic() + AGENT_START_SECONDS * (error.errno == errno.EADDRINUSE)
        while answer == "none" and time.monotonic() < deadline:
            time.sleep(0.1)
            answer = _probe(address, agent.udp_port)
    if answer == "reply":
        yield CheckResult("agent port", "ok", f"{endpoint}: an agent answers")
    elif agent.udp_port == 0:
        yield CheckResult("agent port", "unknown", "the agent chooses it at its start")
    elif errors:
        for key, error in errors.items():
            yield _port_failure("agent port", *ports[key][:2], error, key)
    elif answer == "refused":
        yield CheckResult("agent port", "ok", f"{endpoint}: no agent runs yet; its ports are free")
    else:
        yield CheckResult("agent port", "warn", f"{endpoint}: no answer and no refusal: a firewall")


def _probe(address: str, port: int) -> Literal["reply", "refused", "none"]:
    """Probe a port as agents do. Half a second is a hundred times what a local answer takes."""
    question = probe_question(secrets.token_bytes(NONCE_BYTES))
    with socket.socket(address_family(address), socket.SOCK_DGRAM) as connection:
        connection.settimeout(0.5)
        try:
            connection.connect((address, port))
            connection.send(question)
            return "reply" if connection.recv(64) == probe_answer(question) else "none"
        except ConnectionRefusedError:
            return "refused"
        except OSError:
            return "none"


def check_gpus(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check the number of GPUs."""
    if checked.node is None or not checked.node.gpus:
        return
    expected = checked.node.gpus
    folder = Path("/proc/driver/nvidia/gpus")
    if not folder.is_dir():
        text = f"{expected} expected; no NVIDIA driver is loaded"
        fix = "install the driver for the running kernel, or correct this node's `gpus` in [fleet]"
        yield CheckResult("cards", "fail", text, fix)
        return
    found = sum(1 for _ in folder.iterdir())
    text = f"{found} found, {expected} expected"
    if found == expected:
        yield CheckResult("cards", "ok", text)
    else:
        yield CheckResult("cards", "fail", text, f"correct its `gpus` in [fleet], or {REPAIR}")


class _CollectorLine(msgspec.Struct):
    """One line of `outrider agent --once --json`."""

    collector: str
    state: CollectorCondition
    reason: str | None = None


def check_collectors(checked: CheckedNode) -> Iterator[CheckResult]:
    """Read every collector once, and check that an agent here would have no blind spot."""
    if checked.node is None or checked.config.path is None:
        return
    options = ["--once", "--json", f"--config={checked.config.path}", f"--node={checked.name}"]
    command = [*module_command("outrider.cli.shell"), "agent", *options]
    try:
        done = subprocess.run(command, capture_output=True, check=False, timeout=CHILD_SECONDS)
        lines = msgspec.json.Decoder(_CollectorLine).decode_lines(done.stdout)
    except (subprocess.TimeoutExpired, *UNREADABLE):
        lines = []
    if not lines:
        yield CheckResult(
            "collectors", "fail", "they cannot be read", "`outrider agent --once` shows why"
        )
        return
    statuses = {
        line.collector: CollectorStatus(line.state, (line.reason or "")[:REASON_CHARS_MAX])
        for line in lines
    }
    gaps = collector_gaps(statuses, has_gpus=checked.node.gpus > 0)
    reading = [name for name, status in statuses.items() if status.state == "reads"]
    if reading:
        yield CheckResult("collectors", "ok", f"these read their sources: {', '.join(reading)}")
    for gap in gaps:
        if gap.is_blind:
            fix = (
                "run the agent as root, and correct the source in [collectors]; where the node has"
                " no such source, switch its collector off in agent.collectors"
            )
            yield CheckResult("collectors", "fail", gap.text(), fix)
        else:
            yield CheckResult("collectors", "unknown", gap.text())


def check_coverage(checked: CheckedNode) -> Iterator[CheckResult]:
    """Report what the witnesses watch of this node, or of the fleet.

    A blind spot is a warning only: this check also runs before any agent has started.
    """
    if checked.is_before_first_start:
        yield CheckResult(
            "coverage", "unknown", "nothing is watched until the witnesses are started"
        )
        return
    node = checked.node.node if checked.node else None
    try:
        answer = Client(checked.config, HANDSHAKE_SECONDS).get("/v1/coverage", node=node)
        coverage = msgspec.convert(answer, Coverage)
    except (OutriderError, msgspec.ValidationError) as error:
        yield CheckResult("coverage", "unknown", f"the witnesses cannot be asked: {error}")
        return
    yield CheckResult("coverage", "ok" if coverage.is_complete else "warn", coverage.headline())
    for is_blind, text in coverage.gap_lines():
        if is_blind:
            yield CheckResult("coverage", "warn", text)


def check_health(checked: CheckedNode) -> Iterator[CheckResult]:
    """Report the leader's verdict. A job that is down does not fail the check of a GPU node."""
    health = checked.site.health if checked.site else None
    if health is None:
        yield CheckResult("health", "unknown", "no witness reports it")
    elif not health.problems:
        yield CheckResult("health", "ok", "the site is healthy")
    for found in health.problems if health else ():
        is_of_jobs = checked.is_gpu_node and found.check in (
            HealthCheck.JOBS,
            HealthCheck.INCIDENTS,
        )
        state: CheckState = "fail" if found.state == "failing" and not is_of_jobs else "warn"
        yield CheckResult("health", state, found.text, found.fix)


def check_lag(_checked: CheckedNode) -> Iterator[CheckResult]:
    """Check how late this process wakes up."""
    late = 0.0
    for _ in range(20):
        due = time.monotonic() + 0.01
        time.sleep(0.01)
        late = max(late, time.monotonic() - due)
    state: CheckState = "ok" if late <= LAG_SECONDS_MAX else "warn"
    advice = "" if state == "ok" else ": the machine is overloaded, so heartbeats may be late"
    yield CheckResult("pace", state, f"wakes up at most {late * 1000:.0f} ms late{advice}")


def check_receive_buffer(checked: CheckedNode) -> Iterator[CheckResult]:
    """Check the kernel's limit for the receive buffer of witnesses on this machine."""
    local = [member.name for member in checked.local_witnesses]
    if not local:
        return
    nodes = len(checked.config.get(FleetSection).nodes)
    limit = int(Path("/proc/sys/net/core/rmem_max").read_text(encoding="ascii"))
    needed = nodes * RECEIVE_BYTES_PER_NODE
    state: CheckState = "ok" if limit >= needed else "warn"
    need = counted(nodes, "node needs", "nodes need")
    text = f"net.core.rmem_max is {limit}, {need} {needed} ({', '.join(local)})"
    yield CheckResult("receive buffer", state, text)


def _address_error(address: str) -> str | None:
    """Return why this machine cannot use an address; None: it can."""
    error = bind_error(address, 0, socket.SOCK_DGRAM)
    return None if error is None else error.strerror or str(error)
