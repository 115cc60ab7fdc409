"""`outrider up`: runs every service of one machine as a child process, and restarts those that end.

`python -m outrider.cli.operators.up SERVICE [CONFIG]` is one such child. SERVICE is `witness:NAME`,
or a name of the entry-point group `outrider.services`: a function
`(config_path: str | None) -> int` that serves until SIGTERM or SIGINT.
"""

import asyncio
import contextlib
import os
import signal
import socket
import sys
import time
from importlib.metadata import entry_points
from pathlib import Path

import click

from detectors.ledger.protocol import LedgerReplacedError
from detectors.witness.api.client import is_listening
from detectors.witness.logs import set_up_logs
from outrider.base.command_line.escapes import visible_output
from outrider.base.errors import InputError, MissingExtraError, OutriderError
from outrider.base.system.linux import die_with_parent, free_ports
from outrider.base.system.service_start import BAD_SETTINGS, TRY_AGAIN
from outrider.cli.shell import collect_rarely
from outrider.cli.topology.in_cluster import IN_POD
from outrider.config.fleet import FleetSection
from outrider.config.ledger import LedgerSection
from outrider.config.security import (
    SecuritySection,
    credential_lines,
    read_credentials,
    replace_secret,
    write_secret,
)
from outrider.config.site import Config, read_config
from outrider.config.witness import HEARTBEAT_PORT, HTTP_PORT, Member, WitnessSection
from outrider.own_packages import module_command

#: How long a child may take to end after SIGTERM before it is killed, seconds.
END_SECONDS = 5.0
#: Shortest and longest wait before a child that ended is started again, seconds.
RESTART_SECONDS = (1.0, 30.0)
#: A child that ran for this long had a good configuration, and its next wait is the shortest again.
HEALTHY_SECONDS = 10.0
SLOW_START_SECONDS = 180.0
#: In a pod, a child that has never worked is started this often. Then the pod ends, so that it is
#: not ready, and Kubernetes starts it again.
POD_STARTS_MAX = 4
#: How often a witness is asked whether it answers, and how long that may take, seconds.
POLL_SECONDS = 0.1
ANSWER_SECONDS = 1.0
#: How often it is logged that witnesses do not answer yet, seconds.
STARTING_SECONDS = 20.0
#: A child that ends so at its start is not started again. Whoever runs `up` is there to see that
#: the agent's port is taken; a service manager would try again.
CANNOT_START = (BAD_SETTINGS, TRY_AGAIN)
#: Variable with the process number of `outrider up`, for its children.
PARENT = "OUTRIDER_UP_PID"
#: Name of the service that emulates a fleet.
DEMO = "demo"


# --- the parent ---


def up(config: Config, more: tuple[str, ...] = (), log: Path | None = None) -> int:
    """Start all services and wait for them. Raise OutriderError for a bad configuration.

    Args:
        more: services besides the installed ones.
        log: file for the installed services' logs; None: the terminal.
    """
    for warning in prepare(config):
        click.echo(f"outrider: {warning}", err=True)
    names = [*services(config), *more]
    click.echo(f"starting {', '.join(names)}; Ctrl-C ends all of them")
    return asyncio.run(ServiceChildren(config, names, log).run())


def prepare_demo(folder: Path) -> Config:
    """Write the configuration of an emulated fleet, and return it.

    Raises:
        OutriderError: the package that emulates it is not installed.
    """
    for point in entry_points(group="outrider.demo", name="prepare"):
        return read_config(point.load()(folder))
    raise OutriderError("--demo: the entry point `outrider.demo` is missing: reinstall outrider")


def services(config: Config) -> list[str]:
    """Return the names of all configured witnesses and installed services."""
    witnesses = [f"witness:{member.name}" for member in config.get(WitnessSection).members]
    return [*witnesses, *sorted(point.name for point in entry_points(group="outrider.services"))]


def prepare(config: Config) -> list[str]:
    """Create configured secrets that do not exist, and check the ports. Return warnings.

    Raises:
        OutriderError: nothing could be started.
    """
    section = config.get(WitnessSection)
    file = str(config.path or "the configuration")
    if not section.members:
        raise InputError("names no witness", file=file, key="witness.members")
    security = config.get(SecuritySection)
    for name in security.__struct_fields__:
        path = getattr(security, name)
        if not path or not name.endswith("_file") or name == "node_credential_file":
            continue
        try:
            write_secret(Path(path))
        except OSError as error:
            raise InputError(
                f"cannot be written: {error.strerror}", file=path, key=f"security.{name}"
            ) from None
    _enroll_host(config)
    _check_ports(section.members, file)
    config.get(LedgerSection).require_folder()
    if section.shared_vantage_ok:
        return []
    return [
        f"warning: witnesses {', '.join(names)} share one vantage point ({vantage}) and fail"
        " together (shared_vantage_ok = true accepts it)"
        for vantage, names in section.shared_vantages().items()
    ]


def _enroll_host(config: Config) -> None:
    """Issue this machine's credential, unless it has one. Raises InputError."""
    security = config.get(SecuritySection)
    if not (security.node_key_file and security.node_credential_file):
        return
    host = socket.gethostname()
    if all(node.node != host for node in config.get(FleetSection).nodes):
        return
    path = Path(security.node_credential_file)
    kept = read_credentials(path) if path.exists() else ()
    if all(entry.node != host for entry in kept):
        replace_secret(path, credential_lines([*kept, security.issue(host)]))


def _check_ports(members: tuple[Member, ...], file: str) -> None:
    """Bind every witness's ports once, all at the same time.

    Otherwise a witness of another `outrider up` on the same port would be taken for ours.

    Raises:
        InputError: a port is in use.
    """
    with contextlib.ExitStack() as held:
        for index, member in enumerate(members):
            family = socket.AF_INET6 if ":" in member.bind_address else socket.AF_INET
            for key, kind in (
                ("http_port", socket.SOCK_STREAM),
                ("heartbeat_port", socket.SOCK_DGRAM),
            ):
                port = getattr(member, key)
                probe = held.enter_context(socket.socket(family, kind))
                try:
                    if kind is socket.SOCK_STREAM:
                        # As the server does: old connections may linger.
                        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    probe.bind((member.bind_address, port))
                    if kind is socket.SOCK_STREAM:
                        probe.listen(1)  # two sockets that are only bound could share the port
                except OSError as error:
                    raise InputError(
                        f"port {port} at {member.bind_address}: {error.strerror}",
                        file=file,
                        key=f"witness.members[{index}].{key}",
                    ) from None


class ServiceChildren:
    """The children of one `outrider up`."""

    def __init__(self, config: Config, names: list[str], log: Path | None = None) -> None:
        self._log = log
        self._config = config
        self._path = str(config.path) if config.path else None
        self._names = names
        self._members = config.get(WitnessSection).members
        self._children: dict[str, asyncio.subprocess.Process] = {}

    async def run(self) -> int:
        """Run until SIGINT or SIGTERM (0), or until a child cannot start (its exit status)."""
        stop = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        reports = [asyncio.create_task(self._report_ready(member)) for member in self._members]
        reports.append(asyncio.create_task(self._report_slow_start(list(reports))))
        watchers = [asyncio.create_task(self._keep_running(name)) for name in self._names]
        stopped = asyncio.create_task(stop.wait())
        try:
            done, _ = await asyncio.wait([stopped, *watchers], return_when=asyncio.FIRST_COMPLETED)
            failed = [task.result() for task in watchers if task in done]
            return failed[0] if failed else 0
        finally:
            for task in (stopped, *reports, *watchers):
                task.cancel()
            await self._end_children()

    async def _report_slow_start(self, starts: list[asyncio.Task[None]]) -> None:
        """Log periodically that witnesses are awaited, so that a slow start is not a silent one."""
        while starts and (waiting := (await asyncio.wait(starts, timeout=STARTING_SECONDS))[1]):
            log = f"; log: {self._log}" if self._log else ""
            load = f"load {os.getloadavg()[0]:.0f} on {os.cpu_count()} cores"
            click.echo(f"still starting {len(waiting)} of {len(starts)} witnesses ({load}){log}")

    async def _report_ready(self, member: Member) -> None:
        """Print a line once a witness answers."""
        while not await asyncio.to_thread(is_listening, member, ANSWER_SECONDS):
            await asyncio.sleep(POLL_SECONDS)
        click.echo(
            f"witness {member.name} at {member.url},"
            f" heartbeats at {member.address}:{member.heartbeat_port}/udp"
        )
        if member is self._members[0]:
            click.secho(f"console: {console_address(self._config)}", bold=True)

    async def _keep_running(self, name: str) -> int:
        """Start a child again whenever it ends, after longer and longer waits.

        Return only if its input was bad from the start, or if it cannot start in a pod.
        """
        delay = RESTART_SECONDS[0]
        has_worked = False
        starts = 0
        arguments = [*module_command("outrider.cli.operators.up"), name]
        if self._path:
            arguments.append(self._path)
        while True:
            started_t = time.monotonic()
            with contextlib.ExitStack() as files:
                # The demo prints what it breaks, which belongs on the terminal.
                log = None
                if self._log is not None and name != DEMO:
                    log = files.enter_context(self._log.open("ab"))
                child = await asyncio.create_subprocess_exec(
                    *arguments,
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    env={**os.environ, PARENT: str(os.getpid())},
                    # Until it has its own handler: Ctrl-C would end its imports with a traceback.
                    preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_IGN),
                )
            self._children[name] = child
            status = await child.wait()
            # On a busy machine a child may need long to find that its input is bad.
            needed = SLOW_START_SECONDS if status in CANNOT_START else HEALTHY_SECONDS
            if time.monotonic() - started_t >= needed:
                has_worked = True
                delay = RESTART_SECONDS[0]
            if status in CANNOT_START and not has_worked:
                return BAD_SETTINGS
            starts += 1
            if IN_POD in os.environ and not has_worked and starts >= POD_STARTS_MAX:
                click.echo(f"outrider: {name} does not start ({status})", err=True)
                return status if status > 0 else 1
            click.echo(
                f"outrider: {name} ended ({status}); it is started again in {delay:g} s", err=True
            )
            await asyncio.sleep(delay)
            delay = min(2 * delay, RESTART_SECONDS[1])

    async def _end_children(self) -> None:
        running = [child for child in self._children.values() if child.returncode is None]
        for child in running:
            with contextlib.suppress(ProcessLookupError):
                child.terminate()
        waits = [asyncio.create_task(child.wait()) for child in running]
        if not waits:
            return
        _, late = await asyncio.wait(waits, timeout=END_SECONDS)
        for child in running:
            if child.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    child.kill()
        if late:
            await asyncio.wait(late)


def console_address(config: Config) -> str:
    """Return the console's address at the first witness.

    On a terminal it contains an operator's token, behind the `#`, which browsers do not send.
    Otherwise the output may be kept in a log: then the file with the token is named.
    """
    url = f"{config.get(WitnessSection).members[0].url}/console/"
    security = config.get(SecuritySection)
    with contextlib.suppress(InputError):
        token = security.operator_tokens()[0]
        if sys.stdout.isatty():
            return f"{url}#token={token}"
        return f"{url} (token: {security.operator_token_file})"
    return url


# --- a child ---


@visible_output()
def main(arguments: list[str]) -> int:
    """Run one service until it ends. Return its exit status."""
    # Not os.getppid() alone: the parent may be gone already, and in a container it is process 1.
    die_with_parent(int(os.environ.get(PARENT, os.getppid())), signal.SIGTERM)
    set_up_logs()
    name = arguments[0]
    try:
        return run_service(name, arguments[1] if len(arguments) > 1 else None)
    except OutriderError as error:
        for line in str(error).splitlines():
            click.echo(f"outrider: {name}: {line}", err=True)
        # Anything else may pass: a ledger that is away, a port that another process still has.
        return BAD_SETTINGS if isinstance(error, InputError | MissingExtraError) else 1
    except LedgerReplacedError as error:
        click.echo(f"outrider: {name}: {error}", err=True)
        return 1  # it is started again


def run_service(name: str, config_path: str | None) -> int:
    """Run one service until it ends. Raise OutriderError if it cannot start."""
    kind, _, witness = name.partition(":")
    if kind == "witness":
        from detectors.witness.service import run_witness

        run_witness(read_config(config_path), witness)
        return 0
    group = "outrider.demo" if name == DEMO else "outrider.services"
    for point in entry_points(group=group, name="serve" if name == DEMO else name):
        return int(point.load()(config_path) or 0)
    raise OutriderError(f"unknown service {name!r}")


# --- a first configuration ---


def write_starter(path: Path, mode: str = "observe", *, private: bool = False) -> None:
    """Write a configuration for this machine alone to `path`, which must not exist.

    Args:
        mode: what Outrider does on a confirmed fault, as in `[site]`.
        private: share no port and no folder with another site on this machine.

    Raises:
        InputError: it cannot be written.
    """
    folder = path.resolve().parent
    ports = [(HTTP_PORT + index, HEARTBEAT_PORT + index) for index in range(3)]
    if private:
        ports = [(port, port) for port in free_ports(3)]
    text = _starter(folder / "outrider-state", mode, ports)
    if private:
        text += f'\n[agent]\nrun_dir = "{folder}"\n'
        text += "udp_port = 0\ncopies_port = 0\nmetrics_port = 0\n"
        text += f'\n[collectors]\nranks_of_socket = "{folder}/{socket.gethostname()}/agent.sock"\n'
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        raise InputError(f"cannot be written: {error.strerror}", file=str(path)) from None


def _starter(state: Path, mode: str, ports: list[tuple[int, int]]) -> str:
    folder = Path("/proc/driver/nvidia/gpus")
    gpus = sum(1 for _ in folder.iterdir()) if folder.is_dir() else 0
    members = "".join(
        f'\n[[witness.members]]\nname = "w{index + 1}"\n'
        f"http_port = {http_port}\nheartbeat_port = {heartbeat_port}\n"
        for index, (http_port, heartbeat_port) in enumerate(ports)
    )
    return f"""# Written by `outrider up` for this machine alone. `outrider doctor` checks changes.
[site]
name = "local"
# "observe": faults are recorded; "advise": actions need an approval; "act": Outrider acts by itself
mode = "{mode}"
notify = true

[[fleet.nodes]]
node = "{socket.gethostname()}"
address = "127.0.0.1"
gpus = {gpus}

[witness]
state_dir = "{state}"
shared_vantage_ok = true    # all three fail with this machine; in production use several machines
{members}
[ledger]
path = "{state}/ledger.db"

[alerts]
console_url = "http://127.0.0.1:{ports[0][0]}/console/#/incident/{{incident}}"

[security]    # `outrider up` creates files that do not exist
node_key_file = "{state}/secrets/nodes"
node_credential_file = "{state}/secrets/this-node"
operator_token_file = "{state}/secrets/operator"
viewer_token_file = "{state}/secrets/viewer"
"""


if __name__ == "__main__":
    collect_rarely()
    sys.exit(main(sys.argv[1:]))
