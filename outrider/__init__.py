"""Outrider: `attach` for training scripts, and the modules that all other packages use.

Importing this package needs the standard library only; `attach` imports torch.
"""

import sys
from typing import TYPE_CHECKING, Any

# pip refuses an older Python, but a path or a shared folder may lead one here.
if sys.version_info < (3, 15):  # noqa: UP036
    raise ImportError("Outrider needs Python 3.15 or newer, and this is " + sys.version.split()[0])

if TYPE_CHECKING:
    from outrider.sdk import Run, attach, run_id

__version__ = "0.5.0"
__all__ = ["Run", "__version__", "attach", "run_id"]


def __getattr__(name: str) -> Any:
    if name in ("attach", "Run", "run_id"):
        from outrider import sdk

        return getattr(sdk, name)
    raise AttributeError(f"module 'outrider' has no attribute {name!r}")
