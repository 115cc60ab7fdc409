"""`outrider run`: starts the ranks of a job, and starts them again inside its allocation.

Each node runs one launcher (`node.py`) with a process that starts its ranks (`supervisor.py`).
The launchers of a job follow a coordinator (`coordinator.py`), which runs in one of them; if that
node is lost, the next launcher takes over.
"""
