"""Follows one task of a queue: its status, its result, and its cancellation or retry."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import grpc

from ._codecs import Codec, decode_result
from ._connection import Connection, Kind, after
from ._endpoint import Endpoint, Metadata
from ._errors import NEEDS_QUEUES, Closed, Error, TaskCancelled, TaskFailed, TaskNotFound, Unsupported
from ._jobs import wait_for_end
from ._proto import Message, pb
from ._threads import wait_in_thread

# How soon the thread of a cancelled coroutine ends.
STOP_POLL_INTERVAL_SECONDS = 0.5


class TaskStatus(NamedTuple):
    """A task at one revision. A payload or result that the codec cannot decode is left as bytes."""

    id: str
    state: str
    """`ready`, `delayed`, `running`, `committed`, `failed` or `cancelled`."""
    payload: Any
    result: Any
    """None unless the task is committed."""
    error: str
    """That of the last failed run."""
    traceback: str
    failures: int
    """The runs that have failed or were lost."""


class QueuedTask:
    """Refers to a task, which exists from the commit that adds it until it expires."""

    def __init__(self, connection: Connection, timeout: float, codec: Codec, queue: str, id: str) -> None:
        if not isinstance(id, str):
            raise TypeError(f"the ID of a task must be str, not {type(id).__name__}")
        self.id = id
        self._connection = connection
        self._timeout = timeout
        self._codec = codec
        self._queue = queue

    def status(self) -> TaskStatus:
        """The current state."""
        return status_of(self._get(self._timeout), self._codec)

    def result(self, timeout: float | None = None) -> Any:
        """Waits for the result. Raises `TaskFailed`, `TaskCancelled`, `TaskNotFound` or `Timeout`."""
        return self._result(timeout, threading.Event())

    async def aresult(self, timeout: float | None = None) -> Any:
        """`result` for asyncio. Cancelling the wait does not cancel the task."""
        return await wait_in_thread(lambda cancelled: self._result(timeout, cancelled))

    def cancel(self) -> bool:
        """Cancels the task unless it has finished. Returns whether it is cancelled, so that no run can commit."""
        request = pb.CancelTaskRequest(queue=self._queue, id=self.id)
        # A repetition after an unknown outcome could undo a later retry.
        response = self._call("Queues/CancelTask", request, self._timeout, Kind.WRITE)
        return bool(response.state == "cancelled")

    def retry(self) -> bool:
        """Makes a failed, cancelled or delayed task ready, with all its attempts. Returns False for any other."""
        request = pb.RetryTaskRequest(queue=self._queue, id=self.id)
        return bool(self._call("Queues/RetryTask", request, self._timeout, Kind.WRITE).changed)

    def __repr__(self) -> str:
        return f"QueuedTask(queue={self._queue!r}, id={self.id!r})"

    def _result(self, timeout: float | None, stop: threading.Event) -> Any:
        name = f"the task {self._queue}/{self.id}"
        task = wait_for_end(
            lambda wait, seconds: self._wait(seconds, stop) if wait else self._get(seconds),
            lambda task: task.state in ("committed", "failed", "cancelled"),
            name,
            timeout,
            self._connection.failover_seconds,
        )
        if task.state == "committed":
            return decode_result(self._codec, task.result)
        if task.state == "cancelled":
            raise TaskCancelled(f"{name} was cancelled")
        status = status_of(task, self._codec)
        failure = TaskFailed(f"{name} has failed: {status.error}")
        failure.error = status.error
        failure.traceback = status.traceback
        if status.traceback:
            failure.add_note(status.traceback.rstrip())
        raise failure

    def _get(self, timeout: float | None) -> Message:
        task = self._call("Queues/GetTask", pb.GetTaskRequest(queue=self._queue, id=self.id), timeout, Kind.READ)
        self._connection.observe(task.revision)
        return task

    def _wait(self, timeout: float | None, stop: threading.Event) -> Message:
        def attempt(endpoint: Endpoint, metadata: Metadata, seconds: float | None) -> Message:
            call = endpoint.methods["Queues/GetTask"].future(request, seconds, metadata)
            try:
                while not stop.is_set():
                    with suppress(grpc.FutureTimeoutError):
                        return call.result(STOP_POLL_INTERVAL_SECONDS)
            finally:
                call.cancel()
            raise Closed("the wait was cancelled")

        request = pb.GetTaskRequest(queue=self._queue, id=self.id, wait=True)
        with _requiring_task():
            task = self._connection.run(attempt, after(timeout), kind=Kind.WAIT, stop=stop)
        self._connection.observe(task.revision)
        return task

    def _call(self, method: str, request: Message, timeout: float | None, kind: Kind) -> Message:
        with _requiring_task():
            return self._connection.call(method, request, after(timeout), kind=kind)


def status_of(task: Message, codec: Codec) -> TaskStatus:
    payload = _decoded_or_raw(codec.decode, task.payload)
    result = None
    if task.state == "committed":
        result = _decoded_or_raw(lambda data: decode_result(codec, data), task.result)
    error, _, traceback = task.error.partition("\n")
    return TaskStatus(task.id, task.state, payload, result, error, traceback, task.failures)


@contextmanager
def requiring_queues() -> Iterator[None]:
    """Explains the error of a server that lacks the service."""
    try:
        yield
    except Unsupported as error:
        if error.status == "UNIMPLEMENTED":
            error.message = f"{error.message.removesuffix(': ')}: {NEEDS_QUEUES}"
        raise


@contextmanager
def _requiring_task() -> Iterator[None]:
    try:
        with requiring_queues():
            yield
    except Error as error:
        if error.status != "NOT_FOUND":
            raise
        missing = TaskNotFound(error.message, error.outcome)
        missing.status = error.status
        raise missing from None


def _decoded_or_raw(decode: Callable[[bytes], Any], data: bytes) -> Any:
    """A malformed task must not prevent its own inspection, or the listing of others."""
    try:
        return decode(data)
    except Exception:
        return data
