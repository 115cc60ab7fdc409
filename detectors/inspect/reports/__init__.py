"""Analysis of what tools report about machines and jobs."""
