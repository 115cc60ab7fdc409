"""These tests need `megatron.training`, and so Python 3.12: `make test-megatron` runs them."""

from importlib.util import find_spec

collect_ignore_glob = [] if find_spec("megatron") and find_spec("megatron.training") else ["test_*"]
