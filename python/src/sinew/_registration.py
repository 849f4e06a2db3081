"""A key that exists while its process runs, and returns after an outage.

Invariants: only the first write replaces the key of another client, so two registrations never take turns. Each write
compares the revision that it has read, so it is safe to repeat. The key is removed only by revoking a lease.
"""

import threading
from collections import deque
from contextlib import suppress
from time import monotonic
from typing import Self

from ._connection import Connection, Kind, after, log
from ._ended import Ended
from ._errors import Compacted, Conflict, Error, FenceLost, LeaseLost
from ._lease import Lease
from ._options import Options
from ._proto import pb
from ._threads import release
from ._watch import Watch

# How often the lease is checked, and the shortest time between two repairs.
POLL_INTERVAL_SECONDS = 0.2
RETRY_INTERVAL_SECONDS = 1
# If a restore brings the key back with an even older lease, the registration waits for that to expire.
FORMER_LEASES_MAX = 16


class Registration:
    """Maintains a key until it or its client is closed. In a forked child, it stays the parent's."""

    def __init__(self, connection: Connection, options: Options, key: bytes, value: bytes, ttl: int) -> None:
        self.key: bytes = key
        self._connection = connection
        self._options = options
        self._value = value
        self._closed = Ended(lambda: connection.closed.is_set())
        self._former_leases: deque[int] = deque(maxlen=FORMER_LEASES_MAX)
        self._lease = Lease(connection, ttl, options.timeout)
        # The lease with which the key was last seen. The server may have it for longer than the client can know.
        self._attached = self._lease
        self._is_written = False
        self._last_warning: str | None = None
        try:
            self._claim(replaces=True)
        except BaseException:
            self.__exit__()
            raise
        threading.Thread(target=self._run, name="sinew registration", daemon=True).start()

    @property
    def is_registered(self) -> bool:
        """Whether the key is this registration's, as far as it knows, and its lease is not lost."""
        return self._is_written and not self._attached.lost.is_set()

    def close(self) -> None:
        """Removes the key, unless another client has replaced it. After an error it expires instead."""
        self._closed.set()
        lease = self._lease
        lease.revoke()
        if self._attached is not lease:
            self._attached.revoke()

    async def aclose(self) -> None:
        """Like `close`, for asyncio."""
        await release(self.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # Raising would hide the block's own result.
        try:
            self.close()
        except Error as error:
            log.warning("the registration %r is left to expire: %s", self.key, error)

    def _run(self) -> None:
        while not self._closed.wait(POLL_INTERVAL_SECONDS):
            try:
                self._maintain()
            except FenceLost as error:
                self._warn(f"has ended: {error.message}")
                self.__exit__()
            except LeaseLost:
                # The lease was revoked, which its next renewal would find only later.
                self._lease.detach()
            except Exception as error:
                # This includes a temporary lack of threads.
                self._is_written = False
                self._warn(f"cannot be maintained, and keeps retrying: {error}")
                self._closed.wait(RETRY_INTERVAL_SECONDS)

    def _maintain(self) -> None:
        """Restores the lease and the key, and waits until either may have changed."""
        if self._lease.lost.is_set():
            former = self._lease
            self._lease = Lease(self._connection, former.ttl, self._options.timeout, stop=self._closed)
            self._former_leases.append(former.id)
            # Either a concurrent `close` has seen the new lease, or its event is seen here.
            if self._closed.is_set():
                self._lease.__exit__()
                return
        revision = self._claim(replaces=False)
        with suppress(Compacted), Watch(self._connection, {"key": self.key}, revision) as watch:
            while not self._lease.lost.is_set():
                if watch.poll(POLL_INTERVAL_SECONDS):
                    self._is_written = False
                    return

    def _claim(self, *, replaces: bool) -> int:
        """Writes the key if it may, and returns the revision after which to watch it."""
        deadline = after(self._options.timeout)
        while monotonic() < deadline:
            found = self._connection.call("KV/Range", pb.RangeRequest(key=self.key), deadline, stop=self._closed)
            stored = found.kvs[0] if found.kvs else None
            if stored and stored.lease == self._lease.id:
                self._on_written()
                return int(found.header.revision)
            self._is_written = False
            if stored and stored.lease not in self._former_leases and not replaces:
                self._warn("was replaced by another client, and waits until that key is gone")
                return int(found.header.revision)
            if revision := self._write(stored.mod_revision if stored else 0, deadline):
                self._on_written()
                return revision
        raise Conflict(f"other clients keep writing the key {self.key!r}: give each process its own")

    def _write(self, mod_revision: int, deadline: float) -> int | None:
        request = pb.TxnRequest()
        request.compare.add(key=self.key, target="MOD", result="EQUAL", mod_revision=mod_revision)
        request.success.add(request_put={"key": self.key, "value": self._value, "lease": self._lease.id})
        metadata = self._options.for_write
        response = self._connection.call(
            "KV/Txn", request, deadline, metadata, Kind.IDEMPOTENT_WRITE, stop=self._closed, epoch=self._lease._epoch
        )
        return response.header.revision if response.succeeded else None

    def _on_written(self) -> None:
        self._attached = self._lease
        self._is_written = True
        self._last_warning = None

    def _warn(self, problem: str) -> None:
        if problem != self._last_warning and not self._closed.is_set():
            log.warning("the registration %r %s", self.key, problem)
        self._last_warning = problem
