"""These tests need `megatron.training`, and so Python 3.12: `make test-megatron` runs them."""

import sys

collect_ignore_glob = [] if sys.version_info >= (3, 12) else ["test_*.py"]
