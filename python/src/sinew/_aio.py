"""The client for asyncio. It has no rules of its own: each method calls that of `Client` through `_threads`."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any, Self, SupportsInt, TypeVar

from ._aio_transaction import AsyncTransaction, AsyncTransactor, run
from ._cache import Cache
from ._errors import Closed
from ._keys import PAGE_KEYS_MAX, Data, KeyValue
from ._lock import POLL_INTERVAL_SECONDS
from ._observer import Observer
from ._registration import Registration
from ._threads import Opening, release, request
from ._transaction import warn_if_nested
from ._watch import Event, Watch

if TYPE_CHECKING:
    from ._client import Client, Held

T = TypeVar("T")


class AsyncClient(AsyncTransactor):
    """`Client.aio`, whose methods are like those of `Client`. A cancelled write has an unknown outcome."""

    def __init__(self, client: "Client") -> None:
        self._client = client

    def options(self, **options: Any) -> "AsyncClient":
        return AsyncClient(self._client.options(**options))

    async def get(self, key: Data, *, revision: int = 0) -> bytes | None:
        return await self._request(lambda: self._client.get(key, revision=revision))

    async def entry(self, key: Data, *, revision: int = 0) -> KeyValue | None:
        return await self._request(lambda: self._client.entry(key, revision=revision))

    def list(
        self, prefix: Data, *, revision: int = 0, limit: int | None = None, reverse: bool = False
    ) -> AsyncIterator[KeyValue]:
        return self._iterate(self._client.list(prefix, revision=revision, limit=limit, reverse=reverse))

    def range(
        self, start: Data, end: Data, *, revision: int = 0, limit: int | None = None, reverse: bool = False
    ) -> AsyncIterator[KeyValue]:
        return self._iterate(self._client.range(start, end, revision=revision, limit=limit, reverse=reverse))

    async def count(self, prefix: Data, *, revision: int = 0) -> int:
        return await self._request(lambda: self._client.count(prefix, revision=revision))

    async def put(self, key: Data, value: Data, *, lease: SupportsInt = 0) -> int:
        return await self._request(lambda: self._client.put(key, value, lease=lease))

    async def delete(self, key: Data, *, prefix: bool = False) -> int:
        return await self._request(lambda: self._client.delete(key, prefix=prefix))

    async def outcome(self, id: Data) -> int | None:
        return await self._request(lambda: self._client.outcome(id))

    async def leader(self, name: Data) -> KeyValue | None:
        return await self._request(lambda: self._client.leader(name))

    def lock(
        self, name: Data, *, value: Data = b"", ttl: int = 15, timeout: float | None = None
    ) -> Opening["AsyncHeld"]:
        """Waits for a lock. If the task is cancelled, it leaves the queue."""
        return Opening(lambda cancelled: self._client._lock(name, value, ttl, timeout, cancelled), AsyncHeld)

    def watch(self, key: Data, *, prefix: bool = False, start_revision: int = 0) -> Opening["AsyncWatch"]:
        return Opening(lambda _: self._client.watch(key, prefix=prefix, start_revision=start_revision), AsyncWatch)

    def cache(self, prefix: Data) -> Opening[Cache]:
        return Opening(lambda _: self._client.cache(prefix), lambda cache: cache)

    def observe(self, name: Data) -> Opening[Observer]:
        return Opening(lambda _: self._client.observe(name), lambda observer: observer)

    def register(self, key: Data, value: Data, *, ttl: int = 15) -> Opening[Registration]:
        return Opening(lambda _: self._client.register(key, value, ttl=ttl), lambda registration: registration)

    async def _transact(self, function: Callable[[AsyncTransaction], Coroutine[Any, Any, T]]) -> T:
        warn_if_nested(stacklevel=4)
        return await run(self._client._transactions, function, self._client._options)

    async def _request(self, function: Callable[[], T]) -> T:
        return await request(function, self._client._options.timeout)

    async def _iterate(self, entries: Iterator[KeyValue]) -> AsyncIterator[KeyValue]:
        while page := await self._request(lambda: tuple(islice(entries, PAGE_KEYS_MAX))):
            for entry in page:
                yield entry


class AsyncHeld(AsyncClient):
    """Like `Held`: an async client whose writes are applied only while it holds a lock."""

    def __init__(self, held: "Held") -> None:
        self.key: bytes = held.key
        self.token: int = held.token
        self.lost = Loss(held.lost)
        self._held = held
        super().__init__(held)

    async def proclaim(self, value: Data) -> None:
        await self._request(lambda: self._held.proclaim(value))

    async def aclose(self) -> None:
        """Releases the lock, even if the task is cancelled meanwhile."""
        await release(self._held.close)


class Loss:
    """Like an `asyncio.Event` that is set once a lock may be lost."""

    def __init__(self, lost: threading.Event) -> None:
        self._lost = lost

    def is_set(self) -> bool:
        return self._lost.is_set()

    async def wait(self) -> None:
        # The event also depends on the clock, which notifies nobody.
        while not self._lost.is_set():
            await asyncio.sleep(POLL_INTERVAL_SECONDS)


class AsyncWatch:
    """Like a `Watch`, for `async for`. A cancelled wait loses no event."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch

    async def poll(self, timeout: float | None) -> Event | None:
        """The next event, or None if there is none within `timeout` seconds."""
        buffer = self._watch._follower
        buffer.resume()
        await buffer._changed.until(buffer.is_ready, timeout)
        return buffer.poll(0)

    def close(self) -> None:
        """Ends the watch, and wakes the tasks that wait for it."""
        self._watch.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        try:
            while True:
                if event := await self.poll(None):
                    return event
        except Closed:
            raise StopAsyncIteration from None
