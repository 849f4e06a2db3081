"""A local copy of a prefix.

Invariants: it is the state at one revision, which decreases only with a new history. Its age is reset only when it has
reached the revision of a linearizable read, so a silent or lagging member cannot make it look fresh.
"""

from collections import deque
from collections.abc import ItemsView, Iterator, Mapping, Sequence, ValuesView
from time import monotonic
from typing import Self

from ._changes import Changes
from ._connection import Connection, after, log
from ._ended import Ended
from ._endpoint import Endpoint, Metadata
from ._errors import Closed, Compacted, Error, HistoryChanged, Timeout
from ._keys import Data, KeyValue, encode, key_value, pages, span
from ._proto import Message
from ._watch import Follower

# The delays before the copy is loaded again: after a compaction or a new history, and after any other error.
RELOAD_DELAY_SECONDS = 0.1
RETRY_INTERVAL_SECONDS = 1
PENDING_CONFIRMATIONS_MAX = 64


class Cache(Mapping[Data, bytes]):
    """A read-only mapping that a watch keeps current. While the cluster refuses that, reads raise its error."""

    def __init__(self, connection: Connection, prefix: Data, timeout: float) -> None:
        self._follower = Copy(connection, prefix, timeout, self)
        try:
            self._follower.load()
        except HistoryChanged:
            self._follower.load()
        self._follower.resume()

    @property
    def revision(self) -> int:
        """The revision of the copy."""
        return self._copy().revision

    @property
    def age(self) -> float:
        """The copy has every write that was acknowledged more than this many seconds ago: about 1 while connected."""
        return self._copy().age()

    def wait_for(self, revision: int, timeout: float | None = None) -> None:
        """Waits until the copy includes a revision. The default timeout is the client's."""
        self._follower.wait_for(revision, timeout)

    async def reached(self, revision: int, timeout: float | None = None) -> None:
        """Like `wait_for`, for asyncio."""
        copy = self._follower
        copy.resume()
        timeout = copy._timeout if timeout is None else timeout
        await copy._changed.until(lambda: copy.includes(revision) or copy._error, timeout)
        copy.wait_for(revision, 0)

    def changes(self) -> Changes[dict[bytes, bytes]]:
        """Yields a `snapshot` now and after each change, to `for` or `async for`. A slow reader skips to the latest."""
        return Changes(self._follower, lambda: self._follower.version, self._values)

    def snapshot(self) -> dict[bytes, bytes]:
        """All keys and values, at one revision."""
        with self._copy()._changed:
            return self._values()

    def items(self) -> ItemsView[bytes, bytes]:
        return self.snapshot().items()

    def values(self) -> ValuesView[bytes]:
        return self.snapshot().values()

    def close(self) -> None:
        """Stops updating the copy, and wakes the threads that wait for it."""
        self._follower.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __getitem__(self, key: Data) -> bytes:
        with self._copy()._changed:
            return self._follower.current()[encode(key)].value

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        with self._copy()._changed:
            return len(self._follower.current())

    def _values(self) -> dict[bytes, bytes]:
        return {key: entry.value for key, entry in self._follower.current().items()}

    def _copy(self) -> "Copy":
        self._follower.catch_up_after_fork()
        return self._follower


class Copy(Follower):
    """The state of a cache, which its threads share."""

    def __init__(self, connection: Connection, prefix: Data, timeout: float, owner: Cache) -> None:
        # Rises whenever the result of `current` may have changed.
        self.version = 0
        self._timeout = timeout
        self._entries: dict[bytes, KeyValue] = {}
        self._applying: Sequence[Message] = ()
        self._confirmed_at = monotonic()
        # The revisions of linearizable reads that the copy has not reached yet, and when those were sent.
        self._pending: deque[tuple[int, float]] = deque()
        # Why the copy cannot be loaded, until that has succeeded.
        self._refusal: Error | None = None
        self._is_inherited = False
        super().__init__(connection, span(prefix), 0, owner)

    def age(self) -> float:
        return monotonic() - self._confirmed_at

    def current(self) -> dict[bytes, KeyValue]:
        """The caller holds `_changed`."""
        if error := self._error or self._refusal:
            raise error.with_traceback(None)
        return self._entries

    def wait_for(self, revision: int, timeout: float | None) -> None:
        self.resume()
        timeout = self._timeout if timeout is None else timeout
        with self._changed:
            self._changed.wait_for(lambda: self.includes(revision) or self._error, timeout)
            if not self.includes(revision):
                self.current()
                raise Timeout(f"the cache lacks revision {revision}, and is {self.age():.1f} s old")

    def includes(self, revision: int) -> bool:
        return self.revision >= revision and self._epoch == self._connection.epoch

    def catch_up_after_fork(self) -> None:
        """The first read in a child may come long after the fork. In an outage, it gets the inherited copy."""
        if not self._is_inherited:
            return
        self.resume()
        timeout = min(self._timeout, self._connection.failover_seconds)
        with self._changed:
            self._changed.wait_for(lambda: not self._is_inherited or self._error or self._refusal, timeout)
            self._is_inherited = False

    def load(self, closed: Ended | None = None) -> None:
        def read(request: Message) -> Message:
            return self._connection.call("KV/Range", request, after(self._timeout), stop=closed, epoch=epoch)

        epoch = self._connection.epoch
        started, revision, entries = monotonic(), 0, dict[bytes, KeyValue]()
        for page in pages(read, self._span):
            revision = revision or page.header.revision
            entries.update((kv.key, key_value(kv)) for kv in page.kvs)
        self._connection.require_epoch(epoch)
        with self._changed:
            self._entries = entries
            self.revision = revision
            self.version += 1
            self._epoch = epoch
            self._confirmed_at = started
            self._pending = deque()
            self._refusal = None
            self._is_inherited = False
            self._changed.notify_all()

    def _follow(self, closed: Ended) -> None:
        while True:
            try:
                return super()._follow(closed)
            except Closed:
                raise
            except Compacted as error:
                log.info("reloading a cache after %s", error)
                closed.wait(RELOAD_DELAY_SECONDS)
            except Error as error:
                self._on_refusal(error)
                closed.wait(RETRY_INTERVAL_SECONDS)

    def _on_refusal(self, error: Error) -> None:
        if not self._refusal:
            log.warning("the cache of %r cannot be updated, and keeps retrying: %s", self._span["key"], error.message)
        with self._changed:
            self._refusal = error
            self._is_first_attempt = False
            self.version += 1
            self._changed.notify_all()

    def _on_reconnect(self, endpoint: Endpoint, metadata: Metadata, closed: Ended) -> None:
        self.load(closed)

    def _heartbeat(self, endpoint: Endpoint, metadata: Metadata) -> list[Message]:
        # A load replaces the queue, so a late response cannot confirm the copy of another history.
        pending = self._pending
        requests = super()._heartbeat(endpoint, metadata)
        sent_at = monotonic()
        revision = self._connection.latest_revision(self._span["key"], endpoint, metadata)
        with self._changed:
            self._connection.require_epoch(self._epoch)
            if len(pending) < PENDING_CONFIRMATIONS_MAX:
                pending.append((revision, sent_at))
            self._confirm(self.revision)
        return requests

    def _receive(self, response: Message) -> None:
        super()._receive(response)
        # With etcd, progress does not advance the revision, but is the only sign that an idle copy is current.
        is_progress = not (response.events or response.created)
        self._confirm(response.header.revision if is_progress else self.revision)

    def _confirm(self, revision: int) -> None:
        while self._pending and self._pending[0][0] <= revision:
            _, sent_at = self._pending.popleft()
            self._confirmed_at = max(self._confirmed_at, sent_at)

    def _apply(self, events: Sequence[Message]) -> None:
        self._applying = events
        for event in events:
            if event.type == event.DELETE:
                self._entries.pop(event.kv.key, None)
            else:
                self._entries[event.kv.key] = key_value(event.kv)
        self.version += 1
        self._applying = ()

    def _after_fork(self) -> None:
        super()._after_fork()
        self._is_inherited = True
        # The fork may have interrupted this.
        self._apply(self._applying)
