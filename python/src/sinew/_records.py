"""Commits, and the records from which their outcomes are settled.

Invariant: a record is written once. A query that finds none writes "not done", which makes a late commit fail.
"""

import math
import secrets
import threading
from time import monotonic

from ._connection import Connection, Kind, after
from ._errors import Error, LeaseLost, Outcome
from ._keys import create
from ._lease import grant
from ._options import Options
from ._proto import Message

NOT_DONE = b"not done"
# How long an application's ID is retained at least.
ID_RETENTION_SECONDS = 600
# For each new key of a lease, the server checks the user's permission for all existing ones.
RECORDS_PER_LEASE_MAX = 256


def done() -> bytes:
    return f"done {secrets.token_hex(16)}".encode()


class Records:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._lock = threading.Lock()
        # By retention: the lease, the time until which it takes records, and their number.
        self._leases: dict[int, tuple[int, float, int]] = {}

    def lease(self, retention_seconds: int, deadline: float) -> int:
        """A lease for one record, which lasts at least that long."""
        with self._lock:
            lease, until, count = self._leases.get(retention_seconds, (0, -math.inf, 0))
            if monotonic() < until and count < RECORDS_PER_LEASE_MAX:
                self._leases[retention_seconds] = (lease, until, count + 1)
                return lease
        sent_at, granted = grant(self._connection, 2 * retention_seconds, deadline)
        with self._lock:
            self._leases[retention_seconds] = (granted.ID, sent_at + retention_seconds, 1)
        return int(granted.ID)

    def forget_leases(self) -> None:
        with self._lock:
            self._leases.clear()

    def commit(self, request: Message, options: Options) -> bool:
        """Returns whether the transaction was committed. If not, it never will be."""
        deadline = after(options.timeout)
        if not options.settle:
            return self._send(request, options, deadline)
        key = options.records + secrets.token_hex(16).encode()
        # The record must outlast the commit and the query.
        lease = self.lease(60 * math.ceil(2 * options.timeout / 60), deadline)
        record = create(key, done(), lease)
        request.compare.extend(record.compare)
        request.success.extend(record.success)
        try:
            return self._send(request, options, deadline)
        except Error as error:
            if error.outcome is not Outcome.UNKNOWN:
                raise
            try:
                # Only while the commit's own lease exists does a missing record prove anything.
                revision = self._query(key, lease, after(options.timeout))
            except Error as cause:
                raise error from cause
            if revision and options.ack == "all":
                unconfirmed = Error(
                    f"committed at revision {revision}, but not confirmed by all members", Outcome.APPLIED
                )
                unconfirmed.code = "unconfirmed"
                raise unconfirmed from error
            return revision is not None

    def outcome(self, key: bytes, deadline: float) -> int | None:
        """The revision at which an application's ID was committed."""
        try:
            return self._query(key, self.lease(ID_RETENTION_SECONDS, deadline), deadline)
        except LeaseLost:
            self.forget_leases()
            return self._query(key, self.lease(ID_RETENTION_SECONDS, deadline), deadline)

    def _send(self, request: Message, options: Options, deadline: float) -> bool:
        # This option needs no probe: a server that ignores it rejects a large transaction.
        metadata = [*options.for_write, ("sinew-large-txn", "true")]
        return bool(self._connection.call("KV/Txn", request, deadline, metadata, Kind.WRITE).succeeded)

    def _query(self, key: bytes, lease: int, deadline: float) -> int | None:
        """Sends no fence, because a deposed holder needs the outcome too."""
        response = self._connection.call("KV/Txn", create(key, NOT_DONE, lease), deadline, kind=Kind.IDEMPOTENT_WRITE)
        records = response.responses[0].response_range.kvs
        return next((record.create_revision for record in records if record.value != NOT_DONE), None)
