"""The losses of a reference run, from its file to the signal of a step."""

from sdk_fakes import until

import outrider
from collectors.agent.jobs.ranks import ProgressReporter
from outrider.protocol import progress_page
from outrider.sdk.settings import RankIdentity
from outrider.sdk.watch.reference_run import ReferenceRun


def test_a_step_carries_the_loss_of_the_reference_between_its_reports(tmp_path):
    path = tmp_path / "reference.csv"
    path.write_text("step,loss\n0,4\n2,nan\n4,2\n")
    place = RankIdentity.from_environment({"OUTRIDER_REFERENCE": str(path)})
    reporter = ProgressReporter({"node": "n1", "job": "j1", "rank": 0}, {}, 0.0)
    seen = []
    with outrider.attach(place=place) as run:
        until(lambda: run._steps._reference.loss_at(1))
        for now in range(6):
            with run.step() as step:
                step.report(loss=1.0)
            cell = progress_page.ProgressReader(run._progress.memory).trainer()
            seen.append(reporter.update(cell, None, now)[0].data.get("reference_loss"))
    assert seen == [None, 3.5, 3.0, 2.5, 2.0, None]


def test_a_file_that_is_no_history_gets_one_line(tmp_path, sdk_log):
    path = tmp_path / "reference.csv"
    path.write_text("step,loss\n1,high\n")
    reference = ReferenceRun(str(path))
    assert reference.loss_at(1) == 0
    (line,) = until(sdk_log)
    assert line.endswith(f"{path}:2: 'high' is not a loss")
