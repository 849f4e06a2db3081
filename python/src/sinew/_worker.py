"""Runs the tasks that the worker of the Rust client receives, in threads.

Invariant: a handler that ignores the end of its run keeps neither a slot nor `work` for more than a grace period.
"""

import inspect
import math
import sys
import threading
import traceback
from dataclasses import dataclass
from time import monotonic

from . import _core
from ._blocking import Ended, finish, wait
from ._codecs import Codec
from ._connection import Handle
from ._errors import Closed, Error
from ._logs import log
from ._task import QueueHandler, Report, Task, Unusable, handle, send
from ._transaction import Transaction

STOP_POLL_INTERVAL_SECONDS = 0.1
# With this many more abandoned threads than `parallel`, the worker fails, so that its supervisor restarts it.
HANGING_THREADS_MAX = 16


@dataclass
class Running:
    run: _core.Run
    abandon_at: float = math.inf


class Worker:
    """Only the worker of a queue has a codec."""

    # How long a handler may take to return after its run was stopped.
    STOP_GRACE_SECONDS = 5.0

    def __init__(
        self, handle: Handle, handler: QueueHandler, parallel: int, stop: threading.Event, codec: Codec | None
    ) -> None:
        if inspect.iscoroutinefunction(handler) or inspect.isgeneratorfunction(handler):
            raise TypeError("this handler must be a plain function: only a queue without processes takes an async one")
        if parallel < 1:
            raise ValueError(f"parallel must be at least 1, not {parallel}")
        self._handle = handle
        self._handler = handler
        self._parallel = parallel
        self._stop = stop
        self._codec = codec
        self._lock = threading.Lock()
        # Only one idle thread waits for runs, so that a busy one can take many without a switch of threads.
        self._waiting = threading.Lock()
        # The threads that have a slot, with the run of each that is busy.
        self._threads: set[threading.Thread] = set()
        self._busy: dict[threading.Thread, Running] = {}
        self._hanging: list[threading.Thread] = []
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
            log.warning("waiting for %d running tasks; interrupt again to discard their results", len(self._busy))
            try:
                self._wait(core, working)
            except Error as error:
                raise interrupt from error
        finally:
            self._has_ended = True
            working.cancel()
            while threads := list(self._threads):
                threads[0].join(STOP_POLL_INTERVAL_SECONDS)
                self._abandon_hanging(core)
        if self._fault:
            raise self._fault

    def _wait(self, core: _core.Worker, working: _core.Call[object]) -> None:
        while True:
            self._abandon_hanging(core)
            self._drain_if_stopping(core)
            if wait(working, STOP_POLL_INTERVAL_SECONDS):
                working.result()
                return

    def _abandon_hanging(self, core: _core.Worker) -> None:
        for thread, running in list(self._busy.items()):
            if running.run.has_ended():
                running.abandon_at = min(running.abandon_at, monotonic() + self.STOP_GRACE_SECONDS)
            if monotonic() >= running.abandon_at:
                self._abandon(core, thread, running)

    def _abandon(self, core: _core.Worker, thread: threading.Thread, running: Running) -> None:
        with self._lock:
            if self._busy.get(thread) is not running:
                return
            del self._busy[thread]
            self._threads.remove(thread)
        frame = sys._current_frames().get(thread.ident or 0)
        stack = "".join(traceback.format_stack(frame)) if frame else ""
        log.warning("task %s was stopped, but its handler has not returned\n%s", running.run.fields[0], stack)
        self._hanging = [thread, *filter(threading.Thread.is_alive, self._hanging)]
        if len(self._hanging) >= self._parallel + HANGING_THREADS_MAX and not self._is_stopping():
            advice = "give their calls a timeout, or run them in processes"
            self._fault = RuntimeError(f"{len(self._hanging)} handlers have not returned from stopped runs: {advice}")
        self._drain_if_stopping(core)
        running.run.release()
        self._start_thread(core)

    def _is_stopping(self) -> bool:
        return self._stop.is_set() or self._fault is not None or self._has_ended

    def _drain_if_stopping(self, core: _core.Worker) -> bool:
        if is_stopping := self._is_stopping():
            core.drain()
        return is_stopping

    def _start_thread(self, core: _core.Worker) -> None:
        # Neither a hanging thread nor an idle one may keep the program from exiting.
        thread = threading.Thread(target=self._serve, args=[core], name="sinew task", daemon=True)
        with self._lock:
            if len(self._busy) == len(self._threads) < self._parallel:
                thread.start()
                self._threads.add(thread)

    def _serve(self, core: _core.Worker) -> None:
        thread = threading.current_thread()
        try:
            while (run := core.take() or self._next(core)) and self._run(core, run, thread):
                pass
        except Closed:
            # `work` raises this too.
            return
        except BaseException as error:
            self._fault = self._fault or error
        finally:
            with self._lock:
                self._threads.discard(thread)

    def _next(self, core: _core.Worker) -> _core.Run | None:
        """Returns None after the end of the worker."""
        with self._waiting:
            while not (run := core.take()) and finish(core.has_runs()):
                pass
        return run

    def _run(self, core: _core.Worker, run: _core.Run, thread: threading.Thread) -> bool:
        """Returns whether the thread still has its slot."""
        report = None
        with self._lock:
            self._busy[thread] = Running(run)
        try:
            if not (self._drain_if_stopping(core) or run.has_ended()):
                if len(self._threads) < self._parallel:
                    self._start_thread(core)
                report = self._execute(Task(*run.fields, Transaction(run.tx), Ended(run), self._is_stopping))
                if isinstance(report, Unusable):
                    self._fault = self._fault or TypeError(report.reason)
        finally:
            with self._lock:
                has_slot = self._busy.pop(thread, None) is not None
            # The report frees a slot, which a worker that is stopping must not fill.
            self._drain_if_stopping(core)
            send(run, report)
        return has_slot

    def _execute(self, task: Task) -> Report | None:
        """Returns None if the handler was not called."""
        return handle(task, self._handler, self._codec)
