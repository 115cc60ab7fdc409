"""Detection rules, one file per fault family; they never import quorum, council or policy."""
