"""Commits, and the records from which their outcomes are settled: those of `_commits`, or else ordinary keys.

Invariant: a record is written once. A query that finds none writes "not done", which makes a late commit fail.
"""

import math
import secrets
import threading
from collections.abc import Callable
from time import monotonic

from ._commits import Commits
from ._connection import Connection, Kind, after
from ._errors import CommitLost, Denied, Error, LeaseLost, Outcome, Unsupported
from ._fork import reset_in_child
from ._keys import create
from ._lease import grant
from ._options import Options
from ._proto import Message
from ._writes import exclude_puts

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
        self._commits = Commits(connection)
        self._lock = threading.Lock()
        # By retention: the lease, the time until which it takes records, and their number.
        self._leases: dict[int, tuple[int, float, int]] = {}
        reset_in_child(self)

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

    def commit(self, request: Message, options: Options, epoch: int | None) -> int | None:
        """The revision, or None after a conflict. Raises `CommitLost` if the request will never be applied."""
        deadline = after(options.timeout)
        if not options.settle:
            return self._send(request, options, deadline, epoch)
        if epoch is None:
            # A record proves nothing in another history.
            epoch = self._connection.epoch
        if not options.has_explicit_records and (record := self._commits.record(request, deadline)):
            try:
                return _settled(
                    lambda: self._commits.send(record, request, options.for_commit, deadline, epoch),
                    lambda: self._commits.settle(record, after(options.timeout), epoch),
                    options,
                )
            except Unsupported as error:
                if error.outcome is not Outcome.NOT_APPLIED:
                    raise
        return self._commit_with_key(request, options, deadline, epoch)

    def outcome(self, key: bytes, deadline: float) -> int | None:
        """The revision at which an application's ID was committed."""
        try:
            return self._query(key, self.lease(ID_RETENTION_SECONDS, deadline), deadline)
        except LeaseLost:
            self.forget_leases()
            return self._query(key, self.lease(ID_RETENTION_SECONDS, deadline), deadline)

    def _commit_with_key(self, request: Message, options: Options, deadline: float, epoch: int) -> int | None:
        key = options.records + secrets.token_hex(16).encode()
        # The record must outlast the commit and the query.
        lease = self.lease(60 * math.ceil(2 * options.timeout / 60), deadline)
        record = create(key, done(), lease)
        request.compare.extend(record.compare)
        request.success.extend(record.success)
        exclude_puts(request)
        try:
            return _settled(
                lambda: self._send(request, options, deadline, epoch),
                # Only while the commit's own lease exists does a missing record prove anything.
                lambda: self._query(key, lease, after(options.timeout), epoch),
                options,
            )
        except Error as error:
            if isinstance(error, Denied):
                error.message += (
                    "; a transaction needs permission for its own keys, and to read and write its record "
                    f"under {options.records!r}; the option records sets another prefix"
                )
            elif error.code == "quota-exceeded":
                error.message += (
                    f"; each commit also creates a record under {options.records!r}: if the limit covers that prefix, "
                    "set another with the option records, or omit the option from Sinew 0.6 on"
                )
            raise

    def _after_fork(self) -> None:
        self._lock = threading.Lock()
        self._leases = {}

    def _send(self, request: Message, options: Options, deadline: float, epoch: int | None) -> int | None:
        response = self._connection.call("KV/Txn", request, deadline, options.for_commit, Kind.WRITE, epoch=epoch)
        return int(response.header.revision) if response.succeeded else None

    def _query(self, key: bytes, lease: int, deadline: float, epoch: int | None = None) -> int | None:
        """Sends no fence, because a deposed holder needs the outcome too."""
        request = create(key, NOT_DONE, lease)
        response = self._connection.call("KV/Txn", request, deadline, kind=Kind.IDEMPOTENT_WRITE, epoch=epoch)
        records = response.responses[0].response_range.kvs
        return next((record.create_revision for record in records if record.value != NOT_DONE), None)


def _settled(send: Callable[[], int | None], query: Callable[[], int | None], options: Options) -> int | None:
    """Sends a commit, and queries its revision if the outcome is unknown."""
    try:
        return send()
    except Error as error:
        if error.outcome is not Outcome.UNKNOWN:
            raise
        try:
            revision = query()
        except Error as cause:
            raise error from cause
        if revision is None:
            raise CommitLost(error.message) from error
        if options.ack == "all":
            unconfirmed = Error(f"committed at revision {revision}, but not confirmed by all members", Outcome.APPLIED)
            unconfirmed.code = "unconfirmed"
            raise unconfirmed from error
        return revision
