"""A condition variable for which coroutines can wait too, without a thread."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress


class Signal(threading.Condition):
    """An event loop takes its lock, so no thread may hold that during IO."""

    def __init__(self) -> None:
        super().__init__()
        self._coroutines: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}

    def notify_all(self) -> None:
        super().notify_all()
        while self._coroutines:
            notified, loop = self._coroutines.popitem()
            # A loop that was closed during the wait has nothing to wake.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(notified.set)

    async def until(self, predicate: Callable[[], object], timeout: float | None = None) -> None:
        """Like `wait_for`, for a coroutine that does not hold the lock."""
        # A loop over a busy stream would otherwise keep all other tasks from running.
        await asyncio.sleep(0)
        notified = asyncio.Event()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    while self._must_wait(predicate, notified):
                        await notified.wait()
        finally:
            with self:
                self._coroutines.pop(notified, None)

    def _must_wait(self, predicate: Callable[[], object], notified: asyncio.Event) -> bool:
        with self:
            if predicate():
                return False
            notified.clear()
            self._coroutines[notified] = asyncio.get_running_loop()
            return True
