"""The reads of a transaction: its snapshot, with its own writes on top.

Invariant: a read is recorded with the stored keys and ranges that it covered, and no others.
"""

import builtins
from collections.abc import Iterable, Sequence

from ._keys import Data, KeyValue, between, check_limit, encode, span
from ._snapshot import Reads, Snapshot
from ._spans import Span
from ._writes import Writes


class Reader:
    """The reads that a `Transaction` and its attribute `snapshot` both have."""

    def __init__(self, stored: Snapshot, writes: Writes, guarded: Reads | None) -> None:
        self._stored = stored
        self._writes = writes
        self._read_sets = [stored.observed, guarded] if guarded else [stored.observed]

    def entry(self, key: Data) -> KeyValue | None:
        """A key with its lease and revisions. The revisions of an uncommitted write are 0."""
        return self._entries([encode(key)])[0]

    def get(self, key: Data) -> bytes | None:
        """The value of a key, or None."""
        return entry.value if (entry := self.entry(key)) else None

    def get_many(self, keys: Iterable[Data]) -> builtins.list[bytes | None]:
        """The value of each key, or None, in the same order. One request reads up to 1,000 keys."""
        if isinstance(keys, str | bytes):
            raise TypeError("get_many takes a list of keys: use get for a single one")
        return [entry.value if entry else None for entry in self._entries([encode(key) for key in keys])]

    def list(self, prefix: Data, *, limit: int | None = None, reverse: bool = False) -> Sequence[KeyValue]:
        """The keys with a prefix, in order. If `limit` is reached, the keys beyond the last one count as not read."""
        return self.range(*span(prefix).values(), limit=limit, reverse=reverse)

    def range(self, start: Data, end: Data, *, limit: int | None = None, reverse: bool = False) -> Sequence[KeyValue]:
        """Like `list`, from one key up to, but excluding, another. A zero byte as the end means no upper bound."""
        check_limit(limit)
        if limit == 0:
            return []
        covered = between(start, end)
        own = {key: entry for key, entry in self._writes.keys.items() if covered.has(key)}
        # Each delete of this transaction may hide a stored key.
        stored_limit = limit and limit + sum(entry is None for entry in own.values())
        stored = self._stored.run(lambda: self._scan(covered, stored_limit, reverse))
        entries = sorted((entry for entry in (stored | own).values() if entry), reverse=reverse)[:limit]
        if len(entries) == limit:
            last = entries[-1].key
            # In ascending order, the last key needs only its own guard.
            covered = Span(last, covered.end) if reverse else covered.before(last)
            stored = {key: entry for key, entry in stored.items() if key == last or covered.has(key)}
        self._record(dict(stored), self._writes.cleared.gaps(covered))
        return entries

    def __getitem__(self, key: Data) -> bytes:
        if (value := self.get(key)) is None:
            raise KeyError(key)
        return value

    def __contains__(self, key: Data) -> bool:
        return self.entry(key) is not None

    def _entries(self, keys: Sequence[bytes]) -> Sequence[KeyValue | None]:
        known = self._stored.observed.keys
        unwritten = [key for key in keys if not self._writes.has(key)]
        known.update(self._stored.run(lambda: self._stored.fetch([key for key in unwritten if key not in known])))
        stored = {key: known[key] for key in unwritten}
        self._record(stored, [])
        return [stored[key] if key in stored else self._writes.keys.get(key) for key in keys]

    def _scan(self, keys: Span, limit: int | None, reverse: bool) -> dict[bytes, KeyValue]:
        """Skips the ranges that this transaction has deleted, which may be of any size."""
        stored: dict[bytes, KeyValue] = {}
        for gap in sorted(self._writes.cleared.gaps(keys), reverse=reverse):
            stored |= self._stored.scan(gap, limit=limit and limit - len(stored), reverse=reverse)
        return stored

    def _record(self, keys: dict[bytes, KeyValue | None], spans: Sequence[Span]) -> None:
        for reads in self._read_sets:
            reads.add(keys, spans)
