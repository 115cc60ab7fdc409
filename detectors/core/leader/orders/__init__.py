"""The gate that every wanted order passes: modes, limits, approvals and fences."""
