"""Keep one run of Weights & Biases across restarts, where a framework calls `wandb.init`."""

import importlib.util
import os
from collections.abc import Callable
from functools import partial

from outrider.sdk.run_ids import run_id
from outrider.sdk.settings import RankIdentity


def continue_wandb_run(identity: RankIdentity) -> Callable[[], None]:
    """Name the next W&B run of this process, unless the user has; return what undoes this."""
    wanted = identity.root is not None and identity.rank == 0 and "WANDB_RUN_ID" not in os.environ
    added = {}
    if wanted and importlib.util.find_spec("wandb") is not None:
        variables = {"WANDB_RUN_ID": run_id(identity), "WANDB_RESUME": "allow"}
        added = {name: value for name, value in variables.items() if name not in os.environ}
        os.environ.update(added)
    return partial(_remove_variables, added)  # a callback that holds it must be picklable


def _remove_variables(added: dict[str, str]) -> None:
    while added:
        os.environ.pop(added.popitem()[0], None)
