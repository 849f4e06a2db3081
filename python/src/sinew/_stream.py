"""A bidirectional stream that a background thread reads, and reopens at another member when it fails."""

import math
import queue
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Any, Self

from ._connection import Connection
from ._endpoint import Endpoint, Metadata
from ._errors import Closed, Unavailable
from ._proto import Message

HEARTBEAT_INTERVAL_SECONDS = 1


class Stream(ABC):
    """`_changed` guards the state of a subclass too. It is held during `_opening` and `_receive`."""

    def __init__(self, connection: Connection, method: str, heartbeat: Message = None) -> None:
        self._connection, self._method, self._heartbeat = connection, method, heartbeat
        self._changed = threading.Condition()
        self._closed = threading.Event()
        # Why the stream has ended for good.
        self._error: Exception | None = None
        self._requests: queue.SimpleQueue[Message] = queue.SimpleQueue()
        self._call: Any = None

    def close(self) -> None:
        """Ends the stream, and wakes the threads that wait for it."""
        self._end(Closed(f"the {type(self).__name__.lower()} is closed"))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @abstractmethod
    def _opening(self) -> list[Message]:
        """The first requests of each call. They replace all that were queued for the previous one."""

    @abstractmethod
    def _receive(self, response: Message) -> None: ...

    def _start(self) -> None:
        threading.Thread(target=self._run, name=f"sinew {self._method}", daemon=True).start()

    def _run(self) -> None:
        try:
            self._connection.run(self._attempt, math.inf, stop=self._closed)
        except Exception as error:
            self._end(error)

    def _end(self, error: Exception) -> None:
        with self._changed:
            self._error = self._error or error
            self._closed.set()
            if self._call:
                self._call.cancel()
            self._changed.notify_all()

    def _attempt(self, endpoint: Endpoint, metadata: Metadata, timeout: float | None) -> None:
        with self._changed:
            if self._error:
                return
            self._requests = queue.SimpleQueue()
            for request in self._opening():
                self._requests.put(request)
            self._call = endpoint.methods[self._method](self._outgoing(self._requests), timeout, metadata)
        try:
            for response in self._call:
                with self._changed:
                    if self._error:
                        return
                    self._receive(response)
                    self._changed.notify_all()
        finally:
            self._call.cancel()
            self._requests.put(None)
        raise Unavailable(f"{endpoint.address}: the stream has ended")

    def _outgoing(self, requests: queue.SimpleQueue[Message]) -> Iterator[Message]:
        while True:
            try:
                request = requests.get(timeout=None if self._heartbeat is None else HEARTBEAT_INTERVAL_SECONDS)
            except queue.Empty:
                request = self._heartbeat
            if request is None:
                return
            yield request
