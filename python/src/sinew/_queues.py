"""Opens, fills, inspects and controls queues. `_queued_task` follows one task, and `_queue_worker` runs them.

Invariant: a task is added only by a transaction, so it has the fences of a commit, and a lost response is settled.
"""

import threading
from collections.abc import Coroutine, Iterator
from typing import Any, NamedTuple, TypedDict, overload

from . import _core, _queue_worker
from ._aio_transaction import AsyncTransaction, AsyncTransactor
from ._blocking import finish
from ._codecs import Codec
from ._connection import Handle
from ._decorators import Transactor
from ._jobs import Job
from ._queued_task import QueuedTask, TaskStatus, check_id, status_of
from ._task import QueueHandler
from ._transaction import Transaction


class QueueSettings(TypedDict, total=False):
    """The flags of `sinew queue create`, with durations in seconds."""

    tries: int
    pause: float
    timeout: float
    keep: float
    capacity: int
    lanes: int


class Backlog(NamedTuple):
    """The numbers of a queue's tasks, at one revision."""

    ready: int
    delayed: int
    running: int
    failed: int
    oldest_age: float
    """For how many seconds the oldest ready task has been due, or 0."""


class Queue:
    """A queue in the cluster, opened by `Client.queue`. It is thread-safe."""

    def __init__(self, handle: Handle, name: str, codec: Codec) -> None:
        self.name = name
        self._handle = handle
        self._codec = codec
        self._job = Job(handle, name)

    # An async transaction also has the type of an async client, but its writes are not awaited.
    @overload
    def add(
        self, tx: Transactor | AsyncTransaction, payload: Any, *, delay: float = 0, id: str | None = None
    ) -> QueuedTask: ...
    @overload
    def add(
        self, tx: AsyncTransactor, payload: Any, *, delay: float = 0, id: str | None = None
    ) -> Coroutine[Any, Any, QueuedTask]: ...
    def add(self, tx: Any, payload: Any, *, delay: float = 0, id: str | None = None) -> Any:
        """Adds a task when `tx` commits. With a client in place of `tx`, it commits alone; await it with `db.aio`.

        The task is due after `delay` seconds. While the queue keeps a task with this `id`, the same payload adds
        nothing, and another fails the transaction with `TaskExists`.
        """

        def add_to(open: Transaction | AsyncTransaction) -> QueuedTask:
            return self.task(open._core.add_task(self.name, id, encoded, delay))

        async def add_to_async(open: AsyncTransaction) -> QueuedTask:
            return add_to(open)

        if not hasattr(tx, "transact"):
            raise TypeError("pass a transaction or a client as the first argument of add, and then the payload")
        if id is not None:
            check_id(id)
        encoded = self._codec.encode(payload)
        if isinstance(tx, Transaction | AsyncTransaction):
            return add_to(tx)
        return tx.transact(add_to_async if isinstance(tx, AsyncTransactor) else add_to)

    def task(self, id: str) -> QueuedTask:
        """Refers to a task that any process has added."""
        return QueuedTask(self._handle, self._codec, self.name, id)

    def work(
        self, handler: QueueHandler, *, parallel: int = 1, processes: int = 0, stop: threading.Event | None = None
    ) -> None:
        """Runs tasks in `parallel` threads, or in child `processes`, until `stop` is set or the queue is removed.

        In the main thread, SIGTERM sets `stop`. Running tasks are finished first.
        """
        _queue_worker.work(self._handle, self.name, self._codec, handler, parallel, processes, stop)

    def backlog(self) -> Backlog:
        """Counts the tasks, without reading them."""
        return Backlog._make(finish(_core.Queue(self._handle.core, self.name).backlog()))

    def failed(self) -> Iterator[TaskStatus]:
        """The failed tasks. Pages are read as the iterator advances."""
        tasks = _core.Queue(self._handle.core, self.name).failed()
        while task := finish(tasks.next()):
            yield status_of(TaskStatus._make(task), self._codec)

    def retry_failed(self) -> None:
        """Makes all failed tasks ready again, in the background."""
        self._job.retry()

    def retry_now(self) -> int:
        """Makes all tasks ready that wait in a backoff, with all their attempts. Returns their number."""
        return finish(_core.Queue(self._handle.for_write(), self.name).retry_now())

    def cancel_failed(self) -> int:
        """Cancels all failed tasks, so that they expire. Returns their number."""
        return finish(_core.Queue(self._handle.for_write(), self.name).cancel_failed())

    def pause(self) -> None:
        """Stops assigning tasks. They can still be added."""
        self._job.pause()

    def resume(self) -> None:
        """Resumes a paused queue."""
        self._job.resume()

    def remove(self) -> None:
        """Deletes a paused queue, with all its tasks."""
        self._job.remove()

    def _open(self, settings: QueueSettings) -> None:
        given: dict[str, Any] = dict(settings)
        for name, value in given.items():
            if name not in QueueSettings.__annotations__:
                raise ValueError(f"a queue has no setting {name}: use {', '.join(QueueSettings.__annotations__)}")
            # 0 does not mean "unlimited": the server would keep the current value.
            if value < 0 or (value == 0 and name not in ("pause", "keep")):
                raise ValueError(f"the setting {name} must be positive, not {value}")
        # The function of a transaction may open the queue to which it adds a task.
        queue = _core.Queue(self._handle.for_write(may_nest=True), self.name)
        finish(queue.open(dict.fromkeys(QueueSettings.__annotations__) | given))
