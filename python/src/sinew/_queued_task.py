"""Follows one task of a queue: its status, its result, and its cancellation or retry."""

from typing import TYPE_CHECKING, Any

from . import _core
from ._awaiting import complete
from ._blocking import finish
from ._codecs import Codec, decode_result
from ._connection import Handle
from ._errors import TaskCancelled, TaskFailed
from ._queue_reports import TaskStatus, status_of

if TYPE_CHECKING:
    from ._core import _Status


class _Reference:
    def __init__(self, handle: Handle, codec: Codec, queue: str, id: str) -> None:
        check_id(id)
        self.id = id
        self._handle = handle
        self._codec = codec
        self._queue = queue

    def __repr__(self) -> str:
        return f"{type(self).__name__}(queue={self._queue!r}, id={self.id!r})"

    def _result(self, finished: "_Status") -> Any:
        _, state, _, result, error, traceback, _ = finished[0]
        name = f"the task {self._queue}/{self.id}"
        if result is not None:
            return decode_result(self._codec, result)
        if state == "cancelled":
            raise TaskCancelled(f"{name} was cancelled")
        failure = TaskFailed(f"{name} has failed: {error}")
        failure.error = error
        failure.traceback = traceback
        if traceback:
            failure.add_note(traceback.rstrip())
        raise failure

    def _for_read(self) -> _core.Queue:
        return _core.Queue(self._handle.core, self._queue)

    def _for_write(self) -> _core.Queue:
        return _core.Queue(self._handle.for_write(), self._queue)


class QueuedTask(_Reference):
    """Refers to a task, which exists from the commit that adds it until it expires."""

    def status(self) -> TaskStatus:
        """The current state."""
        return status_of(finish(self._for_read().status(self.id)), self._codec)

    def result(self, timeout: float | None = None) -> Any:
        """Waits for the result. Raises `TaskFailed`, `TaskCancelled`, `TaskNotFound` or `Timeout`."""
        return self._result(finish(self._for_read().finished(self.id, timeout)))

    async def aresult(self, timeout: float | None = None) -> Any:
        """`result` for asyncio. Cancelling the wait does not cancel the task."""
        return self._result(await complete(self._for_read().finished(self.id, timeout)))

    def cancel(self) -> bool:
        """Cancels the task unless it is committed. Returns whether it is cancelled, so that no run can commit."""
        return finish(self._for_write().cancel(self.id))

    def retry(self) -> bool:
        """Makes a failed, cancelled or delayed task ready, with all its attempts. Returns False for any other."""
        return finish(self._for_write().retry(self.id))


class AsyncQueuedTask(_Reference):
    """Like a `QueuedTask`, but its methods are awaited."""

    async def status(self) -> TaskStatus:
        return status_of(await complete(self._for_read().status(self.id)), self._codec)

    async def result(self, timeout: float | None = None) -> Any:
        return self._result(await complete(self._for_read().finished(self.id, timeout)))

    async def cancel(self) -> bool:
        return await complete(self._for_write().cancel(self.id))

    async def retry(self) -> bool:
        return await complete(self._for_write().retry(self.id))


def check_id(id: object) -> None:
    if not isinstance(id, str):
        raise TypeError(f"the ID of a task must be str, not {type(id).__name__}")
