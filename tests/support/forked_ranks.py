"""Let a launcher fork its ranks from a supervisor that has loaded torch once.

Each Python of a test runs this as its `startup`, see `launchers.FORKED_RANKS`. It is for tests of
what ranks do after their imports, which would otherwise take five seconds in each rank and attempt.
"""

import sys

MODULES = (
    "torch.nn.parallel",
    "torch._dynamo",
    "numpy.random",
    "outrider.sdk.attaching",
    "outrider.sdk.automatic_steps",
    "outrider.launcher.standby",
)


def become_standby(control, preparation, _variables):
    """Stand in for `exec_standby`: reset what a new interpreter would not inherit, and run."""
    import atexit
    import os
    import signal
    import socket
    import threading

    from outrider.launcher.standby import Standby

    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    os.closerange(3, control)
    os.closerange(control + 1, os.sysconf("SC_OPEN_MAX"))
    sys.modules["torch"].default_generator.seed()
    sys.modules["numpy.random"].seed()
    try:
        Standby(socket.socket(fileno=control), preparation).run()
    except SystemExit as end:
        threading._shutdown()
        atexit._run_exitfuncs()
        os._exit(end.code or 0)


def preload():
    import gc
    import importlib

    from outrider.launcher import rank_start

    gc.disable()
    for name in MODULES:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()
    rank_start.exec_standby = become_standby


if "outrider.launcher.supervisor" in sys.orig_argv:
    preload()
