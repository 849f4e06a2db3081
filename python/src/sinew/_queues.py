"""Opens, fills, inspects and controls queues. `_queued_task` follows one task, and `_queue_worker` runs them.

Invariant: a task is added only by a transaction, so it has the fences of a commit, and a lost response is settled.
"""

import math
import secrets
import threading
import time
from collections.abc import Coroutine, Iterator
from functools import partial
from typing import Any, NamedTuple, TypedDict, overload

from . import _queue_worker
from ._aio_transaction import AsyncTransaction, AsyncTransactor
from ._codecs import Codec
from ._connection import Kind, after
from ._decorators import Transactor
from ._fork import reset_in_child
from ._jobs import Job, duration_ms
from ._options import Options
from ._proto import Message, pb
from ._queued_task import QueuedTask, TaskStatus, requiring_queues, status_of
from ._task import QueueHandler
from ._transaction import Transaction, Transactions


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

    def __init__(self, transactions: Transactions, options: Options, name: str, codec: Codec) -> None:
        self.name = name
        self._transactions = transactions
        self._options = options
        self._codec = codec
        self._job = Job(transactions.connection, name, options.timeout)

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

        The task is due after `delay` seconds. While the queue keeps a task with this `id`, nothing is added.
        """

        def add_to(blocking: Transaction) -> QueuedTask:
            blocking._add_task(addition)
            return task

        if not hasattr(tx, "transact"):
            raise TypeError("pass a transaction or a client as the first argument of add, and then the payload")
        task = self.task(_ids.next() if id is None else id)
        # A delay that was computed from a point in time may have passed.
        delay_ms = max(math.ceil(delay * 1000), 0)
        addition = pb.TaskAddition(queue=self.name, id=task.id, payload=self._codec.encode(payload), delay_ms=delay_ms)
        if isinstance(tx, AsyncTransaction):
            tx._write(partial(tx._blocking._add_task, addition))
            return task
        return tx.transact(add_to)

    def task(self, id: str) -> QueuedTask:
        """Refers to a task that any process has added."""
        return QueuedTask(self._transactions.connection, self._options.timeout, self._codec, self.name, id)

    def work(
        self, handler: QueueHandler, *, parallel: int = 1, processes: int = 0, stop: threading.Event | None = None
    ) -> None:
        """Runs tasks in `parallel` threads, or in child `processes`, until `stop` is set or the queue is removed.

        In the main thread, SIGTERM sets `stop`. Running tasks are finished first.
        """
        _queue_worker.work(
            self._transactions, self._options, self.name, self._codec, handler, parallel, processes, stop
        )

    def backlog(self) -> Backlog:
        """Counts the tasks, without reading them."""
        [counts] = self._call("Queues/Backlog", pb.BacklogRequest(queue=self.name), Kind.READ).queues
        return Backlog(counts.ready, counts.delayed, counts.running, counts.failed, counts.oldest_age_ms / 1000)

    def failed(self) -> Iterator[TaskStatus]:
        """The failed tasks. Pages are read as the iterator advances."""
        request = pb.ListFailedRequest(queue=self.name)
        while True:
            page = self._call("Queues/ListFailed", request, Kind.READ)
            for task in page.tasks:
                yield status_of(task, self._codec)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    def retry_failed(self) -> None:
        """Makes all failed tasks ready again, in the background."""
        self._job.retry()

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
        request = pb.OpenQueueRequest(queue=self.name, settings=_settings(dict(settings)))
        self._call("Queues/Open", request, Kind.IDEMPOTENT_WRITE)

    def _call(self, method: str, request: Message, kind: Kind) -> Message:
        with requiring_queues():
            return self._transactions.connection.call(method, request, after(self._options.timeout), kind=kind)


class _Ids:
    """Generates ascending IDs, because the tasks of one millisecond start in the order of their IDs."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last_ns = 0
        reset_in_child(self)

    def next(self) -> str:
        suffix = secrets.token_hex(8)
        with self._lock:
            self._last_ns = max(time.time_ns(), self._last_ns + 1)
            return f"{self._last_ns:016x}{suffix}"

    def _after_fork(self) -> None:
        self._lock = threading.Lock()


_ids = _Ids()


def _settings(given: dict[str, Any]) -> Message:
    fields = {}
    for name, value in given.items():
        if name not in QueueSettings.__annotations__:
            raise ValueError(f"a queue has no setting {name}: use {', '.join(QueueSettings.__annotations__)}")
        # 0 does not mean "unlimited": the server would keep the current value.
        if value < 0 or (value == 0 and name not in ("pause", "keep")):
            raise ValueError(f"the setting {name} must be positive, not {value}")
        if name in ("pause", "timeout", "keep"):
            fields[f"{name}_ms"] = duration_ms(value)
        else:
            fields[name] = value
    return pb.QueueSettings(**fields)
