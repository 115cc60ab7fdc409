"""Daemon threads inside a user's process, whose errors reach the thread that trains."""

import collections
import threading
from collections.abc import Callable


class ThreadFailedError(RuntimeError):
    """A background thread has ended with an exception, which is the cause of this one."""


#: The name and the exception of each thread whose failure has not been raised yet.
_failures: collections.deque[tuple[str, BaseException]] = collections.deque()


def checked_thread[*Arguments](
    name: str, work: Callable[[*Arguments], object], *arguments: *Arguments
) -> threading.Thread:
    """Return a thread, not yet started, whose exception `raise_thread_failure` raises."""

    def run() -> None:
        try:
            work(*arguments)
        except BaseException as error:
            _failures.append((name, error))
            raise  # logged at once, since a script may never ask

    return threading.Thread(target=run, name=f"outrider-{name}", daemon=True)


def raise_thread_failure() -> None:
    """Raise `ThreadFailedError` if a checked thread has failed since the last call."""
    if _failures:
        name, error = _failures[0]
        _failures.clear()
        raise ThreadFailedError(f"Outrider's thread '{name}' has failed: {error!r}") from error
