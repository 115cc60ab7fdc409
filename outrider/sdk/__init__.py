"""The training SDK: `attach`, `run.step()` and the threads that work beside the training.

Standard library only; torch is imported by `attach`, not before. The agent reads and writes the
shared memory that `outrider.protocol` defines. docs/architecture.md has a diagram of the parts.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from outrider.sdk.attaching import attach
    from outrider.sdk.run import Run

__all__ = ["Run", "attach"]


def __getattr__(name: str) -> Any:
    if name == "attach":
        from outrider.sdk.attaching import attach

        return attach
    if name == "Run":
        from outrider.sdk.run import Run

        return Run
    raise AttributeError(f"module 'outrider.sdk' has no attribute {name!r}")
