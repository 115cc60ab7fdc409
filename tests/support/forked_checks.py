"""Run `outrider check-resume` on a function, in forks of this process, which has torch loaded."""

import contextlib
import functools
import io
import json
import os
import signal
import sys
import tempfile
import traceback
import types
from unittest.mock import patch

import torch
import torch._dynamo
from support.forked_attempts import fork

import outrider.sdk.checked_run
import outrider.sdk.probe.step_recorder  # noqa: F401 - or each fork would import them
from outrider.cli.check_resume import command, kills, starts
from outrider.cli.shell import main
from outrider.sdk import attaching, log
from outrider.sdk.probe import startup


class Forked:
    """Stands in for `subprocess.Popen`; the command's arguments are those of `script`."""

    #: Gives each start its own noise, and the same one whenever a test runs.
    starts = 0

    def __init__(self, script, words, cwd, env, stdout, **_):
        Forked.starts += 1
        self.returncode = None
        self.pid = fork(lambda: self._run(script, words, cwd, env, stdout))

    def _run(self, script, words, cwd, env, stdout):
        try:
            os.chdir(cwd)
            os.environ.clear()
            os.environ.update(env, NOISE_SEED=str(Forked.starts))
            tempfile.tempdir = None
            sys.orig_argv = words
            sys.modules["__main__"] = types.ModuleType("__main__")
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            torch.set_num_threads(1)
            attaching.runs.clear()
            log._logged.clear()
            startup.install()
            script(*words[1:])
            os._exit(0)
        except BaseException:
            os.write(stdout.fileno(), traceback.format_exc().encode())
        finally:
            os._exit(1)

    def poll(self, flags=os.WNOHANG):
        if self.returncode is None and (found := os.waitpid(self.pid, flags))[0]:
            self.returncode = os.waitstatus_to_exitcode(found[1])
        return self.returncode

    def wait(self):
        return self.poll(0)


def forked_check(script, *arguments, place=None):
    """Return the JSON report; with `place`, that of one kill and of the one that follows it."""

    def choose_kills(*run):
        chosen = kills.choose_kills(*run)
        return [kill for kill in chosen if kill.description == place][:1] if place else chosen

    Forked.starts = 0
    popen = functools.partial(Forked, script)
    with (
        patch.object(starts, "subprocess", Popen=popen),
        patch.object(starts, "_require_probe"),  # a fork has torch before it has the probe
        patch.object(starts, "_POLL_SECONDS", 0.01),
        patch.object(command, "choose_kills", choose_kills),
        contextlib.redirect_stdout(io.StringIO()) as output,
    ):
        try:
            main(["check-resume", "--json", *arguments])
        except SystemExit as exit_:
            status = exit_.code
    report = json.loads(output.getvalue())
    assert report["outcome"] == ("exact", "differs", "cannot tell")[status]
    assert report["passed"] == (not status)
    return report
