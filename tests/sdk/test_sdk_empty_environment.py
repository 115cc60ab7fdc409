"""The SDK needs the standard library only, so a training job installs nothing for Outrider."""

import subprocess
import sys
from pathlib import Path

import outrider

PROGRAM = """
import pkgutil, sys, traceback
at_start = set(sys.modules)  # traceback loads a module of the build that has no standard name
sys.path.insert(0, {repository!r})
import outrider, outrider.sdk, outrider.snapshots
for package in (outrider.sdk, outrider.snapshots):
    for module in pkgutil.iter_modules(package.__path__):
        if module.name == "export":  # writes torch's own format; only a command uses it
            continue
        __import__(f"{{package.__name__}}.{{module.name}}")
assert outrider.attach and outrider.Run
loaded = {{name.partition(".")[0] for name in sys.modules.keys() - at_start}}
outside = sorted(loaded - set(sys.stdlib_module_names) - {{"outrider"}})
assert not outside, outside
try:
    outrider.attach()
except ModuleNotFoundError as error:
    assert error.name == "torch", error
"""


def test_sdk_and_snapshots_import_without_any_package():
    repository = str(Path(outrider.__file__).parent.parent)
    command = [sys.executable, "-I", "-S", "-c", PROGRAM.format(repository=repository)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
