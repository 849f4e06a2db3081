"""Passes the events of the Rust client to `logging`, in one thread for each process.

Invariant: a forked child starts no thread until it waits for a call, because it may be about to `exec`.
"""

import atexit
import logging
import os
import threading

from . import _core, _gevent

log = logging.getLogger("sinew")
is_forwarding = False


def start_forwarding() -> None:
    global is_forwarding
    is_forwarding = True
    threading.Thread(target=_forward, name="sinew log", daemon=True).start()


def _forward() -> None:
    is_greenlet = _gevent.is_patched("threading")
    while True:
        if is_greenlet:
            _gevent.wait(_core.logs_ready(), None, is_background=True)
        else:
            _core.logs_ready().wait(None)
        _flush()


@atexit.register
def _flush() -> None:
    for is_warning, text in _core.take_logs():
        log.log(logging.WARNING if is_warning else logging.INFO, "%s", text)


def _after_fork() -> None:
    global is_forwarding
    is_forwarding = False


os.register_at_fork(after_in_child=_after_fork)
