"""Leases that renew themselves. The TTL is counted from the sending of a request, so it ends here first."""

import math
import threading
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Self

from ._connection import Connection, Kind, after, log
from ._ended import Ended
from ._endpoint import Endpoint, Metadata
from ._errors import Closed, Error, HistoryChanged, LeaseLost, Unavailable
from ._proto import Message, pb

RETRY_INTERVAL_SECONDS = 0.2


class Lease:
    """A lease that is renewed until it is revoked. `lost` is set once it is revoked, or may have expired.

    It belongs to one process: in a forked child, `lost` is set, and `revoke` does nothing.
    """

    def __init__(
        self,
        connection: Connection,
        ttl: int,
        timeout: float,
        deadline: float = math.inf,
        stop: threading.Event | None = None,
    ) -> None:
        self._connection, self._timeout = connection, timeout
        # Called with a deadline after each renewal. It ends the renewals by raising `LeaseLost`.
        self._check: Callable[[float], object] | None = None
        # A transaction that succeeds only if the lease in a new history is a restored copy of this one.
        self._proof: Message | None = None
        deadline = min(deadline, after(timeout))
        # If the epoch changes meanwhile, the lease may belong to either history.
        while True:
            self._epoch = connection.epoch
            self._renewed_at, granted = grant(connection, ttl, deadline, stop)
            if self._epoch == connection.epoch:
                break
        self._is_detached = False
        self._ended = Ended(lambda: self._loss() is not None)
        self.id: int = granted.ID
        self.ttl: int = granted.TTL
        self.lost: threading.Event = self._ended
        threading.Thread(target=self._keep, name="sinew lease", daemon=True).start()

    def revoke(self) -> None:
        """Deletes the lease and its keys, if it still exists. After an error it expires instead."""
        if self._ended.is_inherited:
            return
        self.detach()
        deadline = after(self._timeout)
        with suppress(LeaseLost, HistoryChanged):
            try:
                self._revoke_in(self._epoch, deadline)
            except HistoryChanged:
                # In another history, the ID may belong to another client.
                epoch = self._connection.epoch
                if self._proof and self._connection.call("KV/Txn", self._proof, deadline, epoch=epoch).succeeded:
                    self._revoke_in(epoch, deadline)

    def detach(self) -> None:
        """Stops renewing the lease, so that it expires after its TTL."""
        self._is_detached = True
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

    def _revoke_in(self, epoch: int, deadline: float) -> None:
        request = pb.LeaseRevokeRequest(ID=self.id)
        self._connection.call("Lease/LeaseRevoke", request, deadline, kind=Kind.IDEMPOTENT_WRITE, epoch=epoch)

    def _loss(self) -> str | None:
        """Why the lease is lost, if that is known without a request."""
        if self._connection.closed.is_set():
            return "the client is closed"
        if self._connection.epoch != self._epoch:
            return "the cluster has a new history"
        if monotonic() >= self._renewed_at + self.ttl:
            return f"it was not renewed within {self.ttl} s"
        return None

    def _keep(self) -> None:
        failure = None
        try:
            while not self.lost.wait(max(self._renewed_at + self.ttl / 3 - monotonic(), RETRY_INTERVAL_SECONDS)):
                try:
                    self._renew_and_check()
                    failure = None
                except (Closed, HistoryChanged):
                    break
                except Error as error:
                    failure = error.message
                    if isinstance(error, LeaseLost):
                        break
                    # A rate limit or a missing permission may be temporary.
                    log.info("lease %x: retrying after %s", self.id, error)
            if not (self._is_detached or self._ended.is_inherited):
                log.warning("lease %x is lost: %s", self.id, "; ".join(filter(None, [self._loss(), failure])))
        finally:
            self.lost.set()

    def _renew_and_check(self) -> None:
        expiry = self._renewed_at + self.ttl
        self._renewed_at = self._connection.run(self._renew, expiry, stop=self.lost, epoch=self._epoch)
        if self._check:
            # The check must not delay the next renewal.
            self._check(self._renewed_at + self.ttl / 3)

    def _renew(self, endpoint: Endpoint, metadata: Metadata, timeout: float | None) -> float:
        sent_at, requests = monotonic(), iter([pb.LeaseKeepAliveRequest(ID=self.id)])
        # A slow member must leave time for another.
        timeout = min(timeout or self.ttl, self.ttl / 3, endpoint.probe_seconds)
        for response in endpoint.methods["Lease/LeaseKeepAlive"](requests, timeout, metadata):
            if response.TTL <= 0:
                raise LeaseLost("it has expired or was revoked")
            return sent_at
        raise Unavailable(f"{endpoint.address}: the stream has ended")


def grant(
    connection: Connection, ttl: int, deadline: float, stop: threading.Event | None = None
) -> tuple[float, Message]:
    """Returns when the grant was sent, and its response. It is retried like a read: an extra lease just expires."""
    request = pb.LeaseGrantRequest(TTL=ttl)
    return connection.run(
        lambda at, metadata, timeout: (monotonic(), at.methods["Lease/LeaseGrant"](request, timeout, metadata)),
        deadline,
        stop=stop,
    )
