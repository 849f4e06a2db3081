"""Makes a worker drain on SIGTERM."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType


def catch_signal(number: int, handler: Callable[[int, FrameType | None], None]) -> None:
    """Sets a handler for this process only. A fork, as in a task's `multiprocessing.Pool`, can still be terminated."""
    pid = os.getpid()
    previous = signal.getsignal(number)

    def on_signal(_: int, frame: FrameType | None) -> None:
        if os.getpid() == pid:
            handler(number, frame)
        else:
            signal.signal(number, previous)
            signal.raise_signal(number)

    signal.signal(number, on_signal)


@contextmanager
def stopping_on_sigterm(stop: threading.Event, *, terminates: bool = False) -> Iterator[None]:
    """Still calls the application's own handler. Without one, `terminates` lets the signal take effect afterwards."""
    is_first = True
    previous = signal.getsignal(signal.SIGTERM)

    def on_sigterm(number: int, frame: FrameType | None) -> None:
        nonlocal is_first
        # A second signal may interrupt this function while it holds the lock of the event.
        if is_first:
            is_first = False
            stop.set()
        if callable(previous):
            previous(number, frame)

    # Only the main thread can set a handler, and one that was set outside Python could not be restored.
    if threading.current_thread() is not threading.main_thread() or previous is None:
        yield
        return
    catch_signal(signal.SIGTERM, on_sigterm)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)
        if terminates and not is_first and previous is signal.SIG_DFL:
            signal.raise_signal(signal.SIGTERM)
