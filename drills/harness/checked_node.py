"""Run `outrider check-nodes` on this node alone, with the simulated device or a planted fault.

python -m drills.harness.checked_node --fault-file n5.fault -- --cpu --for-site
"""

import argparse
import contextlib
from pathlib import Path

from drills.accelerator import backend
from drills.harness.checked_nodes import plant
from outrider.cli.shell import main

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--simulated", action="store_true", help="test the simulated device")
    parser.add_argument("--fault-file", type=Path, help="names the node's fault, if it exists")
    parser.add_argument("options", nargs="*", help="of outrider check-nodes")
    given = parser.parse_args()
    if given.simulated:
        backend.install()
    if given.fault_file is not None:
        with contextlib.suppress(FileNotFoundError):
            plant(given.fault_file.read_text())
    main(["check-nodes", *given.options])
