"""Choose the node that coordinates a check, and its successor if it is absent or hangs."""

import asyncio
import contextlib

from outrider.base.errors import OutriderError
from outrider.cli.check_nodes.coordinator import CheckCoordinator, OnProgress
from outrider.cli.check_nodes.member import CoordinatorLostError, take_part
from outrider.cli.check_nodes.messages import GRACE_SECONDS, CheckEnd
from outrider.cli.check_nodes.output import node_results, summary
from outrider.cli.check_nodes.records import CheckVerdict
from outrider.cli.check_nodes.settings import CheckSettings
from outrider.launcher.job_secrets import JobSecrets
from outrider.launcher.launch_plan import is_own_address, is_own_name


async def run_check(
    settings: CheckSettings, secrets: JobSecrets | None, on_progress: OnProgress
) -> CheckVerdict | CheckEnd:
    """Take part in a check. Return the verdict if this node has coordinated it.

    Raises:
        OutriderError: there is no verdict.
    """
    if secrets is not None:
        await secrets.load(GRACE_SECONDS)
    problems = []
    for host, port in settings.endpoints:
        coordinator = CheckCoordinator(settings, secrets, on_progress)
        server = None
        if is_own_name(host) or is_own_address(host):
            with contextlib.suppress(OSError):  # another node on this host was first
                server = await coordinator.listen(host, port)
        if server is not None:
            own_host = "localhost" if is_own_name(host) else host
            own_port = port or server.sockets[0].getsockname()[1]
            own = asyncio.create_task(take_part((own_host, own_port), settings, secrets))
            with contextlib.closing(server):
                return await _coordinate(coordinator, own, settings.node)
        try:
            return await take_part((host, port), settings, secrets)
        except CoordinatorLostError as error:
            problems.append(f"{host}:{port}: {error}")
    raise OutriderError(f"{settings.node} has no coordinator ({'; '.join(problems)})")


async def _coordinate(
    coordinator: CheckCoordinator, own: asyncio.Task[CheckEnd], node: str
) -> CheckVerdict:
    try:
        verdict = await coordinator.conduct()
    except OutriderError as error:
        failure = CheckEnd(2, str(error))
        await coordinator.dismiss(lambda _: failure)
        if own.done() and isinstance(cause := own.exception(), OutriderError):
            raise cause from None
        raise
    else:
        status = int(not verdict.has_passed)
        text = f"{summary(verdict)} See {node}." if status else ""
        results = node_results(verdict)
        await coordinator.dismiss(lambda name: CheckEnd(status, text, results[name]))
        return verdict
    finally:
        own.cancel()
        await asyncio.gather(own, return_exceptions=True)
