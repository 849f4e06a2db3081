"""Waits for the calls of the Rust client in a coroutine, without a thread.

Invariant: whatever a cancelled call has acquired is released, and a release continues if its caller is cancelled.
"""

import asyncio
import contextvars
from collections.abc import AsyncIterable, AsyncIterator, Coroutine, Generator
from contextlib import suppress
from time import monotonic
from typing import Any, Generic, TypeVar
from weakref import WeakKeyDictionary

from . import _core, _logs
from ._blocking import CLEANUP_SECONDS_MAX

T = TypeVar("T")
R = TypeVar("R", covariant=True)


async def complete(call: _core.Call[T]) -> T:
    """Waits for the result. Cancelling the task cancels the call."""
    try:
        await completion(call)
    except asyncio.CancelledError:
        if cleanup := call.cancel():
            await _linger(cleanup)
        raise
    return call.result()


async def release(call: _core.Call[object] | None, *, is_cancelled: bool = False) -> None:
    """Waits for a release, but only briefly once the task is cancelled."""
    if call is None:
        return
    try:
        await (_linger(call) if is_cancelled else completion(call))
    except asyncio.CancelledError:
        await _linger(call)
        raise
    if call.wait(0):
        call.result()


async def completion(call: _core.Call[object]) -> None:
    if not _logs.is_forwarding:
        _logs.start_forwarding()
    loop = asyncio.get_running_loop()
    waiters = _waiters.get(loop) or _waiters.setdefault(loop, _Waiters(loop))
    number = call.notify(waiters.mailbox)
    waiters.futures[number] = future = loop.create_future()
    try:
        await future
    finally:
        del waiters.futures[number]


async def _linger(call: _core.Call[object]) -> None:
    """Waits in a task that is already cancelled. Some frameworks cancel it again at each `await`."""
    deadline = monotonic() + CLEANUP_SECONDS_MAX
    while not call.wait(0) and (left := deadline - monotonic()) > 0:
        with suppress(asyncio.CancelledError, TimeoutError):
            async with asyncio.timeout(left):
                await completion(call)


class _Waiters:
    """The coroutines of one loop that wait for calls. It has no reference to an idle loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.mailbox = _core.Mailbox()
        self.futures: dict[int, asyncio.Future[None]] = {}
        # The loop would otherwise keep the context of the first caller.
        contextvars.Context().run(loop.add_reader, self.mailbox.fileno(), self._wake)

    def _wake(self) -> None:
        for number in self.mailbox.take() or ():
            future = self.futures.get(number)
            if future is not None and not future.done():
                future.set_result(None)


_waiters: WeakKeyDictionary[asyncio.AbstractEventLoop, _Waiters] = WeakKeyDictionary()


class Opening(Coroutine[Any, Any, R], Generic[R]):
    """A coroutine that opens a resource. `async with` and `async for` also close it."""

    def __init__(self, steps: Coroutine[Any, Any, R]) -> None:
        self._steps = steps
        self._resource: Any = None

    def send(self, value: Any, /) -> Any:
        return self._steps.send(value)

    def throw(self, *error: Any) -> Any:
        return self._steps.throw(*error)

    def close(self) -> None:
        self._steps.close()

    def __await__(self) -> Generator[Any, None, R]:
        return self._steps.__await__()

    async def __aenter__(self) -> R:
        self._resource = resource = await self._steps
        await self._resource.__aenter__()
        return resource

    async def __aexit__(self, *error: object) -> None:
        await self._resource.__aexit__(*error)

    async def __aiter__(self: "Opening[AsyncIterable[T]]") -> AsyncIterator[T]:
        async with self as items:
            async for item in items:
                yield item
