"""Inspects and controls queues. `_queue_base` fills them, `_queued_task` follows a task, `_queue_worker` runs them."""

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

from . import _drain, _queue_worker
from ._aio_queues import AsyncQueue
from ._aio_transaction import is_async
from ._blocking import finish
from ._queue_base import QueueBase
from ._queue_reports import Backlog, Schedule, TaskStatus, backlog_of, schedule_of, status_of
from ._queue_worker import QueueWorker
from ._queued_task import QueuedTask
from ._signals import stopping_on_sigterm
from ._task import AsyncHandler, QueueHandler


class Queue(QueueBase[QueuedTask]):
    """A queue in the cluster, opened by `Client.queue`. It is thread-safe."""

    def task(self, id: str) -> QueuedTask:
        """Refers to a task that any process has added."""
        return QueuedTask(self._handle, self._codec, self.name, id)

    def work(
        self,
        handler: QueueHandler | AsyncHandler,
        *,
        parallel: int = 1,
        processes: int = 0,
        stop: threading.Event | None = None,
    ) -> None:
        """Runs tasks in `parallel` threads, or in child `processes`, until `stop` is set or the queue is removed.

        An `async def` handler runs in a new event loop. In the main thread, SIGTERM sets `stop`. Running tasks are
        finished first.
        """
        stop = stop or threading.Event()
        work = _queue_worker.prepare(self._handle, self.name, self._codec, handler, parallel, processes, stop)
        with stopping_on_sigterm(stop):
            work()

    def worker(self, handler: QueueHandler | AsyncHandler, *, parallel: int = 1, processes: int = 0) -> QueueWorker:
        """Like `work`, but in the background during a `with` or `async with` block."""
        stop = threading.Event()
        work = _queue_worker.prepare(self._handle, self.name, self._codec, handler, parallel, processes, stop)
        return QueueWorker(self.name, work, stop)

    def drain(self, handler: Any, *, delayed: bool = False) -> int:
        """Runs tasks in this thread until none is ready or running, and returns the number of runs. It is for tests.

        It raises the exception of the first failed run. `delayed` first makes the tasks ready that are delayed now.
        """
        if is_async(handler):
            return asyncio.run(AsyncQueue(self._handle, self.name, self._codec).drain(handler, delayed=delayed))
        if delayed:
            self.retry_all("delayed")
        return _drain.drain(self._handle, self.name, self._codec, handler, self._for_read().emptied())

    def backlog(self) -> Backlog:
        """Counts the tasks and the workers."""
        return backlog_of(finish(self._for_read().backlog()))

    def tasks(self, state: str | None = None) -> Iterator[TaskStatus]:
        """The tasks in a state, the "retrying" ones, or all. Pages are read as the iterator advances."""

        def statuses() -> Iterator[TaskStatus]:
            while task := finish(tasks.next()):
                yield status_of(task, self._codec)

        tasks = self._for_read().tasks(state)
        return statuses()

    def failed(self) -> Iterator[TaskStatus]:
        """Short for `tasks("failed")`."""
        return self.tasks("failed")

    def retry_failed(self) -> None:
        """Makes all failed tasks ready again, in the background."""
        finish(self._job().retry(False))

    def retry_all(self, state: str) -> int:
        """Makes the delayed, retrying, failed or cancelled tasks ready, with all their attempts. Returns how many."""
        return finish(self._for_write().retry_all(state))

    def cancel_all(self, state: str | None = None) -> int:
        """Cancels the ready, delayed, retrying or failed tasks, or all of those. Returns how many."""
        return finish(self._for_write().cancel_all(state))

    def schedule(
        self, name: str, payload: Any, *, cron: str | None = None, zone: str | None = None, every: float | None = None
    ) -> Schedule:
        """Adds a task at each time of `cron` in `zone`, or `every` so many seconds. A repetition changes nothing."""
        return schedule_of(finish(self._schedule(name, payload, cron, zone, every)))

    def unschedule(self, name: str) -> bool:
        """Removes a schedule, and returns whether it existed. Its tasks stay."""
        return finish(self._for_write().unschedule(name))

    def schedules(self) -> list[Schedule]:
        """All schedules, by name."""
        return [schedule_of(schedule) for schedule in finish(self._for_read().schedules())]

    def pause(self) -> None:
        """Stops assigning tasks. They can still be added."""
        finish(self._job().pause())

    def resume(self) -> None:
        """Resumes a paused queue."""
        finish(self._job().resume())

    def remove(self) -> None:
        """Deletes a paused queue, with all its tasks and schedules."""
        finish(self._job().remove())
