"""The client for Sinew. Start with `connect`; the manual is docs/python.md in Sinew's repository."""

from ._aio import AsyncClient, AsyncHeld
from ._aio_queues import AsyncQueue
from ._aio_transaction import AsyncTransaction
from ._aio_worker import AsyncWorker
from ._cache import Cache
from ._changes import Changes
from ._client import Client, Held
from ._codecs import BYTES, JSON, Codec
from ._connect import connect
from ._counter import Counter
from ._decorators import transactional
from ._errors import (
    AlreadyCommitted,
    Closed,
    Compacted,
    Conflict,
    Denied,
    Error,
    FenceLost,
    JobFailed,
    LeaseLost,
    Outcome,
    QueueFull,
    TaskCancelled,
    TaskExists,
    TaskFailed,
    TaskNotFound,
    Timeout,
    Unavailable,
    Unsupported,
)
from ._jobs import Job, JobSettings, NewTask, Progress
from ._keys import KeyValue
from ._lease import Lease
from ._observer import Observer
from ._queue_base import QueueSettings
from ._queue_reports import Backlog, Schedule, TaskStatus
from ._queue_worker import QueueWorker
from ._queued_task import AsyncQueuedTask, QueuedTask
from ._queues import Queue
from ._registration import Registration
from ._task import AsyncTask, Later, PermanentFailure, Task
from ._transaction import Transaction
from ._watch import AsyncWatch, Event, Watch

__all__ = [
    "AlreadyCommitted",
    "AsyncClient",
    "AsyncHeld",
    "AsyncQueue",
    "AsyncQueuedTask",
    "AsyncTask",
    "AsyncTransaction",
    "AsyncWatch",
    "AsyncWorker",
    "BYTES",
    "Backlog",
    "Cache",
    "Changes",
    "Client",
    "Closed",
    "Codec",
    "Compacted",
    "Conflict",
    "Counter",
    "Denied",
    "Error",
    "Event",
    "FenceLost",
    "Held",
    "JSON",
    "Job",
    "JobFailed",
    "JobSettings",
    "KeyValue",
    "Later",
    "Lease",
    "LeaseLost",
    "NewTask",
    "Observer",
    "Outcome",
    "PermanentFailure",
    "Progress",
    "Queue",
    "QueueFull",
    "QueueSettings",
    "QueueWorker",
    "QueuedTask",
    "Registration",
    "Schedule",
    "Task",
    "TaskCancelled",
    "TaskExists",
    "TaskFailed",
    "TaskNotFound",
    "TaskStatus",
    "Timeout",
    "Transaction",
    "Unavailable",
    "Unsupported",
    "Watch",
    "connect",
    "transactional",
]
