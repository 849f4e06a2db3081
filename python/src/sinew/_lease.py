"""Leases that renew themselves. The TTL is counted from the sending of a request, so it ends here first."""

import threading
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Self

from ._connection import Connection, Kind, after, log
from ._endpoint import Endpoint, Metadata
from ._errors import Error, LeaseLost, Unavailable
from ._proto import Message, pb


class Lease:
    """A lease that is renewed until it is revoked. `lost` is set once it is revoked, or may have expired."""

    def __init__(self, connection: Connection, ttl: int, timeout: float) -> None:
        self._connection, self._timeout = connection, timeout
        # Called with a deadline after each renewal. An error ends the renewals.
        self._check: Callable[[float], object] | None = None
        sent_at, granted = grant(connection, ttl, after(timeout))
        self.id: int = granted.ID
        self.ttl: int = granted.TTL
        self.lost = threading.Event()
        threading.Thread(target=self._keep, args=[sent_at], name="sinew lease", daemon=True).start()

    def revoke(self) -> None:
        """Deletes the lease and its keys, if it still exists. After an error it expires instead."""
        self.lost.set()
        request = pb.LeaseRevokeRequest(ID=self.id)
        with suppress(LeaseLost):
            self._connection.call("Lease/LeaseRevoke", request, after(self._timeout), kind=Kind.IDEMPOTENT_WRITE)

    def detach(self) -> None:
        """Stops renewing the lease, so that it expires after its TTL."""
        self.lost.set()

    def __int__(self) -> int:
        return self.id

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # Raising would hide the block's own result, such as the outcome of a write.
        try:
            self.revoke()
        except Error as error:
            log.warning("lease %x is left to expire: %s", self.id, error)

    def _keep(self, sent_at: float) -> None:
        try:
            while not self.lost.wait(sent_at + self.ttl / 3 - monotonic()):
                sent_at = self._connection.run(self._renew, sent_at + self.ttl, stop=self.lost)
                if self._check:
                    self._check(sent_at + self.ttl)
        except Error as error:
            if not self.lost.is_set():
                log.warning("lease %x is lost: %s", self.id, error.message)
        finally:
            self.lost.set()

    def _renew(self, endpoint: Endpoint, metadata: Metadata, timeout: float | None) -> float:
        sent_at, requests = monotonic(), iter([pb.LeaseKeepAliveRequest(ID=self.id)])
        # A slow member must leave time for another.
        timeout = min(timeout or self.ttl, self.ttl / 3)
        for response in endpoint.methods["Lease/LeaseKeepAlive"](requests, timeout, metadata):
            if response.TTL <= 0:
                raise LeaseLost("it has expired or was revoked")
            return sent_at
        raise Unavailable(f"{endpoint.address}: the stream has ended")


def grant(connection: Connection, ttl: int, deadline: float) -> tuple[float, Message]:
    """Returns when the grant was sent, and its response. It is retried like a read: an extra lease just expires."""
    request = pb.LeaseGrantRequest(TTL=ttl)
    return connection.run(
        lambda at, metadata, timeout: (monotonic(), at.methods["Lease/LeaseGrant"](request, timeout, metadata)),
        deadline,
    )
