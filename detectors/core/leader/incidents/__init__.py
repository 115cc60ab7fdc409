"""Count votes, and keep one incident for each cause. An incident orders nothing."""
