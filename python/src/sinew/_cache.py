"""A local copy of a prefix. Invariant: it is the state at one revision, which never decreases."""

from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from time import monotonic

from ._connection import Connection, after
from ._endpoint import Endpoint, Metadata
from ._errors import Compacted, Timeout, Unavailable
from ._keys import Data, encode, pages, span
from ._proto import Message
from ._watch import Event, Follower


class Cache(Follower, Mapping[Data, bytes]):
    """A read-only mapping that a watch keeps current. If the watch fails permanently, reads raise its error."""

    def __init__(self, connection: Connection, prefix: Data, timeout: float) -> None:
        super().__init__(connection, span(prefix), 0)
        self._prefix, self._timeout = prefix, timeout
        self._values: dict[bytes, bytes] = {}
        self._load()
        self._start()

    @property
    def revision(self) -> int:
        """The revision of the copy."""
        return self._revision

    @property
    def age(self) -> float:
        """The seconds since a member last confirmed that the copy is current: about 1 at most while connected."""
        return monotonic() - self._confirmed_at

    def wait_for(self, revision: int, timeout: float | None = None) -> None:
        """Waits until the copy includes a revision. The default timeout is the client's."""
        timeout = self._timeout if timeout is None else timeout
        with self._changed:
            self._changed.wait_for(lambda: self._revision >= revision or self._error, timeout)
            if self._revision < revision:
                raise self._error or Timeout(f"the cache lacks revision {revision}, and is {self.age:.1f} s old")

    def snapshot(self) -> dict[bytes, bytes]:
        """All keys and values, at one revision."""
        with self._changed:
            return dict(self._current())

    def items(self) -> ItemsView[bytes, bytes]:
        return self.snapshot().items()

    def values(self) -> ValuesView[bytes]:
        return self.snapshot().values()

    def __getitem__(self, key: Data) -> bytes:
        with self._changed:
            return self._current()[encode(key)]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        with self._changed:
            return len(self._current())

    def _current(self) -> dict[bytes, bytes]:
        if self._error:
            raise self._error.with_traceback(None)
        return self._values

    def _load(self) -> None:
        def read(request: Message) -> Message:
            return self._connection.call("KV/Range", request, after(self._timeout))

        started, revision, values = monotonic(), 0, dict[bytes, bytes]()
        for page in pages(read, span(self._prefix)):
            revision = revision or page.header.revision
            values.update((kv.key, kv.value) for kv in page.kvs)
        with self._changed:
            self._values, self._revision, self._confirmed_at = values, revision, started
            self._changed.notify_all()

    def _attempt(self, endpoint: Endpoint, metadata: Metadata, timeout: float | None) -> None:
        while True:
            try:
                return super()._attempt(endpoint, metadata, timeout)
            except Compacted:
                try:
                    self._load()
                except Compacted as error:
                    raise Unavailable("history was compacted while the cache was reloaded") from error

    def _apply(self, events: list[Event]) -> None:
        for key, value, _ in events:
            if value is None:
                del self._values[key]
            else:
                self._values[key] = value
