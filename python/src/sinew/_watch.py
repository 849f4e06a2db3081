"""Watches that resume at any member. Invariant: every event up to `revision` has been received exactly once."""

import math
from abc import abstractmethod
from collections import deque
from collections.abc import Sequence
from time import monotonic
from typing import NamedTuple, Self

import grpc

from . import _fork
from ._connection import Connection
from ._ended import Ended
from ._endpoint import CONSISTENCY, Endpoint, Metadata
from ._errors import Closed, Compacted, FutureRevision, HistoryChanged, from_call, from_cancelled_watch
from ._proto import Message, pb
from ._stream import HEARTBEAT_INTERVAL_SECONDS, Stream

BUFFERED_EVENTS_MAX = 256


class Event(NamedTuple):
    """A change of a key. The value of a deleted key is None."""

    key: bytes
    value: bytes | None
    revision: int


class Watch:
    """An iterator of events in revision order, which ends when the watch or its client is closed."""

    def __init__(self, connection: Connection, keys: dict[str, bytes], revision: int) -> None:
        self._follower = Buffer(connection, keys, revision, self)
        self._follower.resume()

    def poll(self, timeout: float | None) -> Event | None:
        """The next event, or None if there is none within `timeout` seconds."""
        return self._follower.poll(timeout)

    def close(self) -> None:
        """Ends the watch, and wakes the threads that wait for it."""
        self._follower.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        try:
            event = self.poll(None)
        except Closed:
            raise StopIteration from None
        assert event, "a wait without a timeout has timed out"
        return event


class Follower(Stream):
    """Receives the events after a revision. Progress requests keep an idle watch ahead of compaction."""

    def __init__(self, connection: Connection, keys: dict[str, bytes], revision: int, owner: object) -> None:
        super().__init__(connection, "Watch/Watch", owner)
        self.revision = revision
        self._span = keys
        self._epoch = connection.epoch
        self._trusts_progress = False
        self._is_first_attempt = True
        self._created_at = monotonic()
        _fork.reset_in_child(self)

    def resume(self) -> None:
        """Starts to follow, also after a fork."""
        if not self._is_started:
            self._start()

    @abstractmethod
    def _apply(self, events: Sequence[Message]) -> None: ...

    @abstractmethod
    def _on_reconnect(self, endpoint: Endpoint, metadata: Metadata, closed: Ended) -> None:
        """Guards against reverted disks, which have the old history ID."""

    def _after_fork(self) -> None:
        super()._after_fork()
        self._is_first_attempt = False

    def _attempt(self, endpoint: Endpoint, metadata: Metadata, closed: Ended) -> None:
        # The connection may have been lost even before the first attempt.
        if not self._is_first_attempt or endpoint.has_failed or endpoint.opened_at > self._created_at:
            self._on_reconnect(endpoint, metadata, closed)
        self._is_first_attempt = False
        self._connection.require_epoch(self._epoch)
        # Some releases of etcd report progress ahead of events that they have not sent yet.
        self._trusts_progress = endpoint.supports(CONSISTENCY, metadata, endpoint.probe_seconds)
        super()._attempt(endpoint, metadata, closed)

    def _opening(self) -> list[Message]:
        return [pb.WatchRequest(create_request={**self._span, "start_revision": self.revision + 1})]

    def _heartbeat(self, endpoint: Endpoint, metadata: Metadata) -> list[Message]:
        self._connection.require_epoch(self._epoch)
        # Neither a lagging member nor the recovery of a partition breaks the connection.
        self._connection.check_history(endpoint, metadata, math.inf, monotonic() - HEARTBEAT_INTERVAL_SECONDS / 2)
        return [pb.WatchRequest(progress_request={})]

    def _receive(self, response: Message) -> None:
        self._connection.require_epoch(self._epoch)
        if response.compact_revision:
            raise Compacted(
                f"the watch needs revision {self.revision + 1}, but history starts at {response.compact_revision}"
            )
        if response.canceled:
            raise from_cancelled_watch(response.cancel_reason)
        if response.events:
            revision = response.events[-1].kv.mod_revision
            self._connection.observe(revision, self._epoch)
            self._apply(response.events)
            self.revision = revision
        elif not response.created and self._trusts_progress and response.header.revision > self.revision:
            self.revision = response.header.revision
            self._connection.observe(self.revision, self._epoch, is_session=False)


class Buffer(Follower):
    """The events that a watch has not returned yet."""

    def __init__(self, connection: Connection, keys: dict[str, bytes], revision: int, owner: Watch) -> None:
        self._events: deque[Event] = deque()
        self._last: Event | None = None
        super().__init__(connection, keys, revision, owner)

    def is_ready(self) -> bool:
        return bool(self._events or self._error)

    def poll(self, timeout: float | None) -> Event | None:
        self.resume()
        with self._changed:
            self._changed.wait_for(self.is_ready, timeout)
            if self._events:
                self._changed.notify_all()
                return self._events.popleft()
            if self._error:
                raise self._error
            return None

    def _apply(self, events: Sequence[Message]) -> None:
        self._events.extend(
            Event(event.kv.key, None if event.type == event.DELETE else event.kv.value, event.kv.mod_revision)
            for event in events
        )
        self._last = self._events[-1]

    def _receive(self, response: Message) -> None:
        super()._receive(response)
        changed, closed = self._changed, self._closed
        changed.notify_all()
        # The server keeps further events for a slow reader.
        while len(self._events) > BUFFERED_EVENTS_MAX and not (closed.is_set() or self._connection.closed.is_set()):
            changed.wait(HEARTBEAT_INTERVAL_SECONDS)

    def _on_reconnect(self, endpoint: Endpoint, metadata: Metadata, closed: Ended) -> None:
        self._connection.latest_revision(self._span["key"], endpoint, metadata)
        self._connection.require_epoch(self._epoch)
        if not (last := self._last):
            return
        try:
            found = endpoint.methods["KV/Range"](pb.RangeRequest(key=last.key, revision=self.revision), None, metadata)
        except grpc.RpcError as failure:
            # The watch starts one revision later, which may still exist. A standby may not have reached it yet.
            if isinstance(from_call(endpoint.address, failure), Compacted | FutureRevision):
                return
            raise
        if [Event(kv.key, kv.value, kv.mod_revision) for kv in found.kvs] != ([] if last.value is None else [last]):
            raise HistoryChanged()

    def _after_fork(self) -> None:
        super()._after_fork()
        # The fork may have interrupted `_receive`.
        while self._events and self._events[-1].revision > self.revision:
            self._events.pop()
            self._last = None
