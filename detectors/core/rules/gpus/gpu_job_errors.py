"""Report an application error on many GPUs of a job as one fault, not one for each GPU.

A bug in a CUDA kernel makes the driver report it on every GPU in the same step.
"""

from collections.abc import Sequence
from typing import Final

from detectors.core.cluster.gpu_index import Gpu
from detectors.core.rules.suspicions import SuspicionTable
from outrider.incidents import Evidence
from outrider.model.job_keys import name_of
from outrider.signals import Subject

#: GPUs of one job whose errors are suspected one by one at a time.
NAMED_GPUS_MAX: Final = 16
#: Jobs remembered; the one whose error is the oldest is forgotten first.
JOBS_MAX: Final = 1_000


class JobErrors:
    """Counts the GPUs of each job with errors of its program, which are shown for `seconds`."""

    def __init__(self, suspicions: SuspicionTable, seconds: float) -> None:
        self._suspicions = suspicions
        self._seconds = seconds
        #: Job -> its GPUs with a suspicion of their own -> until when.
        self._named: dict[str, dict[Gpu, float]] = {}

    def takes(
        self, job: str, gpu: Gpu, text: str, evidence: Sequence[Evidence], now: float
    ) -> bool:
        """Suspect the job for an error. Return False if the GPU gets a suspicion of its own."""
        before = self._named.pop(job, {})
        named = self._named[job] = {key: until for key, until in before.items() if until > now}
        if len(self._named) > JOBS_MAX:
            del self._named[next(iter(self._named))]
        if gpu in named or len(named) < NAMED_GPUS_MAX:
            named[gpu] = now + self._seconds
            return False
        self._suspicions.suspect(
            "job.app_error",
            Subject(job=job),
            key_subject=Subject(job=job, process="many_gpus"),
            now=now,
            evidence=tuple(evidence[:1]),
            reason=f"more than {NAMED_GPUS_MAX} GPUs of {name_of(job)} report"
            f" a program's error: {text}",
            reason_code="code_watch",
            response="watch",
            decisive=False,
            culprit="app",
            lasts=self._seconds,
        )
        return True
