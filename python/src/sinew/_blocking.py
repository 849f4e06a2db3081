"""Waits for the calls of the Rust client in a thread or a greenlet. `_awaiting` does the same for coroutines."""

import math
import sys
import threading
from contextlib import suppress
from time import monotonic
from typing import Protocol, TypeVar

from . import _core, _gevent, _logs
from ._errors import Closed

T = TypeVar("T")

# The main thread runs signal handlers only between two waits.
SIGNAL_INTERVAL_SECONDS = 0.05
# How long an interrupted caller waits for a release, because its program may close the client next.
CLEANUP_SECONDS_MAX = 1.0


def finish(call: _core.Call[T]) -> T:
    """Waits for the result. An exception such as `KeyboardInterrupt` cancels the call."""
    try:
        wait(call, None)
    except BaseException:
        if cleanup := call.cancel():
            wait(cleanup, CLEANUP_SECONDS_MAX)
        raise
    return call.result()


def wait(call: _core.Call[object], timeout: float | None) -> bool:
    """Returns whether the call is complete."""
    if not _logs.is_forwarding:
        _logs.start_forwarding()
    if "gevent.monkey" in sys.modules and (_gevent.is_patched("socket") or _gevent.is_patched("threading")):
        return _gevent.wait(call, timeout)
    if timeout is None and call.wait(SIGNAL_INTERVAL_SECONDS):
        return True
    if threading.current_thread() is not threading.main_thread():
        return call.wait(timeout)
    deadline = after(timeout)
    while (left := deadline - monotonic()) > SIGNAL_INTERVAL_SECONDS:
        if call.wait(SIGNAL_INTERVAL_SECONDS):
            return True
    return call.wait(left)


def after(timeout: float | None) -> float:
    return math.inf if timeout is None else monotonic() + timeout


def remaining(deadline: float) -> float | None:
    return None if deadline == math.inf else max(deadline - monotonic(), 0)


class Ending(Protocol):
    """A lease or the run of a task."""

    def has_ended(self) -> bool: ...

    def ended(self) -> _core.Call[object]: ...

    def end(self) -> None: ...


class Ended(threading.Event):
    """An event whose state the Rust client has. It is also set in a forked child, and once the client is closed."""

    def __init__(self, source: Ending) -> None:
        super().__init__()
        self._source = source

    def is_set(self) -> bool:
        return self._source.has_ended()

    def set(self) -> None:
        self._source.end()

    def wait(self, timeout: float | None = None) -> bool:
        if not self.is_set():
            with suppress(Closed):
                wait(self._source.ended(), timeout)
        return self.is_set()
