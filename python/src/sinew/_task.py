"""One run of a task: what its handler receives, and the report that its result or its exception becomes.

Invariant: whatever a handler or a codec does, there is a report that the server accepts, so a bad task fails alone.
"""

import inspect
import signal
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from subprocess import CalledProcessError
from traceback import TracebackException
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeAlias, TypeVar

from ._codecs import Codec
from ._keys import Data, encode
from ._logs import log
from ._transaction import Transaction

# The standard library has defaults for type variables only since Python 3.13.
if TYPE_CHECKING:
    import typing_extensions

    Payload = typing_extensions.TypeVar("Payload", default=bytes)
else:
    Payload = TypeVar("Payload")

# The server keeps this much of an error.
ERROR_BYTES_MAX = 4096
SUMMARY_CHARACTERS_MAX = 1000
# The limit for each message or frame of a traceback.
PART_BYTES_MAX = 1024
# A supervisor may signal a handler's subprocess and its worker together. That failure waits this long, so that the
# worker is known to be stopping.
SIGNAL_WAIT_SECONDS = 0.2


class PermanentFailure(Exception):
    """Raised by a task to fail without a retry."""


@dataclass(frozen=True)
class Task(Generic[Payload]):
    """One run of a task."""

    id: str
    """The same in every run: an idempotency key."""
    number: int
    token: int
    """Higher in every run: a fencing token."""
    attempt: int
    """From 1. A run after a conflict or an interruption has the number of the one before."""
    payload: Payload
    """Bytes, or what the codec of a queue has decoded."""
    target: str
    tx: Transaction
    """Commits atomically with the result. After a conflict, the task runs again without using up an attempt."""
    stop: threading.Event = field(default_factory=threading.Event)
    """Set when the result can no longer count, for example after a cancellation."""
    _is_draining: Callable[[], bool] = field(default=bool, repr=False, compare=False)

    @property
    def draining(self) -> bool:
        """Whether the worker is stopping. An exception then gives the task back, without using up an attempt."""
        return self._is_draining()


Handler: TypeAlias = Callable[[Task], Data | None]
QueueHandler: TypeAlias = Callable[[Task[Any]], Any]


class Done(NamedTuple):
    result: bytes
    changes: bytes | None = None
    """None if they are still in the transaction of the task."""


class Failed(NamedTuple):
    error: str
    is_final: bool = False


class Unusable(NamedTuple):
    """The handler cannot run any task."""

    reason: str


Report: TypeAlias = Done | Failed | Unusable


def handle(task: Task, handler: QueueHandler, codec: Codec | None) -> Report:
    """Calls the handler, and returns the report. Only a queue has a codec."""
    try:
        result = handler(task if codec is None else _decoded(task, codec))
        if result is not None and inspect.iscoroutine(result):
            result.close()
            return Unusable("a handler cannot return a coroutine: call asyncio.run in a plain function")
        return Done(_encoded(result, codec))
    except BaseException as error:
        return failure(task, error, codec)


def failure(task: Task, error: BaseException, codec: Codec | None) -> Failed:
    task.tx._core.abort()
    log.warning("task %s has failed in attempt %d", task.id, task.attempt, exc_info=error)
    if isinstance(error, CalledProcessError) and error.returncode in (-signal.SIGTERM, 128 + signal.SIGTERM):
        time.sleep(SIGNAL_WAIT_SECONDS)
    return Failed(_describe(error, with_traceback=codec is not None), isinstance(error, PermanentFailure))


def _decoded(task: Task, codec: Codec) -> Task[Any]:
    try:
        return replace(task, payload=codec.decode(task.payload))
    except Exception as error:
        raise PermanentFailure(f"the payload cannot be decoded: {error}") from error


def _encoded(result: Any, codec: Codec | None) -> bytes:
    if result is None:
        return b""
    if codec is None:
        if not isinstance(result, str | bytes):
            raise PermanentFailure(f"the result of a handler must be str, bytes or None, not {type(result).__name__}")
        return encode(result)
    try:
        return encode(codec.encode(result))
    except Exception as error:
        raise PermanentFailure(f"the result cannot be encoded: {error}") from error


def _describe(error: BaseException, *, with_traceback: bool) -> str:
    """With a traceback, the first line is the summary, and the others are as much of its end as fits."""
    # Unlike `str`, this tolerates an exception that cannot be formatted.
    details = TracebackException.from_exception(error)
    summary = f"{type(error).__name__}: {details}"[:SUMMARY_CHARACTERS_MAX].encode(errors="replace")
    if not with_traceback:
        return summary.decode()
    first_line = _shortened(b" ".join(summary.splitlines()) + b"\n")
    # A long message must not displace the frames.
    traceback = b"".join(_shortened(part.encode(errors="replace")) for part in details.format())
    return (first_line + traceback[len(first_line) - ERROR_BYTES_MAX :]).decode(errors="ignore")


def _shortened(part: bytes) -> bytes:
    return part if len(part) <= PART_BYTES_MAX else part[:PART_BYTES_MAX] + b"...\n"
