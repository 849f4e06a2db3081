"""One run of a task: what its handler receives, and the report that its result or its exception becomes.

Invariant: whatever a handler or a codec does, there is a report that the server accepts, so a bad task fails alone.
"""

import asyncio
import inspect
import math
import signal
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from subprocess import CalledProcessError
from traceback import TracebackException
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeAlias, TypeVar

from . import _core
from ._aio_transaction import AsyncTransaction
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
Tx = TypeVar("Tx", Transaction, AsyncTransaction)
AnyTask = TypeVar("AnyTask", "Task[Any]", "AsyncTask[Any]")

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


class Later(Exception):
    """Raised by the task of a queue to run again after `delay` seconds. It uses up no attempt, and discards `tx`."""

    def __init__(self, delay: float) -> None:
        if math.isnan(delay):
            raise ValueError("the delay must be a number of seconds, not nan")
        super().__init__(delay)
        self.delay = delay


@dataclass(frozen=True)
class _Run(Generic[Tx, Payload]):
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
    tx: Tx
    """Commits atomically with the result. After a conflict, the task runs again without using up an attempt."""
    stop: threading.Event = field(default_factory=threading.Event)
    """Set when the result can no longer count, for example after a cancellation."""
    _is_draining: Callable[[], bool] = field(default=bool, repr=False, compare=False)

    @property
    def draining(self) -> bool:
        """Whether the worker is stopping. An exception then gives the task back, without using up an attempt."""
        return self._is_draining()


class Task(_Run[Transaction, Payload]):
    """One run of a task."""


class AsyncTask(_Run[AsyncTransaction, Payload]):
    """One run of a task, for an async handler. That is cancelled when `stop` is set."""


Handler: TypeAlias = Callable[[Task], Data | None]
QueueHandler: TypeAlias = Callable[[Task[Any]], Any]
AsyncHandler: TypeAlias = Callable[[AsyncTask[Any]], Awaitable[Any]]


class Done(NamedTuple):
    result: bytes
    changes: bytes | None = None
    """None if they are still in the transaction of the task."""


class Failed(NamedTuple):
    error: str
    is_final: bool = False


class Deferred(NamedTuple):
    delay: float


class Unusable(NamedTuple):
    """The handler cannot run any task."""

    reason: str


Report: TypeAlias = Done | Failed | Deferred | Unusable


def handle(task: Task, handler: QueueHandler, codec: Codec | None, errors: list[BaseException] | None = None) -> Report:
    """Calls the handler, and returns the report. Only a queue has a codec. A failure is also added to `errors`."""
    try:
        result = handler(task if codec is None else _decoded(task, codec))
        if result is not None and inspect.iscoroutine(result):
            result.close()
            return Unusable(
                "a plain function cannot return a coroutine: "
                "pass an async def function, or the queue of `await db.aio.queue(...)`"
            )
        return Done(_encoded(result, codec))
    except BaseException as error:
        return failure(task, error, codec, errors)


async def handle_async(
    task: AsyncTask,
    handler: AsyncHandler,
    codec: Codec,
    errors: list[BaseException] | None,
    is_cancelled: Callable[[], bool],
) -> Report:
    """Like `handle`, but raises an exit of the program, and whatever follows a cancellation."""
    try:
        result = handler(_decoded(task, codec))
        return Done(_encoded(await result if inspect.isawaitable(result) else result, codec))
    except BaseException as error:
        current = asyncio.current_task()
        # Before Python 3.13, `cancelling` stays set after the failure of a TaskGroup.
        is_loop_ending = isinstance(error, asyncio.CancelledError) and current and current.cancelling()
        if isinstance(error, KeyboardInterrupt | SystemExit) or is_cancelled() or is_loop_ending:
            task.tx._core.abort()
            raise
        report = _report_of(task, error, codec, errors)
        if _is_sigterm_of_subprocess(error):
            await asyncio.sleep(SIGNAL_WAIT_SECONDS)
        return report


def failure(
    task: Task, error: BaseException, codec: Codec | None, errors: list[BaseException] | None = None
) -> Failed | Deferred:
    report = _report_of(task, error, codec, errors)
    if _is_sigterm_of_subprocess(error):
        time.sleep(SIGNAL_WAIT_SECONDS)
    return report


def send(run: _core.Run, report: Report | None) -> None:
    """Ends a run. Without a report, its task is left to other workers."""
    match report:
        case Done(result, changes):
            run.succeed(result, changes)
        case Failed(error, is_final):
            run.fail(error, is_final)
        case Deferred(delay):
            run.defer(delay)
        case Unusable() | None:
            run.release()


def _report_of(
    task: Task | AsyncTask, error: BaseException, codec: Codec | None, errors: list[BaseException] | None
) -> Failed | Deferred:
    task.tx._core.abort()
    causes = _leaves(error)
    delays = [cause.delay for cause in causes if isinstance(cause, Later)]
    if len(delays) == len(causes) and codec is not None:
        return Deferred(max(delays))
    log.warning("task %s has failed in attempt %d", task.id, task.attempt, exc_info=error)
    if errors is not None:
        errors.append(error)
    cause = next((cause for cause in causes if not isinstance(cause, Later)), error)
    is_final = any(isinstance(cause, PermanentFailure) for cause in causes)
    return Failed(_describe(cause, with_traceback=codec is not None), is_final)


def _leaves(error: BaseException) -> list[BaseException]:
    """The exception itself, or those in a group, such as that of an `asyncio.TaskGroup`."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in _leaves(inner)]
    return [error]


def _is_sigterm_of_subprocess(error: BaseException) -> bool:
    return isinstance(error, CalledProcessError) and error.returncode in (-signal.SIGTERM, 128 + signal.SIGTERM)


def _decoded(task: AnyTask, codec: Codec) -> AnyTask:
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
