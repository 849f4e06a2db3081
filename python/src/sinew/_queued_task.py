"""Follows one task of a queue: its status, its result, and its cancellation or retry."""

from collections.abc import Callable
from typing import Any, NamedTuple

from . import _core
from ._awaiting import complete
from ._blocking import finish
from ._codecs import Codec, decode_result
from ._connection import Handle
from ._errors import TaskCancelled, TaskFailed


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

    def __init__(self, handle: Handle, codec: Codec, queue: str, id: str) -> None:
        check_id(id)
        self.id = id
        self._handle = handle
        self._codec = codec
        self._queue = queue

    def status(self) -> TaskStatus:
        """The current state."""
        return status_of(TaskStatus._make(finish(self._for_read().status(self.id))), self._codec)

    def result(self, timeout: float | None = None) -> Any:
        """Waits for the result. Raises `TaskFailed`, `TaskCancelled`, `TaskNotFound` or `Timeout`."""
        return self._result(TaskStatus._make(finish(self._for_read().finished(self.id, timeout))))

    async def aresult(self, timeout: float | None = None) -> Any:
        """`result` for asyncio. Cancelling the wait does not cancel the task."""
        return self._result(TaskStatus._make(await complete(self._for_read().finished(self.id, timeout))))

    def cancel(self) -> bool:
        """Cancels the task unless it is committed. Returns whether it is cancelled, so that no run can commit."""
        return finish(self._for_write().cancel(self.id))

    def retry(self) -> bool:
        """Makes a failed, cancelled or delayed task ready, with all its attempts. Returns False for any other."""
        return finish(self._for_write().retry(self.id))

    def __repr__(self) -> str:
        return f"QueuedTask(queue={self._queue!r}, id={self.id!r})"

    def _result(self, task: TaskStatus) -> Any:
        name = f"the task {self._queue}/{self.id}"
        if task.state == "committed":
            return decode_result(self._codec, task.result)
        if task.state == "cancelled":
            raise TaskCancelled(f"{name} was cancelled")
        failure = TaskFailed(f"{name} has failed: {task.error}")
        failure.error = task.error
        failure.traceback = task.traceback
        if task.traceback:
            failure.add_note(task.traceback.rstrip())
        raise failure

    def _for_read(self) -> _core.Queue:
        return _core.Queue(self._handle.core, self._queue)

    def _for_write(self) -> _core.Queue:
        return _core.Queue(self._handle.for_write(), self._queue)


def check_id(id: object) -> None:
    if not isinstance(id, str):
        raise TypeError(f"the ID of a task must be str, not {type(id).__name__}")


def status_of(raw: TaskStatus, codec: Codec) -> TaskStatus:
    """Decodes the payload and the result."""
    result = None if raw.result is None else _decoded_or_raw(lambda data: decode_result(codec, data), raw.result)
    return raw._replace(payload=_decoded_or_raw(codec.decode, raw.payload), result=result)


def _decoded_or_raw(decode: Callable[[bytes], Any], data: bytes) -> Any:
    """A malformed task must not prevent its own inspection, or the listing of others."""
    try:
        return decode(data)
    except Exception:
        return data
