"""The queue of a lock, by etcd's recipe: of the keys NAME/LEASE, the one with the lowest create revision holds it.

A contender creates its key once and then only reads and watches, so failover changes neither its position nor its
token. It does not call `Lock` or `Campaign`, whose retries could recreate a deleted key.
"""

import math
import threading
import weakref
from contextlib import suppress
from time import monotonic

from ._connection import Connection, Kind, after, log
from ._endpoint import FENCE
from ._errors import Closed, Compacted, HistoryChanged, LeaseLost, Timeout, Unavailable, UnavailableAtTimeout
from ._history import Acquisition
from ._keys import Data, create, encode, is_created_at, span
from ._lease import Lease
from ._proto import Message, pb
from ._watch import Watch

# How often a contender checks its lease, and whether it was cancelled.
POLL_INTERVAL_SECONDS = 0.1
# A request may take this long even if the timeout of the lock is shorter.
REQUEST_SECONDS_MIN = 1


def first(name: Data) -> Message:
    """The request that reads the holder."""
    return pb.RangeRequest(**span(encode(name) + b"/"), limit=1, sort_target="CREATE", sort_order="ASCEND")


class Contender:
    """One acquisition. `timeout` is the client's, and `wait_seconds` the lock's. Setting `stop` cancels it."""

    lease: Lease
    key: bytes
    token: int

    def __init__(
        self, connection: Connection, name: Data, timeout: float, wait_seconds: float | None, stop: threading.Event
    ) -> None:
        self._connection, self._name, self._timeout, self._stop = connection, name, timeout, stop
        self._deadline = after(wait_seconds)
        # 0 means not to wait for a holder, rather than for the cluster.
        self._requests_deadline = self._deadline if wait_seconds else math.inf

    def acquire(self, value: Data, ttl: int) -> None:
        """Returns once a read has shown this contender first in the queue. After an error, it leaves the queue."""
        self.lease = Lease(self._connection, ttl, self._timeout, self._request_deadline(), self._stop)
        try:
            self._join(value)
            self._wait()
        except BaseException as error:
            self.lease.detach()
            # The revocation continues if it takes longer than the caller may wait.
            leaving = threading.Thread(target=self.lease.__exit__, name="sinew revocation", daemon=True)
            leaving.start()
            leaving.join(0 if isinstance(error, Unavailable) else self._request_deadline() - monotonic())
            raise

    def bind(self, holder: object) -> Acquisition:
        """Ties the fence to the current history, and warns if `holder` is dropped with the lock."""
        acquisition = Acquisition(self.lease._epoch)
        self._connection.acquisitions[b"%b=%d" % (self.key, self.token)] = acquisition
        weakref.finalize(holder, self._on_unreferenced).atexit = False
        return acquisition

    def _on_unreferenced(self) -> None:
        # The garbage collector may run this in any thread, so it must not set the event, which takes a lock.
        if threading.Event.is_set(self.lease.lost) or self.lease._ended.is_inherited or self.lease._loss():
            return
        log.warning(
            "the lock %r is no longer referenced, and stays held until the client is closed: "
            "use a with block, or db.aio.lock for a wait that can be cancelled",
            self._name,
        )

    def _join(self, value: Data) -> None:
        self.key = b"%b/%x" % (encode(self._name), self.lease.id)
        # This sends only the probe, so that a server without fences is refused before the queue is joined.
        self._connection.run(lambda *_: None, self._request_deadline(), [(FENCE, b"")], stop=self._stop)
        request = create(self.key, encode(value), self.lease.id)
        joined = self._send(request, self._request_deadline(), Kind.IDEMPOTENT_WRITE, self._stop)
        self.token = (
            joined.header.revision if joined.succeeded else joined.responses[0].response_range.kvs[0].create_revision
        )
        # etcd's API treats a transaction without a linearizable range as serializable.
        own = pb.RangeRequest(key=self.key, keys_only=True)
        self.lease._check = lambda deadline: self._read_if_queued(own, deadline, self.lease.lost)
        # The key contains the random ID of the lease, so with its token it identifies this acquisition in any history.
        self.lease._proof = self._if_queued(own)

    def _wait(self) -> None:
        previous = first(self._name)
        previous.sort_order, previous.max_create_revision = previous.DESCEND, self.token - 1
        has_warned = False
        while True:
            response = self._read_if_queued(previous, self._request_deadline(), self._stop)
            if not (ahead := response.responses[0].response_range.kvs):
                return
            obstacle = f"the lock {self._name!r} is not free: the key {ahead[0].key!r} is ahead"
            if not ahead[0].lease:
                obstacle += ", and has no lease, so it never expires: use a name that has no other keys below it"
                if not has_warned:
                    log.warning("%s", obstacle)
                    has_warned = True
            if not self._wait_for_change(ahead[0].key, response.header.revision):
                self._require_cluster()
                raise Timeout(obstacle)

    def _require_cluster(self) -> None:
        """A watch is silent in an outage too, so only a read shows why a wait has timed out."""
        # With a timeout of 0, the queue has just been read.
        if self._requests_deadline == math.inf:
            return
        request = pb.RangeRequest(key=self.key, count_only=True)
        try:
            self._connection.call("KV/Range", request, self._request_deadline(), stop=self._stop)
        except Unavailable as cause:
            error = UnavailableAtTimeout(f"cannot check whether the lock {self._name!r} is free: {cause.message}")
            error.status, error.code = cause.status, cause.code
            raise error from None

    def _wait_for_change(self, key: bytes, revision: int) -> bool:
        """Returns False at the deadline, and True if the queue must be read again."""
        with suppress(Compacted), Watch(self._connection, {"key": key}, revision) as watch:
            while not self.lease.lost.is_set():
                if self._stop.is_set():
                    raise Closed(f"the wait for the lock {self._name!r} was cancelled")
                if (left := self._deadline - monotonic()) <= 0:
                    return False
                if watch.poll(min(left, POLL_INTERVAL_SECONDS)):
                    break
        return True

    def _if_queued(self, read: Message) -> Message:
        return pb.TxnRequest(compare=[is_created_at(self.key, self.token)], success=[{"request_range": read}])

    def _read_if_queued(self, read: Message, deadline: float, stop: threading.Event) -> Message:
        response = self._send(self._if_queued(read), deadline, Kind.READ, stop)
        if not response.succeeded or self.lease.lost.is_set():
            raise LeaseLost(f"the key {self.key!r} has left the queue of its lock")
        return response

    def _send(self, request: Message, deadline: float, kind: Kind, stop: threading.Event) -> Message:
        try:
            return self._connection.call("KV/Txn", request, deadline, kind=kind, stop=stop, epoch=self.lease._epoch)
        except HistoryChanged as error:
            raise LeaseLost(f"the key {self.key!r} has left the queue of its lock in a new history") from error

    def _request_deadline(self) -> float:
        return min(after(self._timeout), max(self._requests_deadline, after(REQUEST_SECONDS_MIN)))
