"""The training example of the README and of the SDK's page is run, and killed."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.time_limits import patient

pytestmark = pytest.mark.real

ROOT = Path(__file__).parents[2]
OUTRIDER = Path(sys.executable).with_name("outrider")
STEP = re.compile(r"^step (\d+) loss (\S+)$", re.MULTILINE)
#: Ends the loop's body, so that the job cannot finish before a late kill.
WAITS_FOR_THE_KILL = """\
        if run.finished == 70 and os.environ["OUTRIDER_ATTEMPT"] == "1":
            time.sleep(3600)
"""


def example(page: str) -> str:
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)[0]


def shortened() -> str:
    """Return the example with five epochs: the kill comes in the third."""
    script, count = re.subn(r"epochs\(20\)", "epochs(5)", example("README.md"))
    assert count == 1
    return script


@pytest.fixture(scope="module")
def without_outrider(tmp_path_factory) -> dict[str, str]:
    """Return the losses of the example with all lines of Outrider taken out."""
    script = shortened()
    script = re.sub(r"(?m)^(import outrider|run\W.*|\s+step\.report.*)\n", "", script)
    script = script.replace("run.epochs", "range").replace("with run.step() as step", "if True")
    script = "import itertools\nsteps = itertools.count()\n" + script
    script = script.replace("run.finished", "next(steps)")
    done = subprocess.run(
        [sys.executable, "-c", script],
        env=os.environ | {"OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=200,
        check=True,
    )
    return dict(STEP.findall(done.stdout))


def test_both_pages_show_the_same_script():
    assert example("README.md") == example("docs/sdk.md")


@pytest.mark.slow
@pytest.mark.parametrize("options", [["--watch"], []], ids=["watched", "launcher alone"])
def test_it_resumes_at_its_last_step_with_the_same_losses(tmp_path, without_outrider, options):
    script = shortened().replace(
        "    scheduler.step()", WAITS_FOR_THE_KILL + "    scheduler.step()"
    )
    pid = "import os, time\nopen('pid', 'w').write(str(os.getpid()))\n"
    (tmp_path / "train.py").write_text(script.replace("run = ", pid + "run = "))
    variables = {"OUTRIDER_JOB": "doc", "OUTRIDER_SNAPSHOTS": "snapshots", "OMP_NUM_THREADS": "1"}
    output = ""
    with subprocess.Popen(
        ["timeout", "200", OUTRIDER, "run", *options, "train.py"],
        cwd=tmp_path,
        env=os.environ | variables | patient(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as job:
        for line in job.stdout:
            if line.startswith("step 60 ") and line not in output:
                os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
            output += line
    assert job.returncode == 0, output
    assert "restored step" in output, output
    steps = STEP.findall(output)
    assert len(without_outrider) == 125
    assert len(steps) <= 126, "one step is lost if the rank dies before its copy is complete"
    assert set(steps) <= set(without_outrider.items())
    assert len(set(steps)) >= 124, "the rank may die between a step and its line"
