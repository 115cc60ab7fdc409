"""`outrider agent`: run one node's agent, or read every collector once."""

import os
import signal
import socket
from pathlib import Path
from typing import NoReturn

import click

from outrider.base.command_line.options import config_option
from outrider.own_packages import module_command


@click.command(name="agent")
@config_option
@click.option("--node", help="Name of this node in [fleet]. Default: the host name.")
@click.option("--once", is_flag=True, help="Read every collector once, print the result and exit.")
@click.option("--json", "as_json", is_flag=True, help="With --once: one JSON object per collector.")
def agent(config: Path | None, node: str | None, once: bool, as_json: bool) -> int:
    """Run the agent of one node in the foreground, until SIGTERM.

    With --once: exit status 1 if a collector's source exists but cannot be read.
    """
    node = node or socket.gethostname()
    return _read_once(config, node, as_json=as_json) if once else _exec_agent(config, node)


def _exec_agent(config: Path | str | None, node: str) -> NoReturn:
    """Replace this process by the agent's.

    The modules of the command line would stay in the memory of the agent and its workers, and so
    would the column numbers of tracebacks (`no_debug_ranges`).
    """
    command = module_command("collectors.agent", "-X", "no_debug_ranges")
    os.execv(command[0], [*command, str(config or ""), node])  # noqa: S606


def serve(config_path: str | None) -> int:
    """Run the agent of the node with this host's name, as a service of `outrider up`.

    If `[fleet]` has no such node, wait for SIGTERM.
    """
    from outrider.config.fleet import FleetSection
    from outrider.config.site import read_config

    host = socket.gethostname()
    if any(node.node == host for node in read_config(config_path).get(FleetSection).nodes):
        _exec_agent(config_path, host)
    ends = {signal.SIGTERM, signal.SIGINT}
    signal.pthread_sigmask(signal.SIG_BLOCK, ends)
    signal.sigwait(ends)
    return 0


def _read_once(config_path: Path | None, node: str, *, as_json: bool) -> int:
    from collectors.agent.once import print_json, print_table, read_once
    from collectors.runtime.discovery import discover_collectors, make_context
    from collectors.runtime.fork_server import start_fork_server
    from outrider.config.agent import AgentSection
    from outrider.config.site import read_config

    config = read_config(config_path)
    section = config.get(AgentSection)
    found = discover_collectors(section.collectors, section.collect)
    rows = read_once(found, start_fork_server(), make_context(config, node, "", Path()))
    (print_json if as_json else print_table)(rows)
    return int(any(row.state in ("broken", "stuck") for row in rows))
