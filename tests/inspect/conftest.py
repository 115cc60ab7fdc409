"""Lets the tests of each stage import the helpers and cases of the others."""

import sys
from pathlib import Path

FOLDER = Path(__file__).parent
sys.path[:0] = map(str, (FOLDER, FOLDER / "kernel", FOLDER / "scrapes", FOLDER / "train_log"))
