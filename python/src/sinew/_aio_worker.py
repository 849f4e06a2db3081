"""Runs the tasks that the worker of the Rust client receives, as coroutines in the caller's event loop.

Invariant: a run whose result can no longer count is cancelled, and keeps its slot until its coroutine has ended.
"""

import asyncio
import threading
from typing import Self
from weakref import WeakSet

from . import _core
from ._aio_transaction import AsyncTransaction
from ._awaiting import complete
from ._blocking import Ended
from ._codecs import Codec
from ._connection import Handle
from ._logs import log
from ._signals import stopping_on_sigterm
from ._task import AsyncHandler, AsyncTask, handle_async, send
from ._transaction import Transaction
from ._worker import STOP_POLL_INTERVAL_SECONDS, Worker


class AsyncWorker:
    """Runs tasks during an `async with` block, whose end waits for the running ones."""

    def __init__(
        self, handle: Handle, name: str, codec: Codec, handler: AsyncHandler, parallel: int, stop: threading.Event
    ) -> None:
        if parallel < 1:
            raise ValueError(f"parallel must be at least 1, not {parallel}")
        self._handle = handle
        self._name = name
        self._codec = codec
        self._handler = handler
        self._parallel = parallel
        self._stop = stop
        self._core: _core.Worker | None = None
        self._working: asyncio.Task[None] | None = None
        self._runs: dict[asyncio.Task[None], _core.Run] = {}
        self._cancelled: WeakSet[asyncio.Task[None]] = WeakSet()
        # These serve `drain`, which ends after the first failure.
        self._errors: list[BaseException] | None = None
        self._count = 0

    async def wait(self) -> None:
        """Waits until the worker has ended, or has begun to drain because the main thread has received SIGTERM."""
        with stopping_on_sigterm(self._stop):
            while self._working and not self._working.done() and not self._stop.is_set():
                await asyncio.wait([self._working], timeout=STOP_POLL_INTERVAL_SECONDS)

    async def __aenter__(self) -> Self:
        if self._working:
            raise RuntimeError("a worker can be started only once")
        self._working = asyncio.create_task(self._work_in_background())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._begin_to_drain()
        if self._working:
            await self._working

    async def _work_in_background(self) -> None:
        try:
            await self._work()
        except Exception as error:
            # The block may last for as long as the program.
            log.error("the worker of the queue %s has failed", self._name, exc_info=error)
            raise

    async def _work_in_foreground(self) -> None:
        """The main task of `asyncio.run`, which the first Ctrl-C cancels."""
        working = asyncio.create_task(self._work())
        try:
            await asyncio.shield(working)
        except asyncio.CancelledError:
            log.warning("waiting for %d running tasks; interrupt again to discard their results", len(self._runs))
            self._begin_to_drain()
            await working
            raise

    async def _drain(self, emptied: _core.Call[object]) -> int:
        """Works until `emptied` completes or a run fails, and returns the number of runs."""
        self._errors = []
        waiting = asyncio.create_task(complete(emptied))
        waiting.add_done_callback(lambda _: self._begin_to_drain())
        try:
            await self._work()
        finally:
            waiting.cancel()
        if self._errors:
            raise self._errors[0]
        if waiting.done():
            waiting.result()
        return self._count

    async def _work(self) -> None:
        """Works until the queue is removed, or until the worker is stopped and its runs are reported."""
        core, call = _core.Worker.start(self._handle.for_write(), self._name, True, False, self._parallel)
        self._core = core
        working = asyncio.create_task(complete(call))
        taking = asyncio.create_task(self._take(core))
        try:
            while not working.done():
                if self._stop.is_set():
                    core.drain()
                for task, run in self._runs.items():
                    if run.has_ended() and task not in self._cancelled:
                        self._cancelled.add(task)
                        task.cancel()
                await asyncio.wait([working], timeout=STOP_POLL_INTERVAL_SECONDS)
            working.result()
        finally:
            self._cancelled.update(self._runs)
            left = [working, taking, *self._runs]
            for other in left:
                other.cancel()
            await asyncio.wait(left, timeout=Worker.STOP_GRACE_SECONDS)
            # After the client was closed, it has the same error as `working`.
            if taking.done() and not taking.cancelled():
                taking.exception()

    async def _take(self, core: _core.Worker) -> None:
        while await complete(core.has_runs()):
            while run := core.take():
                # Only now, because a failure in a stopping worker would use up no attempt.
                if self._errors:
                    self._begin_to_drain()
                if self._stop.is_set():
                    core.drain()
                    run.release()
                    continue
                task = asyncio.create_task(self._run(core, run))
                self._runs[task] = run
                # This has no effect after a report.
                task.add_done_callback(lambda ended: self._runs.pop(ended).release())

    async def _run(self, core: _core.Worker, run: _core.Run) -> None:
        self._count += 1
        tx = AsyncTransaction(Transaction(run.tx), self._handle.options.timeout)
        task = AsyncTask(*run.fields, tx, Ended(run), self._stop.is_set)
        report = await handle_async(task, self._handler, self._codec, self._errors, self._is_cancelled)
        # The report frees a slot, which a worker that is stopping must not fill.
        if self._stop.is_set():
            core.drain()
        send(run, report)

    def _is_cancelled(self) -> bool:
        return asyncio.current_task() in self._cancelled

    def _begin_to_drain(self) -> None:
        self._stop.set()
        if self._core:
            self._core.drain()
