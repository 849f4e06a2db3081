"""The client for asyncio. It makes the same calls as `Client`, and awaits them."""

from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import suppress
from typing import Any, Self, SupportsInt, TypeVar, Unpack

from . import _aio_transaction, _core, _registration
from ._aio_queues import AsyncQueue
from ._aio_transaction import AsyncTransaction, AsyncTransactor
from ._awaiting import Opening, complete, completion, release
from ._cache import Cache
from ._codecs import BYTES, Codec
from ._connection import Handle
from ._errors import Closed
from ._keys import Data, KeyValue, Selection, encode, key_value, key_values
from ._lock import Lock
from ._observer import Observer
from ._queue_base import QueueSettings
from ._registration import Registration
from ._watch import AsyncWatch

T = TypeVar("T")
R = TypeVar("R")


class AsyncClient(AsyncTransactor):
    """`Client.aio`, whose methods are like those of `Client`. A cancelled write has an unknown outcome."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle

    def options(self, **options: Any) -> "AsyncClient":
        return AsyncClient(self._handle.with_options(**options))

    async def get(self, key: Data, *, revision: int = 0) -> bytes | None:
        return await complete(self._handle.core.get(key, revision))

    async def entry(self, key: Data, *, revision: int = 0) -> KeyValue | None:
        return key_value(await complete(self._handle.core.entry(key, revision)))

    def list(
        self,
        prefix: Data,
        *,
        revision: int = 0,
        limit: int | None = None,
        reverse: bool = False,
        after: Data | None = None,
    ) -> AsyncIterator[KeyValue]:
        return self._iterate((prefix, None, limit, reverse, after), revision)

    def range(
        self,
        start: Data,
        end: Data,
        *,
        revision: int = 0,
        limit: int | None = None,
        reverse: bool = False,
        after: Data | None = None,
    ) -> AsyncIterator[KeyValue]:
        return self._iterate((start, encode(end), limit, reverse, after), revision)

    async def count(self, prefix: Data, *, revision: int = 0) -> int:
        return await complete(self._handle.core.count(prefix, revision))

    async def put(self, key: Data, value: Data, *, lease: SupportsInt = 0) -> int:
        return await complete(self._handle.for_write().put(key, value, int(lease)))

    async def delete(self, key: Data, *, prefix: bool = False) -> int:
        return await complete(self._handle.for_write().delete(key, bool(prefix)))

    async def outcome(self, id: Data, *, retention: float | None = None) -> int | None:
        return await complete(self._handle.core.outcome(id, retention))

    async def leader(self, name: Data) -> KeyValue | None:
        return key_value(await complete(self._handle.core.leader(name)))

    def lock(
        self, name: Data, *, value: Data = b"", ttl: int = 15, timeout: float | None = None
    ) -> Opening["AsyncHeld"]:
        """Waits for a lock. If the task is cancelled, it leaves the queue."""
        return _opening(
            lambda: _core.Lease.acquire(self._handle.core, name, value, ttl, timeout),
            lambda lease: AsyncHeld(Lock(self._handle, name, lease)),
        )

    def watch(self, key: Data, *, prefix: bool = False, start_revision: int = 0) -> Opening[AsyncWatch]:
        return _opening(lambda: _core.Watch.open(self._handle.core, key, bool(prefix), start_revision), AsyncWatch)

    def cache(self, prefix: Data) -> Opening[Cache]:
        return _opening(lambda: _core.Cache.open(self._handle.core, prefix), Cache)

    def observe(self, name: Data) -> Opening[Observer]:
        return _opening(
            lambda: _core.Cache.open(self._handle.core, encode(name) + b"/"), lambda core: Observer(Cache(core), name)
        )

    def register(self, key: Data, value: Data, *, ttl: int = 15) -> Opening[Registration]:
        return _opening(
            lambda: _registration.start(self._handle, key, value, ttl), lambda core: Registration(core, key)
        )

    async def queue(self, name: str, *, codec: Codec = BYTES, **settings: Unpack[QueueSettings]) -> AsyncQueue:
        queue = AsyncQueue(self._handle, name, codec)
        await complete(queue._open(settings))
        return queue

    async def _transact(self, function: Callable[[AsyncTransaction], Coroutine[Any, Any, T]]) -> T:
        return await _aio_transaction.run(self._handle, function)

    def _iterate(self, selection: Selection, revision: int) -> AsyncIterator[KeyValue]:
        async def entries() -> AsyncIterator[KeyValue]:
            has_more = True
            while has_more:
                page, has_more = await complete(pages.next())
                for entry in key_values(page):
                    yield entry

        pages = self._handle.core.pages(selection, revision)
        return entries()


class AsyncHeld(AsyncClient):
    """Like `Held`: an async client whose writes are applied only while it holds a lock."""

    def __init__(self, lock: Lock) -> None:
        super().__init__(lock.handle)
        self.key: bytes = lock.key
        self.token: int = lock.token
        self.lost = Loss(lock.lease._core)
        self._lock = lock

    async def proclaim(self, value: Data) -> None:
        await self.put(self.key, value, lease=self._lock.lease)

    async def aclose(self) -> None:
        """Releases the lock, even if the task is cancelled meanwhile."""
        await release(self._lock.lease._start_release())

    async def __aenter__(self) -> Self:
        self._lock.enter()
        return self

    async def __aexit__(self, *error: object) -> None:
        self._lock.leave()
        await self._lock.lease.__aexit__(*error)


class Loss:
    """Like an `asyncio.Event` that is set once a lock may be lost."""

    def __init__(self, lease: _core.Lease) -> None:
        self._lease = lease

    def is_set(self) -> bool:
        return self._lease.has_ended()

    async def wait(self) -> None:
        with suppress(Closed):
            await completion(self._lease.ended())


def _opening(start: Callable[[], _core.Call[T]], wrap: Callable[[T], R]) -> Opening[R]:
    async def steps() -> R:
        return wrap(await complete(start()))

    return Opening(steps())
