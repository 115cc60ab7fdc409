"""`python -m drills.job`: one rank, also where `drills.job.train` is loaded already."""

import argparse
import os
import sys

from drills.job.options import DEVICES
from drills.job.train import main

if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        prog="python -m drills.job", description="Train one rank of the drill's job."
    )
    parser.add_argument(
        "--device",
        choices=DEVICES,
        default=os.environ.get("DRILL_DEVICE", "cpu"),
        help="what to train on (default: DRILL_DEVICE, or cpu)",
    )
    os.environ["DRILL_DEVICE"] = parser.parse_args().device
    sys.exit(main(os.environ))
