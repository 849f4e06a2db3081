"""The stored state that a transaction reads.

Invariant: everything in `observed` is true at `revision`. After a compaction, the snapshot moves only to a revision at
which that still holds, so the transaction cannot notice the move.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

from ._connection import REQUIRE_LEADER, Connection, after
from ._endpoint import Metadata
from ._errors import Compacted, Denied, TooLarge
from ._keys import PAGE_KEYS_MAX, KeyValue, key_value, pages
from ._proto import Message, pb
from ._spans import Span, Spans

T = TypeVar("T")


class Reads:
    """Keys with their stored entries, and ranges in which no other key was added or changed."""

    def __init__(self) -> None:
        self.keys: dict[bytes, KeyValue | None] = {}
        self.spans = Spans()

    def add(self, keys: dict[bytes, KeyValue | None], spans: Iterable[Span]) -> None:
        self.keys.update(keys)
        for span in spans:
            self.spans.add(span)

    def guards(self, revision: int) -> Iterator[Message]:
        """The conditions that nothing of this has changed since the revision."""
        # The guard of a range does not detect deletes, so each key has its own.
        for key, entry in self.keys.items():
            yield pb.Compare(key=key, target="MOD", result="EQUAL", mod_revision=entry.mod_revision if entry else 0)
        for span in self.spans:
            yield pb.Compare(**span.fields(), target="MOD", result="LESS", mod_revision=revision + 1)


class Snapshot:
    def __init__(self, connection: Connection, timeout: float, epoch: int) -> None:
        self._connection = connection
        self._timeout = timeout
        # In another history, equal revisions would not prove that a key is unchanged.
        self.epoch = epoch
        # It is 0 before the first read.
        self.revision = 0
        # What the application has read, with or without a guard.
        self.observed = Reads()
        # Once it is set, the transaction must start again.
        self.loss: Compacted | None = None

    def run(self, reads: Callable[[], T]) -> T:
        """Runs calls of the methods below at one revision, and repeats them if the snapshot has to move."""
        if self.loss:
            raise self.loss
        try:
            try:
                return reads()
            except Compacted as error:
                if not self._advance():
                    error.message += "; what the transaction had read before has changed since"
                    raise
            return reads()
        except Compacted as error:
            self.loss = error
            raise

    def range(self, request: Message) -> Message:
        request.revision = self.revision
        return self._call("KV/Range", request)

    def scan(
        self, span: Span, *, limit: int | None = None, reverse: bool = False, keys_only: bool = False
    ) -> dict[bytes, KeyValue]:
        """The stored keys of a span."""
        responses = pages(self.range, span.fields(), limit=limit, reverse=reverse, keys_only=keys_only)
        return {kv.key: key_value(kv) for page in responses for kv in page.kvs}

    def fetch(self, keys: Sequence[bytes], *, keys_only: bool = False) -> dict[bytes, KeyValue | None]:
        """The stored entry of each key, in as few requests as the server allows."""
        found: dict[bytes, KeyValue | None] = dict.fromkeys(keys)
        rest = list(found)
        batch_keys = PAGE_KEYS_MAX
        while batch := rest[:batch_keys]:
            reads = [pb.RangeRequest(key=key, revision=self.revision, keys_only=keys_only) for key in batch]
            try:
                found.update((kv.key, key_value(kv)) for response in self._read_all(reads) for kv in response.kvs)
                del rest[:batch_keys]
            except TooLarge:
                if len(batch) == 1:
                    raise
                batch_keys = len(batch) // 2
        return found

    def may_delete(self, span: Span) -> bool:
        """Deletes nothing: the server also checks the permissions of a branch that cannot run."""
        request = pb.TxnRequest(failure=[{"request_delete_range": span.fields()}])
        try:
            self._connection.call("KV/Txn", request, after(self._timeout), epoch=self.epoch)
        except Denied:
            return False
        return True

    def _read_all(self, reads: Sequence[Message]) -> list[Message]:
        if len(reads) == 1:
            return [self.range(reads[0])]
        request = pb.TxnRequest(success=[{"request_range": read} for read in reads])
        response = self._call("KV/Txn", request, [*REQUIRE_LEADER, ("sinew-large-txn", "true")])
        return [each.response_range for each in response.responses]

    def _advance(self) -> bool:
        """Moves to the current revision, if the earlier reads have the same results there."""
        current = Snapshot(self._connection, self._timeout, self.epoch)
        found = current.fetch([key for key in self.observed.keys if not self.observed.spans.has(key)], keys_only=True)
        for span in self.observed.spans:
            found.update(current.scan(span, limit=len(self.observed.keys) + 1, keys_only=True))
        if _revisions(found) != _revisions(self.observed.keys):
            return False
        self.revision = current.revision
        return True

    def _call(self, method: str, request: Message, metadata: Metadata = REQUIRE_LEADER) -> Message:
        response = self._connection.call(method, request, after(self._timeout), metadata, epoch=self.epoch)
        self.revision = self.revision or response.header.revision
        return response


def _revisions(entries: dict[bytes, KeyValue | None]) -> dict[bytes, int]:
    return {key: entry.mod_revision for key, entry in entries.items() if entry}
