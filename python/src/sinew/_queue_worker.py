"""The worker of a queue, as a service: it drains on SIGTERM, and may run its handler in child processes.

Invariant: a task is charged for the death of a child only if it was sent to that child. A child that cannot start ends
the worker instead.
"""

import asyncio
import atexit
import math
import queue
import threading
import time
from collections.abc import Callable
from typing import Any, Self

from ._aio_transaction import is_async
from ._aio_worker import AsyncWorker
from ._codecs import Codec
from ._connection import Handle
from ._logs import log
from ._processes import Child, close_all, pack_setup
from ._signals import stopping_on_sigterm
from ._task import Failed, QueueHandler, Report, Task
from ._worker import STOP_POLL_INTERVAL_SECONDS, Worker


def prepare(
    handle: Handle,
    name: str,
    codec: Codec,
    handler: Callable[[Any], Any],
    parallel: int,
    processes: int,
    stop: threading.Event,
) -> Callable[[], None]:
    """A function that runs tasks until the queue is removed, or until `stop` is set and the runs are reported."""
    if parallel < 1 or processes < 0:
        raise ValueError(f"parallel must be at least 1, and processes at least 0, not {parallel} and {processes}")
    if processes and parallel > 1:
        raise ValueError("pass either parallel for threads or processes: a process runs one task at a time")
    if is_async(handler) and not processes:
        return lambda: asyncio.run(AsyncWorker(handle, name, codec, handler, parallel, stop)._work_in_foreground())
    kind = ProcessWorker if processes else Worker
    worker = kind(handle, handler, processes or parallel, stop, codec)
    return lambda: worker.work(name, follows=False)


class QueueWorker:
    """Runs tasks in the background during a `with` or `async with` block, whose end waits for the running ones."""

    def __init__(self, name: str, work: Callable[[], None], stop: threading.Event) -> None:
        self._name = name
        self._work = work
        self._stop = stop
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="sinew worker", daemon=True)

    def wait(self) -> None:
        """Waits until the worker has ended, or has begun to drain because the main thread has received SIGTERM."""
        with stopping_on_sigterm(self._stop):
            while self._thread.is_alive() and not self._stop.is_set():
                self._thread.join(STOP_POLL_INTERVAL_SECONDS)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        if self._error:
            raise self._error

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(self, *_: object) -> None:
        self._stop.set()
        await asyncio.to_thread(self.__exit__)

    def _run(self) -> None:
        try:
            self._work()
        except BaseException as error:
            # The block may last for as long as the program.
            log.error("the worker of the queue %s has failed", self._name, exc_info=error)
            self._error = error


class ProcessWorker(Worker):
    """Each thread passes its task to an idle child, and waits for the report."""

    # The child of a stopped run is killed, but the start of the next one may take long.
    STOP_GRACE_SECONDS = math.inf

    def __init__(
        self, handle: Handle, handler: QueueHandler, processes: int, stop: threading.Event, codec: Codec
    ) -> None:
        super().__init__(handle, handler, processes, stop, codec)
        self._setup = pack_setup(handle, handler, codec)
        self._children: list[Child] = []
        self._idle: queue.SimpleQueue[Child] = queue.SimpleQueue()

    def work(self, name: str, *, follows: bool) -> None:
        # If this is a daemon thread, `multiprocessing` would otherwise wait for the children at exit.
        atexit.register(self._close_children)
        try:
            for _ in range(self._parallel):
                self._idle.put(self._spawn())
            if all(self._load(child) for child in self._children):
                super().work(name, follows=follows)
        finally:
            atexit.unregister(self._close_children)
            self._close_children()

    def _execute(self, task: Task) -> Report | None:
        child = self._idle.get()
        try:
            if not child.is_alive() or child.epoch != self._handle.connection.core.epoch:
                log.warning("replacing an idle process, which %s", child.kill())
                child = self._replace(child)
            if not child.is_alive() or task.stop.is_set():
                return None
            if (report := child.run(task)) is not None:
                return report
            ending = child.kill()
            state = "has timed out, or was cancelled or taken back" if task.stop.is_set() else "has failed"
            log.warning("task %s %s: its process %s", task.id, state, ending)
            # The thread stays busy meanwhile, so that the start does not count towards the timeout of the next task.
            child = self._replace(child)
            return Failed(f"ProcessDied: the handler's process {ending}")
        finally:
            self._idle.put(child)

    def _replace(self, child: Child) -> Child:
        """Replaces a dead child. The result is dead too only if the worker is ending."""
        if self._is_stopping():
            return child
        try:
            self._children.remove(child)
            child = self._spawn()
            self._load(child)
        except Exception as error:
            self._fault = self._fault or error
        return child

    def _spawn(self) -> Child:
        child = Child(self._setup, self._handle.connection.core.epoch)
        self._children.append(child)
        return child

    def _load(self, child: Child) -> bool:
        """Returns False if the worker ends first."""
        if child.load(self._is_stopping):
            return True
        ending = child.kill()
        # A SIGTERM for all processes kills a starting child, perhaps before the main thread has handled it.
        time.sleep(2 * STOP_POLL_INTERVAL_SECONDS)
        if self._is_stopping():
            return False
        raise RuntimeError(
            f"a process of the worker {ending} while starting; see its output. It must be able to import the handler "
            'and the main module: define the handler in a file, and call work under `if __name__ == "__main__":`'
        )

    def _close_children(self) -> None:
        close_all(self._children)
