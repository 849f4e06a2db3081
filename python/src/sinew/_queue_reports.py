"""What the cluster reports about a queue, its tasks and its schedules.

Invariant: programs unpack `Backlog` and `TaskStatus`, so further details are attributes, and not items.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from ._codecs import Codec, decode_result

if TYPE_CHECKING:
    from ._core import _Backlog, _Schedule, _Status


class _Counts(NamedTuple):
    ready: int
    delayed: int
    running: int
    failed: int
    oldest_age: float
    """For how many seconds the oldest ready task has been due, or 0."""


class Backlog(_Counts):
    """The numbers of a queue's tasks, at one revision."""

    retrying: int = 0
    """Those of the delayed tasks that have used up an attempt."""
    workers: int | None = None
    """The connected workers; None before cluster version 7."""

    def __repr__(self) -> str:
        return _with_attributes(super().__repr__(), vars(self))


class _Items(NamedTuple):
    id: str
    state: str
    """`ready`, `delayed`, `running`, `committed`, `failed` or `cancelled`."""
    payload: Any
    result: Any
    """None unless the task is committed."""
    error: str
    """That of the last failed run."""
    traceback: str
    failures: int
    """The runs that have failed or were lost."""


class TaskStatus(_Items):
    """A task at one revision. A payload or result that the codec cannot decode is left as bytes."""

    conflicts: int = 0
    """The runs that were repeated because a key that they had read was changed."""
    retrying: bool = False
    """Whether it is delayed, and has used up an attempt."""
    replaced: bool = False
    """Whether it is running, and a replacement waits for the end of that run."""
    key: str | None = None
    added: datetime | None = None
    due: datetime | None = None
    """None once it has finished."""
    started: datetime | None = None
    """When its current or last run began."""
    worker: str | None = None
    """That of this run, as `HOST:PID`."""

    def __repr__(self) -> str:
        return _with_attributes(super().__repr__(), {name: value for name, value in vars(self).items() if value})


class Schedule(NamedTuple):
    """A schedule of a queue."""

    name: str
    next: datetime | None
    """When it adds its next task."""
    skipped: int
    """The times that got no task, because the cluster was unavailable or the queue was full."""


def backlog_of(raw: "_Backlog") -> Backlog:
    counts, retrying, workers = raw
    backlog = Backlog(*counts)
    vars(backlog).update(retrying=retrying, workers=workers)
    return backlog


def status_of(raw: "_Status", codec: Codec) -> TaskStatus:
    """Decodes the payload and the result."""
    id, state, payload, result, error, traceback, failures = raw[0]
    conflicts, retrying, replaced, key, added, due, started, worker = raw[1]
    decoded = None if result is None else _decoded_or_raw(lambda data: decode_result(codec, data), result)
    status = TaskStatus(id, state, _decoded_or_raw(codec.decode, payload), decoded, error, traceback, failures)
    vars(status).update(conflicts=conflicts, retrying=retrying, replaced=replaced, key=key, worker=worker)
    vars(status).update(added=_time(added), due=_time(due), started=_time(started))
    return status


def schedule_of(raw: "_Schedule") -> Schedule:
    name, next, skipped = raw
    return Schedule(name, _time(next), skipped)


def _time(timestamp: float | None) -> datetime | None:
    return None if timestamp is None else datetime.fromtimestamp(timestamp, UTC)


def _with_attributes(of_tuple: str, attributes: dict[str, Any]) -> str:
    return of_tuple.removesuffix(")") + "".join(f", {name}={value!r}" for name, value in attributes.items()) + ")"


def _decoded_or_raw(decode: Callable[[bytes], Any], data: bytes) -> Any:
    """A malformed task must not prevent its own inspection, or the listing of others."""
    try:
        return decode(data)
    except Exception:
        return data
