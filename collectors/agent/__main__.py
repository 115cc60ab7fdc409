"""Process entry point of the agent: `python -m collectors.agent CONFIG NODE`.

A separate process, because everything that the command line has loaded would stay in the memory
of the agent and its workers. An empty CONFIG means the defaults. Expected errors are one line each
on standard error, with exit status 2, or 75 if a later start may succeed.
"""

import codecs
import sys

from collectors.agent.service import Agent
from collectors.runtime.discovery import discover_configured, preload
from collectors.runtime.fork_server import start_fork_server
from collectors.runtime.memory import limit_malloc_arenas
from outrider.base.errors import OutriderError
from outrider.config.agent import AgentSection
from outrider.config.collectors import CollectorsSection
from outrider.config.site import read_config


def run(config_path: str | None, node: str) -> None:
    """Run the agent of `node` until SIGTERM. Raises OutriderError."""
    config = read_config(config_path)
    section = config.get(AgentSection)
    found = discover_configured(section.collectors, section.collect, config.get(CollectorsSection))
    preload(found, config.get(CollectorsSection))
    # For secrets. An import after the fork would unshare many pages of memory.
    codecs.lookup("ascii")
    limit_malloc_arenas()
    # Forked after all shared libraries are loaded, and before the first thread.
    fork_server = start_fork_server()
    Agent(config, node, found, fork_server).run()


if __name__ == "__main__":
    try:
        run(sys.argv[1] or None, sys.argv[2])
    except OutriderError as error:
        from outrider.base.system.service_start import exit_status

        for line in str(error).splitlines():
            print(f"outrider: {line}", file=sys.stderr)
        sys.exit(exit_status(error))
