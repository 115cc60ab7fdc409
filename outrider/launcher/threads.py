"""Use files beside the event loop. A mount that hangs must not hold up the launcher's exit."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future


def in_thread[Result](
    function: Callable[..., Result], *arguments: object
) -> asyncio.Future[Result]:
    """Call a function in a thread that nothing joins."""
    result: Future[Result] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(function(*arguments))
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return asyncio.wrap_future(result)
