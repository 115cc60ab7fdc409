"""Run the site's health check on the spares of a restart, right before they are used."""

import asyncio
from collections.abc import Sequence

from alerts.sender import Attempt
from alerts.webhook_schema import Data
from outrider.base.hostlist import compress
from outrider.base.system.site_commands import fill, run_command, unsafe_value
from outrider.config.alerts import SpareCheck
from outrider.incidents import ResultDetail
from outrider.protocol.check_output import CHECK_OUTPUT_MAX


def check_command(
    check: SpareCheck, node: str, *, group: Sequence[str] = (), job: str = ""
) -> list[str]:
    """Return the command for a node. `group`: the nodes that are tested together with it."""
    return fill(check.command, {"node": node, "nodes": compress(group or [node]), "job": job})


async def refuse_unfit_spares(check: SpareCheck, order: Data) -> Attempt | None:
    """Return the refusal of a restart whose spares do not all pass; None: they do.

    The refusal names the spares that failed, so that the job's controller chooses others.
    """
    if not check.command:
        return None
    job = order.job or ""
    if (reason := unsafe_value(check.command, {"job": job})) is not None:
        return _refusal(reason, "unsafe_name")  # the spare is not at fault
    spares = sorted({move.to for move in order.replace if move.to}.difference(order.checked))
    commands = (check_command(check, node, job=job) for node in spares)
    runs = await asyncio.gather(
        *(
            run_command(words, check.timeout_seconds, output_max=CHECK_OUTPUT_MAX)
            for words in commands
        )
    )
    unfit = {node: run.failure for node, run in zip(spares, runs, strict=True) if run.failure}
    if not unfit:
        return None
    failures = "; ".join(f"{node}: {why}" for node, why in unfit.items())
    return _refusal(f"spare failed its check: {failures}", "spare_unfit", tuple(unfit))


def _refusal(reason: str, code: str, nodes: tuple[str, ...] | None = None) -> Attempt:
    detail = ResultDetail(reason_code=code, result="failed", nodes=nodes)
    return Attempt(outcome="refused", reason=reason, reason_code=code, detail=detail)
