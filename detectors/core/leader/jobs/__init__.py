"""The job controller: the state of each job, and the plan of its next attempt."""
