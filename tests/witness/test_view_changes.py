"""Views of many jobs pass the ledger as a base and changes."""

import random

import pytest
from msgspec.structs import replace

from detectors.ledger.statements import decode_vote, encode_vote
from detectors.ledger.view_changes import BASE_SECONDS, PART_JOBS_MAX, ViewReader, ViewWriter
from outrider.incidents import JobStop, WitnessView


def views(seed, count, seconds, changes):
    """Yield a view each second, of jobs that step, stop, start again and leave."""
    rng = random.Random(seed)
    attempts = {f"j@{number}": 1 for number in range(count)}
    stopped = {}
    for t in range(seconds):
        for job in (f"j@{rng.randrange(count)}" for _ in range(changes)):
            stopped.pop(job, None)
            attempts[job] = attempts.get(job, 0) + 1
            if (draw := rng.random()) < 0.4:
                stopped[job] = (rng.choice(["quiet", "dead"]), t)
            elif draw < 0.6:
                del attempts[job]
        yield WitnessView(
            witness="w1",
            t=100.0 + t,
            expires_seconds=10.0,
            jobs={job: (attempt, t) for job, attempt in attempts.items()},
            moving=tuple(job for job in attempts if job not in stopped),
            stops={
                job: JobStop(kind=kind, incarnation="1", seconds=float(t - since))
                for job, (kind, since) in stopped.items()
            },
            epochs={job: attempt for job, attempt in attempts.items() if attempt % 2 == 0},
        )


def stored(written):
    return [decode_vote(encode_vote(view)) for view in written]


def without_steps(view):
    jobs = {job: attempt for job, (attempt, _) in view.jobs.items()}
    return replace(view, jobs=jobs, moving=set(view.moving))


@pytest.mark.parametrize(("count", "changes"), [(20, 3), (230, 30), (1500, 5), (1500, 1400)])
def test_a_leader_that_is_new_or_has_missed_views_gets_the_whole_view(count, changes):
    writer, reader, ledger = ViewWriter(), ViewReader(), {}
    for view in views(count, count, 40, changes):
        written = stored(writer.split(view))
        ledger |= {part.key: part for part in written}
        for (whole,) in (reader.join(written), ViewReader().join(ledger.values())):
            assert without_steps(whole) == without_steps(view)
            assert all(view.jobs[job][1] - at[1] <= BASE_SECONDS for job, at in whole.jobs.items())


def test_steps_of_many_jobs_are_not_written_each_second():
    writer = ViewWriter()
    sizes = [len(part.jobs) for view in views(1, 5000, 30, 1) for part in writer.split(view)]
    assert max(sizes) <= PART_JOBS_MAX
    assert sum(sizes) < 5000 + 30 * 30


def test_a_view_without_its_base_waits_for_it_and_counts_once():
    *parts, changes = ViewWriter().split(next(views(1, 2500, 1, 0)))
    reader = ViewReader()
    assert reader.join([*parts[:-1], changes]) == []
    assert reader.join(parts[-1:]) == ViewReader().join([*parts, changes]) != []
    assert reader.join([]) == []
