"""These tests need `megatron.training`, which the package megatron-core contains."""

from importlib.util import find_spec

collect_ignore_glob = [] if find_spec("megatron") and find_spec("megatron.training") else ["test_*"]
