"""An event that reports the end of a lease or a stream, even if no background thread has noticed it yet."""

import math
import os
import threading
from collections.abc import Callable
from time import monotonic

POLL_INTERVAL_SECONDS = 1


class Ended(threading.Event):
    """It sets itself once `condition` holds, and is always set in a forked child."""

    def __init__(self, condition: Callable[[], bool]) -> None:
        super().__init__()
        self._condition = condition
        self._pid = os.getpid()

    @property
    def is_inherited(self) -> bool:
        return self._pid != os.getpid()

    def set(self) -> None:
        # A thread of the parent may have held the event's lock.
        if not self.is_inherited:
            super().set()

    def is_set(self) -> bool:
        if self.is_inherited:
            return True
        if not super().is_set() and self._condition():
            self.set()
        return super().is_set()

    def wait(self, timeout: float | None = None) -> bool:
        deadline = math.inf if timeout is None else monotonic() + timeout
        while not self.is_set():
            if (left := deadline - monotonic()) <= 0:
                return False
            super().wait(min(left, POLL_INTERVAL_SECONDS))
        return True
