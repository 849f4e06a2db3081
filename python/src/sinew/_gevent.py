"""Waits for a call in a greenlet, so that the others keep running."""

import os
import sys
from typing import Any
from weakref import WeakKeyDictionary

from . import _core

_READABLE = 1


def is_patched(module: str) -> bool:
    """Whether gevent has replaced a module of the standard library. That may happen at any time."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched(module))


def wait(call: _core.Call[object], timeout: float | None, *, is_background: bool = False) -> bool:
    """Returns whether the call is complete. `gevent.wait` does not wait for one in the background."""
    import gevent

    hub = gevent.get_hub()
    if hub not in _waiters:
        _waiters[hub] = _Waiters(hub.loop)
    return _waiters[hub].wait(call, timeout, is_background)


class _Waiters:
    """The greenlets of one hub that wait for calls."""

    def __init__(self, loop: Any) -> None:
        self._mailbox = _core.Mailbox()
        self._events: dict[int, Any] = {}
        self._foreground = 0
        self._watcher = loop.io(self._mailbox.fileno(), _READABLE, ref=False)
        self._watcher.start(self._wake)

    def wait(self, call: _core.Call[object], timeout: float | None, is_background: bool) -> bool:
        from gevent.event import Event

        number = call.notify(self._mailbox)
        self._events[number] = Event()
        self._count_foreground(not is_background)
        try:
            return self._events[number].wait(timeout) or call.wait(0)
        finally:
            self._count_foreground(-(not is_background))
            del self._events[number]

    def _count_foreground(self, change: int) -> None:
        self._foreground += change
        self._watcher.ref = self._foreground > 0

    def _wake(self) -> None:
        numbers = self._mailbox.take()
        # A forked child inherits the greenlets, but their calls are the parent's.
        if numbers is None:
            self._watcher.stop()
            return
        for number in numbers:
            if event := self._events.get(number):
                event.set()


_waiters: WeakKeyDictionary[object, _Waiters] = WeakKeyDictionary()
os.register_at_fork(after_in_child=_waiters.clear)
