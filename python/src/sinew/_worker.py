"""A worker: one thread reads the `Work` stream, and a pool of threads runs the tasks.

Invariant: it requests only as many tasks as it has free threads. A run is listed in each new `Hello`, and its report is
resent, until the server acknowledges or stops it. A lost fence or a missing permission for the job ends the worker,
and is not charged to its tasks.
"""

import inspect
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from ._codecs import Codec
from ._connection import after, log
from ._ended import Ended
from ._endpoint import Endpoint, Metadata
from ._errors import Error, Outcome, Unavailable
from ._keys import Data, encode
from ._options import Options
from ._proto import Message, pb
from ._stream import Stream
from ._task import QueueHandler, Task, handle, run_of
from ._transaction import Transactions

STOP_POLL_INTERVAL_SECONDS = 0.1
REOPEN_DELAY_SECONDS = 0.2


class Worker(Stream):
    def __init__(
        self,
        transactions: Transactions,
        options: Options,
        job: str,
        handler: QueueHandler,
        parallel: int,
        stop: threading.Event,
        codec: Codec | None = None,
    ) -> None:
        if inspect.iscoroutinefunction(handler) or inspect.isgeneratorfunction(handler):
            raise TypeError("a handler cannot be a coroutine or a generator: call asyncio.run in a plain function")
        super().__init__(transactions.connection, "Jobs/Work")
        self._transactions, self._options, self._job, self._handler = transactions, options, job, handler
        self._parallel, self._stop = parallel, stop
        self._codec = codec
        self._pool = ThreadPoolExecutor(parallel, "sinew task")
        # A stopped run occupies its thread until the handler returns.
        self._busy = 0
        self._runs: dict[tuple[int, int], Task] = {}
        self._reports: dict[tuple[int, int], Message] = {}
        self._epoch = self._connection.epoch
        self._has_ended = False
        self._follows = False
        # Whether a member has accepted the current stream, and whether this side has ended its requests.
        self._is_open = False
        self._is_half_closed = False
        # What `work` raises after the running tasks are reported.
        self._fault: BaseException | None = None

    def work(self, follow: bool) -> None:
        if follow and self._created(f"sinew-jobs/-/cron/{self._job}"):
            self._follows = not self._created(f"sinew-jobs/-/job/{self._job}")
        try:
            self._start()
            self._wait()
        except (KeyboardInterrupt, SystemExit) as interrupt:
            self._fault = interrupt
            log.warning("waiting for %d running tasks; interrupt again to discard their results", self._busy)
            try:
                self._wait()
            except Error as error:
                raise interrupt from error
        finally:
            self.close()
            for task in self._runs.values():
                task.stop.set()
            self._pool.shutdown()
        if self._fault:
            raise self._fault

    def _wait(self) -> None:
        with self._changed:
            while not self._error and (self._busy or not self._is_stopping()):
                self._changed.wait(STOP_POLL_INTERVAL_SECONDS)
            if not self._changed.wait_for(self._try_to_leave, self._options.timeout) and self._reports:
                raise Unavailable(f"{len(self._reports)} reports of the worker got no response", Outcome.UNKNOWN)
            if self._error and not self._has_ended:
                raise self._error

    def _is_stopping(self) -> bool:
        return self._stop.is_set() or self._fault is not None

    def _try_to_leave(self) -> bool:
        """Reads the stream to its end, because a task may be on its way. The next stream releases such a task."""
        if self._is_open and not self._reports:
            self._half_close()
        return self._error is not None or not (self._is_open or self._reports)

    def _half_close(self) -> None:
        self._is_half_closed = True
        self._requests.put(None)

    def _follow(self, closed: Ended) -> None:
        try:
            while not closed.is_set():
                self._connection.run(
                    lambda at, sent, _: self._attempt(at, sent, closed), math.inf, self._options.for_write, stop=closed
                )
                closed.wait(REOPEN_DELAY_SECONDS)
        except Error as error:
            if self._follows and error.status == "NOT_FOUND":
                self._has_ended = True
            raise

    def _attempt(self, endpoint: Endpoint, metadata: Metadata, closed: Ended) -> None:
        try:
            super()._attempt(endpoint, metadata, closed)
        except Unavailable:
            # An end that this side has requested is no reason to leave the member.
            if not self._is_half_closed:
                raise
        finally:
            with self._changed:
                self._is_open = False
                self._is_half_closed = False
                self._changed.notify_all()

    def _opening(self) -> list[Message]:
        # In a new history, the same number and token can belong to another run.
        if self._epoch != self._connection.epoch:
            self._epoch = self._connection.epoch
            self._forget_all()
        return [pb.WorkRequest(hello={"job": self._job, "held": self._held()}), *self._reports.values()]

    def _on_open(self, call: Any) -> None:
        # For a schedule, this waits for its next job.
        call.initial_metadata()
        with self._changed:
            self._is_open = True
            self._request_tasks(self._parallel - self._busy)

    def _request_tasks(self, count: int) -> None:
        if self._is_open and not self._is_stopping():
            self._requests.put(pb.WorkRequest(ready={"more": count}))

    def _receive(self, response: Message) -> None:
        match response.WhichOneof("is"):
            case "task" if self._is_stopping():
                self._report(response.task.run, pb.WorkRequest(release=response.task.run))
            case "task":
                given, tx = response.task, self._transactions.begin(self._options)
                task = Task(given.id, given.run.task, given.run.token, given.tries + 1, given.payload, given.target, tx)
                self._runs[task.number, task.token] = task
                self._busy += 1
                self._pool.submit(self._execute, task)
            case "outcome":
                self._on_outcome(response.outcome)
            case "stop":
                self._forget(response.stop)
            case "ended" if self._follows:
                self._forget_all()
                self._half_close()
            case "ended":
                self._has_ended = True
                self.close()

    def _held(self) -> list[Message]:
        return [pb.Run(task=number, token=token) for number, token in self._runs.keys() | self._reports.keys()]

    def _report(self, run: Message, report: Message) -> None:
        self._reports[run.task, run.token] = report
        self._requests.put(report)

    def _on_outcome(self, outcome: Message) -> None:
        task = self._runs.get((outcome.run.task, outcome.run.token))
        if task and not outcome.counts:
            hint = "a key that it read may have changed; see the status of the task"
            log.warning("the report of task %s was refused in attempt %d: %s", task.id, task.attempt, hint)
        self._forget(outcome.run)

    def _forget_all(self) -> None:
        for run in self._held():
            self._forget(run)

    def _forget(self, run: Message) -> None:
        self._reports.pop((run.task, run.token), None)
        if task := self._runs.pop((run.task, run.token), None):
            task.stop.set()
            self._transactions.end(task.tx)

    def _execute(self, task: Task) -> None:
        run = run_of(task)
        report = self._handle(task)
        with self._changed:
            self._busy -= 1
            if not task.stop.is_set():
                self._report(run, report)
            self._request_tasks(1)

    def _created(self, key: Data) -> int:
        """The create revision of a key, or 0."""
        request = pb.RangeRequest(key=encode(key), keys_only=True)
        found = self._connection.call("KV/Range", request, after(self._options.timeout)).kvs
        return int(found[0].create_revision) if found else 0

    def _handle(self, task: Task) -> Message:
        return handle(task, self._handler, self._codec)
