"""A worker: one thread reads the `Work` stream, and a pool of threads runs the tasks.

Invariant: it requests only as many tasks as it has free threads. A run is listed in each new `Hello`, and its report is
resent, until the server acknowledges or stops it.
"""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import TypeAlias

from ._connection import log
from ._errors import Outcome, Unavailable
from ._keys import Data, encode, is_created_at
from ._options import Options
from ._proto import Message, pb
from ._stream import Stream
from ._transaction import Transaction, Transactions

# A report above the server's request limit would end the stream, instead of failing its task.
REPORT_BYTES_MAX = 1_400_000
ERROR_CHARACTERS_MAX = 1000
STOP_POLL_INTERVAL_SECONDS = 0.1


class PermanentFailure(Exception):
    """Raised by a task to fail without a retry."""


@dataclass(frozen=True)
class Task:
    """One run of a task."""

    id: str
    """The same in every run: an idempotency key."""
    number: int
    token: int
    """Higher in every run: a fencing token."""
    attempt: int
    """1 in the first run."""
    payload: bytes
    target: str
    tx: Transaction
    """Commits atomically with the result. After a conflict, the task is retried."""
    stop: threading.Event = field(default_factory=threading.Event)
    """Set when the result can no longer count, for example after a cancellation."""


Handler: TypeAlias = Callable[[Task], Data | None]


class Worker(Stream):
    def __init__(
        self,
        transactions: Transactions,
        options: Options,
        job: str,
        handler: Handler,
        parallel: int,
        stop: threading.Event,
    ) -> None:
        super().__init__(transactions.connection, "Jobs/Work")
        self._transactions, self._options, self._job, self._handler = transactions, options, job, handler
        self._parallel, self._stop = parallel, stop
        self._pool = ThreadPoolExecutor(parallel, "sinew task")
        # A stopped run occupies its thread until the handler returns.
        self._busy = 0
        self._runs: dict[tuple[int, int], Task] = {}
        self._reports: dict[tuple[int, int], Message] = {}
        self._has_ended = False

    def work(self) -> None:
        self._start()
        try:
            with self._changed:
                while not self._error and (self._busy or not self._stop.is_set()):
                    self._changed.wait(STOP_POLL_INTERVAL_SECONDS)
                if not self._changed.wait_for(lambda: self._error or not self._runs, self._options.timeout):
                    raise Unavailable(f"{len(self._runs)} reports of the worker got no response", Outcome.UNKNOWN)
                if self._error and not self._has_ended:
                    raise self._error
        finally:
            self.close()
            for task in self._runs.values():
                task.stop.set()
            self._pool.shutdown()

    def _opening(self) -> list[Message]:
        held = [{"task": number, "token": token} for number, token in self._runs]
        free = 0 if self._stop.is_set() else self._parallel - self._busy
        hello = pb.WorkRequest(hello={"job": self._job, "held": held})
        return [hello, *self._reports.values(), pb.WorkRequest(ready={"more": free})]

    def _receive(self, response: Message) -> None:
        match response.WhichOneof("is"):
            case "task" if self._stop.is_set():
                self._requests.put(pb.WorkRequest(release=response.task.run))
            case "task":
                given, tx = response.task, self._transactions.begin(self._options)
                task = Task(given.id, given.run.task, given.run.token, given.tries + 1, given.payload, given.target, tx)
                self._runs[task.number, task.token] = task
                self._busy += 1
                self._pool.submit(self._execute, task)
            case "outcome":
                if not response.outcome.counts:
                    log.warning("the report of task %d of %s was refused", response.outcome.run.task, self._job)
                self._forget(response.outcome.run)
            case "stop":
                self._forget(response.stop)
            case "ended":
                self._has_ended = True
                self.close()

    def _forget(self, run: Message) -> None:
        self._reports.pop((run.task, run.token), None)
        if task := self._runs.pop((run.task, run.token), None):
            task.stop.set()
            self._transactions.end(task.tx)

    def _execute(self, task: Task) -> None:
        run = pb.Run(task=task.number, token=task.token)
        try:
            report = self._done(run, self._handler(task), task.tx)
        except BaseException as error:
            log.warning("task %s has failed", task.id, exc_info=True)
            text = f"{type(error).__name__}: {error}"[:ERROR_CHARACTERS_MAX].encode(errors="replace").decode()
            report = pb.WorkRequest(failed={"run": run, "error": text, "final": isinstance(error, PermanentFailure)})
        with self._changed:
            self._busy -= 1
            if not task.stop.is_set():
                self._reports[task.number, task.token] = report
                self._requests.put(report)
            if not self._stop.is_set():
                self._requests.put(pb.WorkRequest(ready={"more": 1}))

    def _done(self, run: Message, result: Data | None, tx: Transaction) -> Message:
        commit = tx._finish()
        conditions = [*commit.compare, *(is_created_at(*fence) for fence in self._options.fences)]
        result = b"" if result is None else encode(result)
        done = pb.Done(run=run, result=result, conditions=conditions, changes=commit.success)
        if done.ByteSize() > REPORT_BYTES_MAX:
            raise PermanentFailure(f"the result and the changes exceed {REPORT_BYTES_MAX} bytes: store them elsewhere")
        return pb.WorkRequest(done=done)
