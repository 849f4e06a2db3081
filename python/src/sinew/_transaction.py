"""Transactions: reads at one revision, buffered writes, and a commit that guards the reads or the written keys."""

import secrets
import threading
import time
from collections.abc import Callable, Sequence
from typing import SupportsInt, TypeVar

from ._connection import Connection, after, backoff
from ._errors import AlreadyCommitted, Closed, Compacted, Conflict, Denied, Error, LeaseLost, Outcome
from ._keys import Data, KeyValue, encode, key_value, pages, span
from ._options import Options
from ._proto import Message, pb
from ._records import ID_RETENTION_SECONDS, NOT_DONE, Records, done

T = TypeVar("T")


class Transaction:
    """One attempt of a transaction, for use by one thread. Reads see one revision, and the attempt's own writes."""

    def __init__(self, manager: "Transactions", options: Options, writer: bytes) -> None:
        self._manager, self._options = manager, options
        # No concurrent transaction has the same name. It selects the key of a counter.
        self._writer = writer
        self._revision = 0
        self._is_open, self._is_compacted = True, False
        self._reads: dict[bytes, KeyValue | None] = {}
        self._ranges: set[tuple[bytes, bytes]] = set()
        self._writes: dict[bytes, KeyValue | None] = {}

    def entry(self, key: Data) -> KeyValue | None:
        """A key with its lease and revisions. The revisions of an uncommitted write are 0."""
        key = encode(key)
        return self._writes[key] if key in self._writes else self._read(key)

    def get(self, key: Data) -> bytes | None:
        """The value of a key, or None."""
        return entry.value if (entry := self.entry(key)) else None

    def list(self, prefix: Data) -> Sequence[KeyValue]:
        """The keys with a prefix, in order. Adding one conflicts, like changing or deleting one."""
        return self.range(*span(prefix).values())

    def range(self, start: Data, end: Data) -> Sequence[KeyValue]:
        """Like `list`, from one key up to, but excluding, another. A zero byte as the end means no upper bound."""
        start, end = encode(start) or b"\0", encode(end)
        # To the server, an empty end would mean the single key.
        if not end:
            return []
        stored = {
            kv.key: key_value(kv) for page in pages(self._range, {"key": start, "range_end": end}) for kv in page.kvs
        }
        self._reads.update(stored)
        self._ranges.add((start, end))
        own = {key: entry for key, entry in self._writes.items() if start <= key and (key < end or end == b"\0")}
        return sorted(entry for entry in (stored | own).values() if entry)

    def put(self, key: Data, value: Data, *, lease: SupportsInt = 0) -> None:
        """Writes a key at the commit. To keep its lease, pass the one from `entry`."""
        self._write(encode(key), KeyValue(encode(key), encode(value), lease=int(lease)))

    def delete(self, key: Data, *, prefix: bool = False) -> None:
        """Deletes a key at the commit, or all keys with this prefix."""
        for each in [entry.key for entry in self.list(key)] if prefix else [encode(key)]:
            self._write(each, None)

    def set_id(self, id: Data) -> None:
        """Names the transaction. Raises `AlreadyCommitted` if the ID was committed in the last ten minutes."""
        key = self._options.records + encode(id)
        if record := self.entry(key):
            if not record.create_revision:
                return
            if record.value == NOT_DONE:
                raise Error(f"the outcome of {id!r} was reported as not committed: use a new ID")
            error = AlreadyCommitted(f"{id!r} was committed at revision {record.create_revision}", Outcome.APPLIED)
            error.revision = record.create_revision
            raise error
        self.put(key, done(), lease=self._manager.records.lease(ID_RETENTION_SECONDS, after(self._options.timeout)))

    def __getitem__(self, key: Data) -> bytes:
        if (value := self.get(key)) is None:
            raise KeyError(key)
        return value

    def __setitem__(self, key: Data, value: Data) -> None:
        self.put(key, value)

    def __delitem__(self, key: Data) -> None:
        self.delete(key)

    def __contains__(self, key: Data) -> bool:
        return self.entry(key) is not None

    def _read(self, key: bytes) -> KeyValue | None:
        if key not in self._reads:
            self._reads[key] = next(map(key_value, self._range(pb.RangeRequest(key=key)).kvs), None)
        return self._reads[key]

    def _write(self, key: bytes, entry: KeyValue | None) -> None:
        if not self._is_open:
            raise Closed("the transaction has ended: write only inside its function")
        self._writes[key] = entry

    def _range(self, request: Message) -> Message:
        """Reads the snapshot, without a guard."""
        request.revision = self._revision
        try:
            response = self._manager.connection.call("KV/Range", request, after(self._options.timeout))
        except Compacted:
            self._is_compacted = True
            raise
        self._revision = self._revision or response.header.revision
        return response

    def _finish(self) -> Message:
        """Returns the request that commits the transaction."""
        if self._options.isolation == "snapshot":
            self._reads, self._ranges = {key: self._read(key) for key in self._writes}, set()
        self._is_open = False
        if self._is_compacted:
            raise Compacted("the snapshot of the transaction was compacted")
        request = pb.TxnRequest()
        # The guard of a range does not detect deletes, so each key has its own.
        for key, entry in self._reads.items():
            request.compare.add(key=key, target="MOD", result="EQUAL", mod_revision=entry.mod_revision if entry else 0)
        for key, end in self._ranges:
            request.compare.add(key=key, range_end=end, target="MOD", result="LESS", mod_revision=self._revision + 1)
        for key, entry in self._writes.items():
            if entry:
                request.success.add(request_put={"key": key, "value": entry.value, "lease": entry.lease})
            else:
                request.success.add(request_delete_range={"key": key})
        return request


class Transactions:
    """Runs the transactions of one connection."""

    def __init__(self, connection: Connection) -> None:
        self.connection, self.records = connection, Records(connection)
        self._lock = threading.Lock()
        self._idle_writers: list[bytes] = []

    def begin(self, options: Options) -> Transaction:
        # The name is taken before the snapshot, which therefore includes the last commit under that name.
        with self._lock:
            writer = self._idle_writers.pop() if self._idle_writers else secrets.token_hex(8).encode()
        return Transaction(self, options, writer)

    def end(self, tx: Transaction) -> None:
        with self._lock:
            self._idle_writers.append(tx._writer)

    def run(self, function: Callable[[Transaction], T], options: Options) -> T:
        deadline, attempts, has_new_leases = after(options.timeout), 0, False
        while True:
            tx = self.begin(options)
            try:
                result = function(tx)
                request = tx._finish()
                if not request.success or self.records.commit(request, options):
                    return result
            except Compacted:
                if not tx._is_compacted:
                    raise
            except (LeaseLost, Denied) as error:
                if tx._is_open:
                    raise
                if has_new_leases:
                    if isinstance(error, Denied) and options.settle:
                        error.message += (
                            "; a transaction needs permission for its own keys, and to read and write its record "
                            f"under {options.records!r}; the option records sets another prefix"
                        )
                    raise
                # The lease of a record may be revoked, or have a key that this user may no longer write.
                self.records.forget_leases()
                has_new_leases = True
                continue
            finally:
                self.end(tx)
            attempts += 1
            if time.monotonic() >= deadline:
                raise Conflict(f"the transaction did not commit in {attempts} attempts within {options.timeout} s")
            time.sleep(backoff(attempts))
