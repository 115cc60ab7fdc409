"""The training SDK: `attach`, `run.step()` and the threads that work beside the training.

Standard library only; torch is imported by `attach`, not before. The agent reads and writes the
shared memory that `outrider.protocol` defines. contributing/architecture.md follows a save.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from outrider.sdk.attaching import attach
    from outrider.sdk.run import Run
    from outrider.sdk.run_ids import run_id

__all__ = ["Run", "attach", "run_id"]


def __getattr__(name: str) -> Any:
    if name == "attach":
        from outrider.sdk.attaching import attach

        return attach
    if name == "Run":
        from outrider.sdk.run import Run

        return Run
    if name == "run_id":
        from outrider.sdk.run_ids import run_id

        return run_id
    raise AttributeError(f"module 'outrider.sdk' has no attribute {name!r}")
