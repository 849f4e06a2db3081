"""What `Held` and `AsyncHeld` share."""

import weakref

from . import _core
from ._connection import Handle, LockBlock
from ._keys import Data
from ._lease import Lease
from ._logs import log


class Lock:
    """An acquired lock. `handle` has its fence."""

    def __init__(self, handle: Handle, name: Data, core: _core.Lease) -> None:
        self.key, self.token, _ = core.lock
        self.lease = Lease(core)
        self.handle = Handle(handle.connection, handle.options.locked(*core.lock))
        self._blocks: list[LockBlock] = []
        weakref.finalize(self, _warn_if_held, name, core).atexit = False

    def enter(self) -> None:
        self._blocks.append(LockBlock(self.handle.connection, self.lease._core.lock))

    def leave(self) -> None:
        if self._blocks:
            self._blocks.pop().is_open = False


def _warn_if_held(name: Data, core: _core.Lease) -> None:
    if not core.has_ended():
        log.warning(
            "the lock %r is no longer referenced, and stays held until the client is closed: "
            "use a with block, or db.aio.lock for a wait that can be cancelled",
            name,
        )
