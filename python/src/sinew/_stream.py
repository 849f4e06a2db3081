"""A bidirectional stream that a background thread reads, and reopens at another member when it fails.

Invariant: the threads do not refer to the object that the application holds, and end when that is dropped.
"""

import math
import queue
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

import grpc

from . import _fork
from ._connection import Connection, log
from ._ended import Ended
from ._endpoint import Endpoint, Metadata
from ._errors import Closed, Unavailable
from ._proto import Message
from ._signal import Signal

HEARTBEAT_INTERVAL_SECONDS = 1


class Stream(ABC):
    """`_changed` guards the state of a subclass too. It is held during `_opening` and `_receive`, but not during IO."""

    def __init__(self, connection: Connection, method: str, owner: object = None) -> None:
        owner = self if owner is None else owner
        self._connection, self._method = connection, method
        self._owner = weakref.ref(owner)
        self._name = type(owner).__name__.lower()
        # Why the stream has ended for good.
        self._error: Exception | None = None
        self._reset()

    def close(self) -> None:
        """Ends the stream, and wakes the threads that wait for it."""
        self._end(Closed(f"the {self._name} is closed"))

    @abstractmethod
    def _opening(self) -> list[Message]:
        """The first requests of each call. They replace all that were queued for the previous one."""

    @abstractmethod
    def _receive(self, response: Message) -> None: ...

    def _on_open(self, call: Any) -> None:
        """Runs without the lock, before the first response of each call is read."""
        return

    def _heartbeat(self, endpoint: Endpoint, metadata: Metadata) -> list[Message]:
        """The requests to send after an idle interval. It may make calls, and its error ends the attempt."""
        return []

    def _reset(self) -> None:
        owner = self._owner
        self._changed = Signal()
        self._closed = Ended(lambda: owner() is None)
        self._requests: queue.SimpleQueue[Message] = queue.SimpleQueue()
        self._call: Any = None
        self._is_started = False

    def _after_fork(self) -> None:
        _fork.leak(self._call)
        self._reset()

    def _start(self) -> None:
        """Starts the thread, unless this process has done so."""
        with self._changed:
            if self._is_started or self._error:
                return
            self._is_started = True
        threading.Thread(target=self._run, args=[self._closed], name=f"sinew {self._method}", daemon=True).start()

    def _run(self, closed: Ended) -> None:
        try:
            self._follow(closed)
        except Exception as error:
            # Under gevent, this is a greenlet, which a forked child inherits.
            if closed.is_inherited:
                return
            if self._owner() is None and not (self._error or self._connection.closed.is_set()):
                log.warning("a %s was closed because it is no longer referenced: use a with block", self._name)
            self._end(error)

    def _follow(self, closed: Ended) -> None:
        self._connection.run(lambda at, metadata, _: self._attempt(at, metadata, closed), math.inf, stop=closed)

    def _end(self, error: Exception) -> None:
        with self._changed:
            self._error = self._error or error
            self._closed.set()
            if self._call:
                self._call.cancel()
            self._changed.notify_all()

    def _attempt(self, endpoint: Endpoint, metadata: Metadata, closed: Ended) -> None:
        def heartbeat() -> list[Message]:
            _require_open(closed)
            return self._heartbeat(endpoint, metadata)

        requests: queue.SimpleQueue[Message] = queue.SimpleQueue()
        failure: Future[Exception] = Future()
        call = endpoint.methods[self._method](_outgoing(requests, heartbeat, failure), None, metadata)
        failure.add_done_callback(lambda _: closed.is_inherited or call.cancel())
        try:
            with self._changed:
                _require_open(closed)
                self._call = call
                self._requests = requests
                for request in self._opening():
                    requests.put(request)
            self._on_open(call)
            for response in call:
                with self._changed:
                    _require_open(closed)
                    self._receive(response)
                    self._changed.notify_all()
        except grpc.RpcError as error:
            if failure.done() and error.code() == grpc.StatusCode.CANCELLED:
                raise failure.result() from None
            raise
        finally:
            if not closed.is_inherited:
                call.cancel()
                requests.put(None)
        raise Unavailable(f"{endpoint.address}: the stream has ended")


def _require_open(closed: Ended) -> None:
    if closed.is_set():
        raise Closed("the stream is closed")


def _outgoing(
    requests: "queue.SimpleQueue[Message]", heartbeat: Callable[[], list[Message]], failure: Future[Exception]
) -> Iterator[Message]:
    """grpcio runs this in a thread of its own, and would only log an exception."""
    while True:
        try:
            request = requests.get(timeout=HEARTBEAT_INTERVAL_SECONDS)
        except queue.Empty:
            try:
                yield from heartbeat()
            except Exception as error:
                failure.set_result(error)
                # Only the reader ends the requests.
                while requests.get() is not None:
                    pass
                return
            continue
        if request is None:
            return
        yield request
