"""Queues for asyncio. They make the same calls as those of `_queues`, and await them."""

import threading
from collections.abc import AsyncIterator
from typing import Any

from ._aio_worker import AsyncWorker
from ._awaiting import complete
from ._queue_base import QueueBase
from ._queue_reports import Backlog, Schedule, TaskStatus, backlog_of, schedule_of, status_of
from ._queued_task import AsyncQueuedTask
from ._task import AsyncHandler


class AsyncQueue(QueueBase[AsyncQueuedTask]):
    """A queue in the cluster, opened by `AsyncClient.queue`. Its methods are like those of `Queue`."""

    def task(self, id: str) -> AsyncQueuedTask:
        return AsyncQueuedTask(self._handle, self._codec, self.name, id)

    def worker(self, handler: AsyncHandler, *, parallel: int = 1) -> AsyncWorker:
        """Runs up to `parallel` tasks at a time in this event loop, during an `async with` block."""
        return AsyncWorker(self._handle, self.name, self._codec, handler, parallel, threading.Event())

    async def drain(self, handler: AsyncHandler, *, delayed: bool = False) -> int:
        if delayed:
            await self.retry_all("delayed")
        return await self.worker(handler)._drain(self._for_read().emptied())

    async def backlog(self) -> Backlog:
        return backlog_of(await complete(self._for_read().backlog()))

    def tasks(self, state: str | None = None) -> AsyncIterator[TaskStatus]:
        async def statuses() -> AsyncIterator[TaskStatus]:
            while task := await complete(tasks.next()):
                yield status_of(task, self._codec)

        tasks = self._for_read().tasks(state)
        return statuses()

    async def retry_all(self, state: str) -> int:
        return await complete(self._for_write().retry_all(state))

    async def cancel_all(self, state: str | None = None) -> int:
        return await complete(self._for_write().cancel_all(state))

    async def schedule(
        self, name: str, payload: Any, *, cron: str | None = None, zone: str | None = None, every: float | None = None
    ) -> Schedule:
        return schedule_of(await complete(self._schedule(name, payload, cron, zone, every)))

    async def unschedule(self, name: str) -> bool:
        return await complete(self._for_write().unschedule(name))

    async def schedules(self) -> list[Schedule]:
        return [schedule_of(schedule) for schedule in await complete(self._for_read().schedules())]

    async def pause(self) -> None:
        await complete(self._job().pause())

    async def resume(self) -> None:
        await complete(self._job().resume())

    async def remove(self) -> None:
        await complete(self._job().remove())
