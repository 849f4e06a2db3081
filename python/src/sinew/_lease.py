"""Leases that renew themselves."""

import threading

from . import _core
from ._blocking import Ended
from ._closing import Releasing


class Lease(Releasing):
    """A lease that is renewed until it is revoked. `lost` is set once it is revoked, or may have expired.

    It belongs to one process: in a forked child, `lost` is set, and `revoke` does nothing.
    """

    def __init__(self, core: _core.Lease) -> None:
        self.id: int = core.id
        self.ttl: int = core.ttl
        self.lost: threading.Event = Ended(core)
        self._core = core

    def revoke(self) -> None:
        """Deletes the lease and its keys, if it still exists. After an error it expires instead."""
        self._release()

    def detach(self) -> None:
        """Stops renewing the lease, so that it expires after its TTL."""
        self._core.end()

    def __int__(self) -> int:
        return self.id

    def _start_release(self) -> _core.Call[object] | None:
        return self._core.revoke()

    def _describe(self) -> str:
        return f"lease {self.id:x}"
