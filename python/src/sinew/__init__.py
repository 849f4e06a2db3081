"""The client for Sinew. Start with `connect`; the manual is docs/python.md in Sinew's repository."""

from ._aio import AsyncClient, AsyncHeld, AsyncWatch
from ._aio_transaction import AsyncTransaction
from ._cache import Cache
from ._changes import Changes
from ._client import Client, Held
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
    Timeout,
    Unavailable,
    Unsupported,
)
from ._jobs import Job, JobSettings, NewTask, Progress
from ._keys import KeyValue
from ._lease import Lease
from ._observer import Observer
from ._registration import Registration
from ._transaction import Transaction
from ._watch import Event, Watch
from ._worker import PermanentFailure, Task

__all__ = [
    "AlreadyCommitted",
    "AsyncClient",
    "AsyncHeld",
    "AsyncTransaction",
    "AsyncWatch",
    "Cache",
    "Changes",
    "Client",
    "Closed",
    "Compacted",
    "Conflict",
    "Counter",
    "Denied",
    "Error",
    "Event",
    "FenceLost",
    "Held",
    "Job",
    "JobFailed",
    "JobSettings",
    "KeyValue",
    "Lease",
    "LeaseLost",
    "NewTask",
    "Observer",
    "Outcome",
    "PermanentFailure",
    "Progress",
    "Registration",
    "Task",
    "Timeout",
    "Transaction",
    "Unavailable",
    "Unsupported",
    "Watch",
    "connect",
    "transactional",
]
