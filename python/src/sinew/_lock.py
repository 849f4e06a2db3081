"""The queue of a lock, by etcd's recipe: of the keys NAME/LEASE, the one with the lowest create revision holds it.

A contender creates its key once and then only reads and watches, so failover changes neither its position nor its
token. It does not call `Lock` or `Campaign`, whose retries could recreate a deleted key.
"""

from contextlib import suppress
from time import monotonic

from ._connection import REQUIRE_LEADER, Connection, Kind, after
from ._endpoint import FENCE
from ._errors import Compacted, LeaseLost, Timeout
from ._keys import Data, create, encode, is_created_at, span
from ._lease import Lease
from ._proto import Message, pb
from ._watch import Watch

# How often a contender checks its lease.
POLL_INTERVAL_SECONDS = 0.5


def first(name: Data) -> Message:
    """The request that reads the holder."""
    return pb.RangeRequest(**span(encode(name) + b"/"), limit=1, sort_target="CREATE", sort_order="ASCEND")


class Contender:
    def __init__(self, connection: Connection, name: Data, value: Data, lease: Lease, timeout: float) -> None:
        self._connection, self._name, self._timeout = connection, name, timeout
        self.lease, self.key = lease, b"%b/%x" % (encode(name), lease.id)
        # This sends only the probe, so that a server without fences is refused before the queue is joined.
        connection.run(lambda *_: None, after(timeout), [(FENCE, b"")])
        request = create(self.key, encode(value), lease.id)
        joined = connection.call("KV/Txn", request, after(timeout), REQUIRE_LEADER, Kind.IDEMPOTENT_WRITE)
        self.token: int = (
            joined.header.revision if joined.succeeded else joined.responses[0].response_range.kvs[0].create_revision
        )
        lease._check = self._read_if_queued

    def wait(self, deadline: float) -> None:
        """Returns once a read has shown this contender first in the queue."""
        previous = first(self._name)
        previous.sort_order, previous.max_create_revision = previous.DESCEND, self.token - 1
        while True:
            response = self._read_if_queued(after(self._timeout), previous)
            if not (ahead := response.responses[0].response_range.kvs):
                return
            # After an event or a compaction, the queue is read again.
            with suppress(Compacted), Watch(self._connection, {"key": ahead[0].key}, response.header.revision) as watch:
                while not self.lease.lost.is_set():
                    if (left := deadline - monotonic()) <= 0:
                        raise Timeout(f"the lock {self._name!r} is not free: the key {ahead[0].key!r} is ahead")
                    if watch.poll(min(left, POLL_INTERVAL_SECONDS)):
                        break

    def _read_if_queued(self, deadline: float, read: Message = None) -> Message:
        # etcd's API treats a transaction without a linearizable range as serializable.
        read = pb.RangeRequest(key=self.key, keys_only=True) if read is None else read
        request = pb.TxnRequest(compare=[is_created_at(self.key, self.token)], success=[{"request_range": read}])
        response = self._connection.call("KV/Txn", request, deadline)
        if not response.succeeded or self.lease.lost.is_set():
            raise LeaseLost(f"the key {self.key!r} has left the queue of its lock")
        return response
