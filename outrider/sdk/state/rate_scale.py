"""The option `lr_scale`: scale the learning rate, whichever scheduler sets it.

Schedulers compute the rate from values of their own, or from the group's last rate. So the factor
is applied only for the time of the optimizer's step, and no scheduler or snapshot sees it.
"""

from collections.abc import Callable
from typing import Any


def scale_rate(optimizer: Any, factor: float) -> Callable[[], None]:
    """Multiply the rates of a PyTorch optimizer in each of its steps; return what undoes this."""
    scheduled: list[tuple[dict[str, Any], Any, Any]] = []

    def put_back(*_: Any) -> None:
        while scheduled:
            group, rate, scaled = scheduled.pop()
            if group["lr"] is scaled:  # else the step's closure has set a new rate
                group["lr"] = rate

    def scale(*_: Any) -> None:
        put_back()  # a subclass may call its parent's step, and a step may have raised
        for group in optimizer.param_groups:
            if (rate := group.get("lr")) is not None:
                group["lr"] = rate * factor
                scheduled.append((group, rate, group["lr"]))

    handles = [optimizer.register_step_pre_hook(scale), optimizer.register_step_post_hook(put_back)]

    def remove() -> None:
        put_back()
        for handle in handles:
            handle.remove()

    return remove
