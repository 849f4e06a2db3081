"""Commits whose records the server keeps beside a written key. `_records` falls back to ordinary keys without them.

Invariant: an ID serves one commit at a time, and none after an unknown outcome, because the server keeps only its last
record.
"""

import math
import secrets
from time import monotonic

from ._connection import Connection, Kind
from ._endpoint import Metadata
from ._errors import CommitLost, Denied, Error, Outcome, Unavailable, Unsupported
from ._fork import reset_in_child
from ._proto import Message, pb

# An older ticket would shorten the time in which a commit can be settled.
TICKET_SECONDS_MAX = 60
# How soon a cluster without tickets is probed again, so that the client notices an upgrade.
PROBE_INTERVAL_SECONDS = 5
# The values of CommitStatus and of Settlement. Any other means that the outcome is unknown.
EXECUTED, STALE_TICKET = 1, 2
COMMITTED, NOT_COMMITTED = 1, 2
NO_TICKET = (b"", -math.inf)


class Commits:
    """Each access to its state is atomic, so it needs no lock."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        # The last ticket, which is empty if the server has none, and the time until which it is used.
        self._ticket = NO_TICKET
        # Each with its last sequence number.
        self._idle_ids: list[tuple[bytes, int]] = []
        reset_in_child(self)

    def record(self, request: Message, deadline: float) -> Message | None:
        """A new record for a transaction with writes, or None if the server keeps no records."""
        if not (ticket := self._current_ticket(deadline)):
            return None
        try:
            id, sequence = self._idle_ids.pop()
        except IndexError:
            id, sequence = secrets.token_bytes(16), 0
        # The key of an addition may be in another partition than its task.
        writes = [write for write in request.success if not write.request_put.ignore_value] or request.success
        keys = (write.request_put.key or write.request_delete_range.key for write in writes)
        return pb.CommitRecord(key=min(keys, key=len), id=id, sequence=sequence + 1, ticket=ticket)

    def send(self, record: Message, txn: Message, metadata: Metadata, deadline: float, epoch: int | None) -> int | None:
        """The revision of the commit, or None after a conflict. Replaces a stale ticket in `record` once."""

        def attempt() -> Message:
            request = pb.CommitRequest(record=record, txn=txn)
            return self._connection.call("Commits/Commit", request, deadline, metadata, Kind.WRITE, epoch=epoch)

        try:
            response = attempt()
            if response.status == STALE_TICKET:
                record.ticket = self._replace_ticket(deadline)
                record.sequence += 1
                response = attempt()
        except Error as error:
            if isinstance(error, Unsupported):
                self._ticket = NO_TICKET
            if error.outcome is Outcome.NOT_APPLIED:
                self._idle_ids.append((record.id, record.sequence))
            raise
        if response.status not in (EXECUTED, STALE_TICKET):
            raise Unavailable("the server has received the commit twice", Outcome.UNKNOWN)
        self._idle_ids.append((record.id, record.sequence))
        if response.status == STALE_TICKET:
            self._ticket = NO_TICKET
            raise CommitLost("the ticket of the commit has expired")
        self._keep(response.ticket)
        return int(response.header.revision) if response.txn.succeeded else None

    def settle(self, record: Message, deadline: float, epoch: int | None) -> int | None:
        """The revision of the commit. None means that it will never be applied."""
        request = pb.SettleRequest(record=record)
        response = self._connection.call("Commits/Settle", request, deadline, kind=Kind.IDEMPOTENT_WRITE, epoch=epoch)
        if response.settlement not in (COMMITTED, NOT_COMMITTED):
            raise Error("the record of the commit has expired, or was lost in a restore", Outcome.UNKNOWN)
        return int(response.revision) if response.settlement == COMMITTED else None

    def _current_ticket(self, deadline: float) -> bytes:
        ticket, until = self._ticket
        return ticket if monotonic() < until else self._request_ticket(deadline)

    def _replace_ticket(self, deadline: float) -> bytes:
        """Also reads the history ID, which may have changed while the connection stayed open."""
        ticket = self._request_ticket(deadline)
        self._connection.run(
            lambda at, sent, _: self._connection.check_history(at, sent, deadline, monotonic()), deadline
        )
        return ticket

    def _request_ticket(self, deadline: float) -> bytes:
        try:
            ticket: bytes = self._connection.call("Commits/Ticket", pb.TicketRequest(), deadline).ticket
        except (Unsupported, Denied):
            # Every user may request a ticket, but a proxy may permit only the methods of etcd.
            ticket = b""
        self._keep(ticket)
        return ticket

    def _keep(self, ticket: bytes) -> None:
        self._ticket = (ticket, monotonic() + (TICKET_SECONDS_MAX if ticket else PROBE_INTERVAL_SECONDS))

    def _after_fork(self) -> None:
        self._idle_ids = []
