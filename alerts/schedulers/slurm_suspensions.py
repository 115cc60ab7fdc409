"""Report to the witnesses which stalled jobs Slurm has suspended or is terminating.

Some seconds before a witness reports a hang, it asks the job's nodes where the ranks are, and the
schedulers whether they have stopped the job. So Slurm gets one request for each stalled job, and
none while all jobs train. Nothing is remembered here: the witnesses ask again.
"""

import asyncio
import time
from typing import Final

import structlog

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.slurm_api import SlurmApi, SlurmJob, job_id_of, make_api
from alerts.schedulers.slurm_states import SUSPENDED
from alerts.schedulers.witness_client import Report
from detectors.ledger.protocol import SCHEDULERS, Ledger, LedgerError
from outrider.config.targets import SlurmTarget
from outrider.errors import InputError
from outrider.protocol.wire import Order
from outrider.signals import Signal, SignalData

#: Interval at which the ledger is read, seconds.
POLL_SECONDS: Final = 1.0
#: Questions answered in one turn. After a fault of the whole cluster the others wait for the next.
QUESTIONS_MAX: Final = 32

log = structlog.get_logger()


class SuspensionReporter:
    """Answers the witnesses' questions for one Slurm cluster."""

    def __init__(
        self, target: SlurmTarget, ledger: Ledger, report: Report, api: SlurmApi | None = None
    ) -> None:
        self._target = target
        self._ledger = ledger
        self._report = report
        self._api = api or make_api(target, is_poll=True)
        self._answered = 0

    async def run(self) -> None:
        """Answer until cancelled."""
        await self._api.open()
        try:
            while True:
                try:
                    await self.once()
                except LedgerError as error:
                    log.warning("ledger_unreachable", error=str(error))
                except Exception:  # an answer in an unknown format must not end the reports
                    log.exception("suspensions_bug", target=self._target.name)
                await asyncio.sleep(POLL_SECONDS)
        finally:
            await self._api.close()

    async def once(self) -> None:
        """Answer the questions that are new in the ledger."""
        questions = await self._ledger.read_orders(SCHEDULERS, self._answered, QUESTIONS_MAX)
        if not questions:
            return
        self._answered = questions[-1].number
        answers = await asyncio.gather(*map(self._answer, questions))
        if signals := [answer for answer in answers if answer is not None]:
            await self._report(signals)

    async def _answer(self, question: Order) -> Signal | None:
        name = question.job or ""
        number = job_id_of(question.launch or "") or str(self._target.jobs.get(name, name))
        if not number.isdecimal():
            return None
        try:
            job = await self._api.job(int(number))
        except (SchedulerError, InputError) as error:
            if getattr(error, "code", "") != "no_such_job":
                log.warning("suspension_unknown", job=name, error=str(error))
            return None
        return suspension_signal(question, job, self._target.name, time.monotonic(), time.time())


def suspension_signal(
    question: Order, job: SlurmJob, source: str, now: float, wall: float
) -> Signal | None:
    """Return what the witnesses need about a job; None: it was never suspended."""
    data: SignalData = {"launch": question.launch} if question.launch else {}
    if job.states & {*SUSPENDED, "COMPLETING"}:  # ranks that save after SIGTERM do not hang
        value = "suspended"
        if "SUSPENDED" in job.states:  # Slurm's clock of the job keeps running after a signal
            data["ran_s"] = job.seconds_before_suspend
    elif job.suspend_wall:
        value = "resumed"
        seconds = max(0.0, wall - job.suspend_wall)
        data["observed_s"] = now - seconds
        data["ran_s"] = job.seconds_before_suspend + seconds
    else:
        return None
    return Signal(t=now, kind="suspension", job=question.job, value=value, source=source, data=data)
