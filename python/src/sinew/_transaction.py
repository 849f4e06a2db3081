"""Transactions: reads at one revision, buffered writes, and a commit that guards the reads or the written keys."""

import inspect
import secrets
import threading
import time
import warnings
from collections.abc import Callable, Generator
from contextlib import closing
from contextvars import ContextVar
from typing import Concatenate, ParamSpec, SupportsInt, TypeVar

from ._connection import Connection, after, backoff
from ._errors import (
    AlreadyCommitted,
    Closed,
    CommitLost,
    Compacted,
    Conflict,
    Denied,
    Error,
    LeaseLost,
    Outcome,
    TooManyOperations,
)
from ._fork import reset_in_child
from ._keys import Data, KeyValue, encode, span
from ._options import Options
from ._proto import Message, pb
from ._reader import Reader
from ._records import ID_RETENTION_SECONDS, NOT_DONE, Records, done
from ._snapshot import Reads, Snapshot
from ._spans import Span, Spans
from ._writes import Writes, deleted_span

P = ParamSpec("P")
T = TypeVar("T")

# Every server accepts this many writes, also with the result of a task.
WRITES_ALWAYS_ACCEPTED = 60

# The transaction whose function is being called.
running: ContextVar["Transaction | None"] = ContextVar("running", default=None)


class Transaction(Reader):
    """One attempt of a transaction, for use by one thread. Reads see one revision, and the attempt's own writes."""

    def __init__(self, manager: "Transactions", options: Options, writer: bytes) -> None:
        self._manager, self._options = manager, options
        # No concurrent transaction has the same name. It selects the key of a counter.
        self._writer = writer
        self._is_open = True
        self._committed_revision: int | None = None
        self._guarded = Reads()
        # The records of its IDs, which the deletion of a prefix must not undo.
        self._id_records: dict[bytes, KeyValue | None] = {}
        stored = Snapshot(manager.connection, options.timeout, manager.connection.epoch)
        super().__init__(stored, Writes(), self._guarded)

    @property
    def snapshot(self) -> Reader:
        """Reads the same state, but a concurrent change of what it returns is not a conflict."""
        return Reader(self._stored, self._writes, None)

    @property
    def committed_revision(self) -> int:
        """The revision of the commit. Without writes, it is the one that was read, or 0 if nothing was."""
        if self._committed_revision is None:
            raise RuntimeError("this transaction is not committed: return tx from its function, and then read this")
        return self._committed_revision

    def transact(self, function: Callable[Concatenate["Transaction", P], T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Calls `function(tx, ...)` as part of this transaction. An exception does not undo its writes."""
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise TypeError("a transaction cannot be a coroutine or a generator, which would run after the commit")
        return function(self, *args, **kwargs)

    def put(self, key: Data, value: Data, *, lease: SupportsInt = 0) -> None:
        """Writes a key at the commit. To keep its lease, pass the one from `entry`."""
        self._check_open()
        self._writes.keys[encode(key)] = KeyValue(encode(key), encode(value), lease=int(lease))

    def delete(self, key: Data, *, prefix: bool = False) -> None:
        """Deletes a key at the commit, or all keys that then have this prefix."""
        self._check_open()
        if prefix:
            self._writes.clear(Span(*span(key).values()))
            self._writes.keys |= self._id_records
        else:
            self._writes.delete(encode(key))

    def set_id(self, id: Data) -> None:
        """Names the transaction. Raises `AlreadyCommitted` if the ID was committed in the last ten minutes."""
        key = self._options.records + encode(id)
        if key in self._id_records:
            return
        if record := Reader(self._stored, Writes(), self._guarded).entry(key):
            if record.value == NOT_DONE:
                raise Error(f"the outcome of {id!r} was reported as not committed: use a new ID")
            error = AlreadyCommitted(f"{id!r} was committed at revision {record.create_revision}", Outcome.APPLIED)
            error.revision = record.create_revision
            raise error
        self.put(key, done(), lease=self._manager.records.lease(ID_RETENTION_SECONDS, after(self._options.timeout)))
        self._id_records[key] = self._writes.keys[key]

    def __setitem__(self, key: Data, value: Data) -> None:
        self.put(key, value)

    def __delitem__(self, key: Data) -> None:
        self.delete(key)

    def _add_task(self, addition: Message) -> None:
        self._check_open()
        self._writes.additions.setdefault((addition.queue, addition.id), addition)

    def _check_open(self) -> None:
        if not self._is_open:
            raise Closed("the transaction has ended: write only inside its function")

    def _narrow_denied_deletes(self) -> bool:
        """Deletes key by key in the ranges that the user may write only in part. Returns whether there are any."""
        permitted = Spans()
        denied = []
        for cleared in self._writes.cleared:
            if self._stored.may_delete(cleared):
                permitted.add(cleared)
            else:
                denied.append(cleared)
        self._writes.cleared = permitted
        for cleared in denied:
            for entry in self.range(cleared.start, cleared.end):
                self._writes.keys.setdefault(entry.key, None)
        return bool(denied)

    def _finish(self) -> Message:
        """Returns the request that commits the transaction."""
        request = self._stored.run(self._request)
        self._is_open = False
        return request

    def _request(self) -> Message:
        guarded = self._written_state() if self._options.isolation == "snapshot" else self._guarded
        request = self._writes.request()
        if len(request.success) > WRITES_ALWAYS_ACCEPTED:
            request = self._without_empty_deletes(request, guarded)
        request.compare.extend(guarded.guards(self._stored.revision))
        return request

    def _written_state(self) -> Reads:
        """What the snapshot has for the written keys. Of a deleted range, it has only the keys that were read."""
        known = self._stored.observed.keys
        keys = self._stored.fetch([key for key in self._writes.keys if key not in known], keys_only=True)
        keys |= {key: entry for key, entry in known.items() if self._writes.has(key)}
        state = Reads()
        state.add(keys, self._writes.cleared if self._stored.revision else [])
        return state

    def _without_empty_deletes(self, request: Message, guarded: Reads) -> Message:
        """Refilling a deleted range needs a delete after each put. One guard replaces those that would find no key."""
        written = sorted(self._writes.keys)
        stored: list[bytes] = []
        refilled = Spans()
        for cleared in self._writes.cleared:
            if cleared.has_any(written):
                stored += self._stored.scan(cleared, keys_only=True)
                refilled.add(cleared)
        guarded.add({}, refilled)
        shorter = pb.TxnRequest()
        for operation in request.success:
            gap = deleted_span(operation)
            if not gap or not refilled.has(gap.start) or gap.has_any(stored):
                shorter.success.append(operation)
        return shorter


def is_nested() -> bool:
    """Whether the caller is inside the function of a transaction. A copy of its context may outlive that."""
    tx = running.get()
    return tx is not None and tx._is_open


def warn_if_nested(stacklevel: int = 3) -> None:
    if is_nested():
        message = "a nested transaction commits alone, even if the outer one aborts or runs again: pass tx instead"
        warnings.warn(message, RuntimeWarning, stacklevel=stacklevel)


class Transactions:
    """Runs the transactions of one connection."""

    def __init__(self, connection: Connection) -> None:
        self.connection, self.records = connection, Records(connection)
        self._lock = threading.Lock()
        self._idle_writers: list[bytes] = []
        reset_in_child(self)

    def begin(self, options: Options) -> Transaction:
        # The name is taken before the snapshot, which therefore includes the last commit under that name.
        with self._lock:
            writer = self._idle_writers.pop() if self._idle_writers else secrets.token_hex(8).encode()
        return Transaction(self, options, writer)

    def end(self, tx: Transaction) -> None:
        with self._lock:
            self._idle_writers.append(tx._writer)

    def run(self, function: Callable[[Transaction], T], options: Options) -> T:
        """Performs the steps of `attempts` in this thread."""
        with closing(self.attempts(options)) as steps:
            step = next(steps, None)
            while step is not None:
                if isinstance(step, Transaction):
                    outer = running.set(step)
                    try:
                        result = function(step)
                    except Error as error:
                        step = steps.throw(error)
                        continue
                    finally:
                        running.reset(outer)
                else:
                    time.sleep(step)
                step = next(steps, None)
        return result

    def attempts(self, options: Options) -> Generator[Transaction | float, None, None]:
        """The rules for retries. Yields a transaction to call the function with, or seconds to wait, until a commit.

        The caller throws an `Error` of the function into the generator, and closes it after any other exception. Only
        the step after a function has returned may block, because an event loop performs the others.
        """
        deadline, attempts, has_new_leases = after(options.timeout), 0, False
        while True:
            tx = self.begin(options)
            failure: Conflict = Conflict("it conflicts with other writes")
            try:
                yield tx
                tx._committed_revision = self._commit(tx, options)
                if tx._committed_revision is not None:
                    return
            except Compacted as error:
                if error.outcome is not Outcome.NOT_APPLIED or (tx._is_open and not tx._stored.loss):
                    raise
                failure = Conflict(error.message)
            except CommitLost as error:
                if tx._is_open:
                    raise
                failure = error
            except (LeaseLost, Denied):
                if tx._is_open or has_new_leases:
                    raise
                # The lease of a record may be revoked, or have a key that this user may no longer write.
                self.records.forget_leases()
                has_new_leases = True
                continue
            finally:
                tx._is_open = False
                self.end(tx)
            attempts += 1
            if time.monotonic() >= deadline:
                summary = f"the transaction did not commit in {attempts} attempts within {options.timeout} s"
                raise type(failure)(f"{summary}: {failure.message}") from failure
            yield backoff(attempts)

    def _commit(self, tx: Transaction, options: Options) -> int | None:
        """The revision, or None after a conflict."""
        request = tx._finish()
        if not request.success:
            return tx._stored.revision
        try:
            return self.records.commit(request, options, tx._stored.epoch)
        except Denied as error:
            if error.outcome is Outcome.NOT_APPLIED and tx._narrow_denied_deletes():
                return self._commit(tx, options)
            raise
        except TooManyOperations as error:
            error.message += (
                f"; the transaction needs {len(request.compare)} guards and {len(request.success)} writes, but a "
                "request may have 16,384 in total, or --max-txn-ops of each (128 by default before Sinew 0.5 and in "
                "etcd). Each key that was read needs a guard, also inside a range: pass a limit, read through "
                "tx.snapshot, or write less"
            )
            if tx._writes.additions:
                error.message += ". Each new task takes several operations: add at most 1,800 tasks in one transaction"
            raise

    def _after_fork(self) -> None:
        self._lock = threading.Lock()
        self._idle_writers = []
