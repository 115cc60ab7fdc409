"""The size of a node test's result, on which the test, the agent and the site agree."""

from typing import Final

#: Characters kept of its line, which has NCCL's last error in full.
CHECK_OUTPUT_MAX: Final = 2000
