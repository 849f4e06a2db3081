"""Watches that resume at any member. Invariant: every event up to `_revision` has been received exactly once."""

from abc import abstractmethod
from collections import deque
from time import monotonic
from typing import NamedTuple, Self

from ._connection import Connection
from ._endpoint import CONSISTENCY, Endpoint, Metadata
from ._errors import Closed, Compacted, from_cancelled_watch
from ._proto import Message, pb
from ._stream import HEARTBEAT_INTERVAL_SECONDS, Stream

BUFFERED_EVENTS_MAX = 256


class Event(NamedTuple):
    """A change of a key. The value of a deleted key is None."""

    key: bytes
    value: bytes | None
    revision: int


class Follower(Stream):
    """Receives the events after a revision. Progress requests keep an idle watch ahead of compaction."""

    def __init__(self, connection: Connection, keys: dict[str, bytes], revision: int) -> None:
        super().__init__(connection, "Watch/Watch", pb.WatchRequest(progress_request={}))
        self._span, self._revision = keys, revision
        self._confirmed_at = monotonic()
        self._trusts_progress = False

    @abstractmethod
    def _apply(self, events: list[Event]) -> None: ...

    def _attempt(self, endpoint: Endpoint, metadata: Metadata, timeout: float | None) -> None:
        # Some releases of etcd report progress ahead of events that they have not sent yet.
        self._trusts_progress = endpoint.supports(CONSISTENCY, metadata, timeout)
        super()._attempt(endpoint, metadata, timeout)

    def _opening(self) -> list[Message]:
        return [pb.WatchRequest(create_request={**self._span, "start_revision": self._revision + 1})]

    def _receive(self, response: Message) -> None:
        if response.compact_revision:
            raise Compacted(
                f"the watch needs revision {self._revision + 1}, but history starts at {response.compact_revision}"
            )
        if response.canceled:
            raise from_cancelled_watch(response.cancel_reason)
        if response.events:
            events = [
                Event(event.kv.key, None if event.type == event.DELETE else event.kv.value, event.kv.mod_revision)
                for event in response.events
            ]
            self._connection.observe(events[-1].revision)
            self._apply(events)
            self._revision = events[-1].revision
        elif not response.created:
            self._confirmed_at = monotonic()
            if self._trusts_progress:
                self._revision = max(self._revision, response.header.revision)


class Watch(Follower):
    """An iterator of events in revision order, which ends when the watch or its client is closed."""

    def __init__(self, connection: Connection, keys: dict[str, bytes], revision: int) -> None:
        super().__init__(connection, keys, revision)
        self._events: deque[Event] = deque()
        self._start()

    def poll(self, timeout: float | None) -> Event | None:
        """The next event, or None if there is none within `timeout` seconds."""
        with self._changed:
            self._changed.wait_for(lambda: self._events or self._error, timeout)
            if self._events:
                self._changed.notify_all()
                return self._events.popleft()
            if self._error:
                raise self._error
            return None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        try:
            event = self.poll(None)
        except Closed:
            raise StopIteration from None
        assert event, "a wait without a timeout has timed out"
        return event

    def _apply(self, events: list[Event]) -> None:
        self._events.extend(events)
        self._changed.notify_all()
        # The server keeps further events for a slow reader.
        while len(self._events) > BUFFERED_EVENTS_MAX and not (self._error or self._connection.closed.is_set()):
            self._changed.wait(HEARTBEAT_INTERVAL_SECONDS)
