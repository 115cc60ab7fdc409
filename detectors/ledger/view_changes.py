"""Pass views of many jobs through the ledger as a base and the changes since. No I/O.

etcd keeps every revision until it is compacted, so a view of all jobs each second would fill its
quota. Each view has all changes since its base, and the base stays in the ledger. So a leader that
is new, or has missed views, needs only the newest one. A later step alone is no change: the leader
gets that with the next base.
"""

from collections.abc import Collection, Iterable
from itertools import batched
from typing import Final

from msgspec.structs import replace

from outrider.incidents import JobStop, ViewBase, Vote, WitnessView

#: A view with no more jobs is written as it is.
WHOLE_JOBS_MAX: Final = 200
#: Most jobs in one written view: about 300 kB, and a tenth of that in etcd.
PART_JOBS_MAX: Final = 1_000
#: Longest use of one base, seconds.
BASE_SECONDS: Final = 30.0


class ViewWriter:
    """Splits the views of one witness."""

    def __init__(self) -> None:
        self._base: WitnessView | None = None
        self._about = ViewBase(number=0, parts=0)
        self._changed: set[str] = set()
        #: Jobs in all views since the base. A new base is cheaper once they outnumber its own.
        self._repeated = 0

    def split(self, view: WitnessView) -> list[WitnessView]:
        """Return what is written for a view, in order."""
        jobs = {*view.jobs, *view.moving, *view.stops, *(view.epochs or ())}
        if len(jobs) <= WHOLE_JOBS_MAX:
            self._base = None
            return [view]
        base = self._base
        if base is not None:
            self._changed |= _changed_jobs(base, view)
            self._repeated += len(self._changed)
        parts = []
        is_spent = self._repeated > len(jobs) or len(self._changed) > PART_JOBS_MAX
        if base is None or is_spent or view.t >= base.t + BASE_SECONDS:
            base = view
            parts = self._new_base(view, jobs)
        about = replace(self._about, seconds=view.t - base.t, changed=tuple(sorted(self._changed)))
        return [*parts, replace(_of_jobs(view, about.changed), base=about)]

    def _new_base(self, view: WitnessView, jobs: set[str]) -> list[WitnessView]:
        groups = list(batched(sorted(jobs), PART_JOBS_MAX, strict=False))
        # The first number is from the clock, to differ from those of the process before.
        number = (self._about.number or int(view.t * 1000)) + 1
        self._base = view
        self._about = ViewBase(number=number, parts=len(groups))
        self._changed = set()
        self._repeated = 0
        lasting = replace(
            view, quiet=(), unheard=(), expires_seconds=BASE_SECONDS + view.expires_seconds
        )
        return [
            replace(_of_jobs(lasting, group), base=replace(self._about, part=index))
            for index, group in enumerate(groups)
        ]


def _changed_jobs(base: WitnessView, view: WitnessView) -> set[str]:
    changed = (base.jobs.keys() ^ view.jobs.keys()) | (base.stops.keys() ^ view.stops.keys())
    changed |= set(base.moving).symmetric_difference(view.moving)
    changed.update(job for job, _ in (base.epochs or {}).items() ^ (view.epochs or {}).items())
    for job, (attempt, step) in view.jobs.items():
        before = base.jobs.get(job)
        if before and (before[0] != attempt or before[1] < 0 <= step or step < before[1]):
            changed.add(job)
    for job, stop in view.stops.items():
        if (old := base.stops.get(job)) and not _is_same(old, stop, view.t - base.t):
            changed.add(job)
    return changed


def _is_same(old: JobStop, new: JobStop, seconds: float) -> bool:
    is_as_old = abs(old.seconds + seconds - new.seconds) < 0.01
    return is_as_old and replace(old, seconds=new.seconds) == new


def _of_jobs(view: WitnessView, jobs: Collection[str]) -> WitnessView:
    """Return a view that is silent on all other jobs."""
    moving = set(view.moving)
    epochs = view.epochs or {}
    return replace(
        view,
        jobs={job: view.jobs[job] for job in jobs if job in view.jobs},
        moving=tuple(job for job in jobs if job in moving),
        stops={job: view.stops[job] for job in jobs if job in view.stops},
        epochs={job: epochs[job] for job in jobs if job in epochs},
    )


class ViewReader:
    """Joins the views of all witnesses."""

    def __init__(self) -> None:
        self._parts: dict[str, WitnessView] = {}
        #: Witness -> its newest view, if that was read ahead of its base.
        self._early: dict[str, WitnessView] = {}

    def join(self, read: Iterable[Vote | WitnessView]) -> list[Vote | WitnessView]:
        """Return the votes, and the whole views. One whose base is not there waits for it."""
        others = []
        for vote in read:
            if isinstance(vote, WitnessView) and vote.base and vote.base.part is not None:
                self._parts[vote.key] = vote
            else:
                others.append(vote)
        early, self._early = self._early, {}
        for vote in others:
            if isinstance(vote, WitnessView):
                early.pop(vote.witness, None)
        whole = (
            self._whole(vote) if isinstance(vote, WitnessView) else vote
            for vote in (*early.values(), *others)
        )
        return list(filter(None, whole))

    def _whole(self, view: WitnessView) -> WitnessView | None:
        if (about := view.base) is None:
            return view
        parts = [
            part
            for part in self._parts.values()
            if part.witness == view.witness and part.base and part.base.number == about.number
        ]
        if len(parts) < about.parts:
            self._early[view.witness] = view
            return None
        changed = set(about.changed)

        def kept[T](tables: Iterable[dict[str, T]]) -> dict[str, T]:
            return {job: row for rows in tables for job, row in rows.items() if job not in changed}

        stops = {
            job: replace(stop, seconds=round(stop.seconds + about.seconds, 3))
            for job, stop in kept(part.stops for part in parts).items()
        }
        moving = (job for part in parts for job in part.moving if job not in changed)
        return replace(
            view,
            jobs=kept(part.jobs for part in parts) | view.jobs,
            moving=(*moving, *view.moving),
            stops=stops | view.stops,
            epochs=kept(part.epochs or {} for part in parts) | (view.epochs or {}),
            base=None,
        )
