"""Runs blocking calls for coroutines.

Invariant: no wait for a lock or a change occupies the pool of requests, and no release queues behind it.
"""

import asyncio
import contextvars
import os
import threading
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Generator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, ExitStack
from typing import Any, Generic, TypeVar

from ._errors import Unavailable
from ._signal import Signal

T = TypeVar("T")
R = TypeVar("R", covariant=True)

REQUEST_THREADS_MAX = 64
# How long a cancelled task waits for a release, because its program may close the client next.
CLEANUP_SECONDS_MAX = 1.0

# By process ID, because a child inherits a pool without its threads.
_pools: dict[int, ThreadPoolExecutor] = {}


async def request(function: Callable[[], T], timeout: float) -> T:
    """Calls a function in the pool, within `timeout` or never. Cancellation does not interrupt a running call."""
    process = os.getpid()
    pool = _pools.get(process) or _pools.setdefault(process, ThreadPoolExecutor(REQUEST_THREADS_MAX, "sinew aio"))
    future = pool.submit(contextvars.copy_context().run, function)
    try:
        await _wait(future, timeout)
    finally:
        is_withdrawn = future.cancel()
    if is_withdrawn:
        raise Unavailable(
            f"the call could not start within {timeout} s, because {REQUEST_THREADS_MAX} others were running: "
            "check the cluster, or make fewer calls at once"
        )
    if not future.done():
        await _wait(future, None)
    return future.result()


async def wait_in_thread(function: Callable[[threading.Event], T]) -> T:
    """Calls a function in its own thread, with an event that is set on cancellation."""
    cancelled = threading.Event()
    future = _spawn(lambda: function(cancelled))
    try:
        await _wait(future, None)
    finally:
        cancelled.set()
    return future.result()


async def release(function: Callable[[], object], *, is_cancelled: bool = False) -> None:
    """Calls a function in its own thread, which continues if the task is cancelled."""
    future = _spawn(function)
    try:
        await _wait(future, CLEANUP_SECONDS_MAX if is_cancelled else None)
    except asyncio.CancelledError:
        await _wait(future, CLEANUP_SECONDS_MAX)
        raise
    if future.done():
        future.result()


class Opening(Coroutine[Any, Any, R], Generic[R]):
    """A coroutine that opens a resource. `async with` and `async for` also close it.

    `create` runs in its own thread, and receives an event that is set on cancellation. If it still returns a resource,
    that is closed. `wrap` converts the resource to the result.
    """

    def __init__(self, create: Callable[[threading.Event], AbstractContextManager[T]], wrap: Callable[[T], R]) -> None:
        self._entered = ExitStack()
        self._steps = _open(create, wrap, self._entered)

    def send(self, value: Any, /) -> Any:
        return self._steps.send(value)

    def throw(self, *error: Any) -> Any:
        return self._steps.throw(*error)

    def close(self) -> None:
        self._steps.close()

    def __await__(self) -> Generator[Any, None, R]:
        return self._steps.__await__()

    async def __aenter__(self) -> R:
        return await self._steps

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        await release(self._entered.close, is_cancelled=isinstance(error, asyncio.CancelledError))

    async def __aiter__(self: "Opening[AsyncIterable[T]]") -> AsyncIterator[T]:
        async with self as items:
            async for item in items:
                yield item


async def _open(
    create: Callable[[threading.Event], AbstractContextManager[T]], wrap: Callable[[T], R], entered: ExitStack
) -> R:
    cancelled = threading.Event()
    future = _spawn(lambda: entered.enter_context(create(cancelled)))

    def discard() -> None:
        wait([future])
        entered.close()

    try:
        await _wait(future, None)
    except asyncio.CancelledError:
        cancelled.set()
        await release(discard, is_cancelled=True)
        raise
    except GeneratorExit:
        # The task is destroyed with its loop, and can no longer wait.
        cancelled.set()
        raise
    return wrap(future.result())


def _spawn(function: Callable[[], T]) -> Future[T]:
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name="sinew wait", daemon=True).start()
    return future


async def _wait(future: Future[T], timeout: float | None) -> None:
    """Unlike `asyncio.wrap_future`, this never cancels the future, and does not hang if it raises StopIteration."""
    finished = Signal()

    def notify(_: object) -> None:
        with finished:
            finished.notify_all()

    future.add_done_callback(notify)
    await finished.until(future.done, timeout)
