"""Runs the tasks that the worker of the Rust client receives, in threads."""

import inspect
import threading

from . import _core
from ._blocking import Ended, finish, wait
from ._codecs import Codec
from ._connection import Handle
from ._errors import Closed, Error
from ._logs import log
from ._task import Done, Failed, QueueHandler, Task, handle
from ._transaction import Transaction

STOP_POLL_INTERVAL_SECONDS = 0.1


class Worker:
    """Only the worker of a queue has a codec."""

    def __init__(
        self, handle: Handle, handler: QueueHandler, parallel: int, stop: threading.Event, codec: Codec | None
    ) -> None:
        if inspect.iscoroutinefunction(handler) or inspect.isgeneratorfunction(handler):
            raise TypeError("a handler cannot be a coroutine or a generator: call asyncio.run in a plain function")
        if parallel < 1:
            raise ValueError(f"parallel must be at least 1, not {parallel}")
        self._handle = handle
        self._handler = handler
        self._parallel = parallel
        self._stop = stop
        self._codec = codec
        self._lock = threading.Lock()
        self._threads: list[threading.Thread] = []
        self._busy = 0
        self._has_ended = False
        # What `work` raises after the running tasks are reported.
        self._fault: BaseException | None = None

    def work(self, name: str, *, follows: bool) -> None:
        is_queue = self._codec is not None
        core, working = _core.Worker.start(self._handle.for_write(), name, is_queue, follows, self._parallel)
        try:
            self._start_thread(core)
            self._wait(core, working)
        except (KeyboardInterrupt, SystemExit) as interrupt:
            self._fault = interrupt
            log.warning("waiting for %d running tasks; interrupt again to discard their results", self._busy)
            try:
                self._wait(core, working)
            except Error as error:
                raise interrupt from error
        finally:
            self._has_ended = True
            working.cancel()
            # A thread that starts another has listed it before it ends.
            for thread in self._threads:
                thread.join()
        if self._fault:
            raise self._fault

    def _wait(self, core: _core.Worker, working: _core.Call[object]) -> None:
        while True:
            self._drain_if_stopping(core)
            if wait(working, STOP_POLL_INTERVAL_SECONDS):
                working.result()
                return

    def _is_stopping(self) -> bool:
        return self._stop.is_set() or self._fault is not None or self._has_ended

    def _drain_if_stopping(self, core: _core.Worker) -> bool:
        if is_stopping := self._is_stopping():
            core.drain()
        return is_stopping

    def _start_thread(self, core: _core.Worker) -> None:
        # An idle thread must not keep a program from exiting if `work` itself runs in a daemon thread.
        thread = threading.Thread(target=self._serve, args=[core], name="sinew task", daemon=True)
        with self._lock:
            if self._busy == len(self._threads) < self._parallel:
                thread.start()
                self._threads.append(thread)

    def _serve(self, core: _core.Worker) -> None:
        try:
            while run := finish(core.next()):
                self._run(core, run)
        except Closed:
            # `work` raises this too.
            return
        except BaseException as error:
            self._fault = self._fault or error

    def _run(self, core: _core.Worker, run: _core.Run) -> None:
        report = None
        with self._lock:
            self._busy += 1
        try:
            if not (self._drain_if_stopping(core) or run.has_ended()):
                if len(self._threads) < self._parallel:
                    self._start_thread(core)
                report = self._execute(Task(*run.fields, Transaction(run.tx), Ended(run)))
        finally:
            with self._lock:
                self._busy -= 1
            # The report frees a slot, which a worker that is stopping must not fill.
            self._drain_if_stopping(core)
            match report:
                case Done(result, changes):
                    run.succeed(result, changes)
                case Failed(error, is_final):
                    run.fail(error, is_final)
                case None:
                    run.release()

    def _execute(self, task: Task) -> Done | Failed | None:
        """Returns None if the handler was not called."""
        return handle(task, self._handler, self._codec)
