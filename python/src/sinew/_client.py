"""The client: a shared connection with immutable options. It is the entry to every feature."""

import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Concatenate, ParamSpec, Self, SupportsInt, TypeVar, Unpack, overload

from . import _core, _registration, _transaction
from ._aio import AsyncClient
from ._blocking import finish
from ._cache import Cache
from ._codecs import BYTES, Codec
from ._connection import Handle
from ._decorators import ClientDecorator
from ._jobs import Job, JobSettings, NewTask
from ._keys import Data, KeyValue, Selection, encode, key_value, key_values
from ._lease import Lease
from ._lock import Lock
from ._observer import Observer
from ._options import Ack, CommitProtocol, Isolation
from ._queue_base import QueueSettings
from ._queues import Queue
from ._registration import Registration
from ._signals import stopping_on_sigterm
from ._task import Handler
from ._transaction import Transaction
from ._watch import Watch
from ._worker import Worker

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")


class Client:
    """A thread-safe client, created by `connect`. Durations are in seconds."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle

    def options(
        self,
        *,
        timeout: float | None = None,
        consistency: str | None = None,
        commit: CommitProtocol | None = None,
        ack: Ack | None = None,
        isolation: Isolation | None = None,
        records: Data | None = None,
        settle: bool | None = None,
        fence: tuple[Data, int] | None = None,
    ) -> "Client":
        """A client with other options, on the same connection. A fence is added to the existing ones."""
        handle = self._handle.with_options(
            timeout=timeout,
            consistency=consistency,
            commit=commit,
            ack=ack,
            isolation=isolation,
            records=records,
            settle=settle,
            fence=fence,
        )
        return Client(handle)

    @property
    def aio(self) -> AsyncClient:
        """This client for asyncio, with the same connection and options."""
        return AsyncClient(self._handle)

    @property
    def revision(self) -> int:
        """The highest revision that this connection has read or written."""
        return self._handle.connection.core.revision

    def get(self, key: Data, *, revision: int = 0) -> bytes | None:
        """The value of a key, or None."""
        return finish(self._handle.core.get(key, revision))

    def entry(self, key: Data, *, revision: int = 0) -> KeyValue | None:
        """A key with its lease and revisions, or None."""
        return key_value(finish(self._handle.core.entry(key, revision)))

    def list(
        self,
        prefix: Data,
        *,
        revision: int = 0,
        limit: int | None = None,
        reverse: bool = False,
        after: Data | None = None,
    ) -> Iterator[KeyValue]:
        """The keys with a prefix, in order and at one revision. Pages are read as the iterator advances.

        `after` continues an earlier list, whose last key it is.
        """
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
    ) -> Iterator[KeyValue]:
        """Like `list`, from one key up to, but excluding, another. A zero byte as the end means no upper bound."""
        return self._iterate((start, encode(end), limit, reverse, after), revision)

    def count(self, prefix: Data, *, revision: int = 0) -> int:
        """The number of keys with a prefix. They are not transferred."""
        return finish(self._handle.core.count(prefix, revision))

    def put(self, key: Data, value: Data, *, lease: SupportsInt = 0) -> int:
        """Writes a key, and returns the revision."""
        return finish(self._handle.for_write().put(key, value, int(lease)))

    def delete(self, key: Data, *, prefix: bool = False) -> int:
        """Deletes a key, or all keys with this prefix. Returns their number."""
        return finish(self._handle.for_write().delete(key, bool(prefix)))

    def transact(self, function: Callable[Concatenate[Transaction, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Calls `function(tx, ...)` until its transaction commits. An exception aborts it, and propagates."""
        return _transaction.run(self._handle, lambda tx: tx.transact(function, *args, **kwargs))

    @overload
    def transactional(self, function: Callable[Concatenate[Transaction, P], T], /) -> Callable[P, T]: ...
    @overload
    def transactional(
        self, function: Callable[Concatenate[S, Transaction, P], T], /
    ) -> Callable[Concatenate[S, P], T]: ...
    @overload
    def transactional(
        self, /, *, commit: CommitProtocol | None = None, timeout: float | None = None
    ) -> ClientDecorator: ...
    def transactional(
        self, function: Any = None, /, *, commit: CommitProtocol | None = None, timeout: float | None = None
    ) -> Any:
        """A decorator that runs a function or method by `transact`. Callers omit `tx`."""
        decorator = ClientDecorator(self.options(commit=commit, timeout=timeout))
        return decorator if function is None else decorator(function)

    def outcome(self, id: Data, *, retention: float | None = None) -> int | None:
        """The revision at which this ID was committed. None leaves a record that prevents a later commit.

        That is kept until it is deleted, or for at least `retention` seconds.
        """
        return finish(self._handle.core.outcome(id, retention))

    def watch(self, key: Data, *, prefix: bool = False, start_revision: int = 0) -> Watch:
        """Watches a key or a prefix, from a revision or from now on."""
        return Watch(finish(_core.Watch.open(self._handle.core, key, bool(prefix), start_revision)))

    def cache(self, prefix: Data) -> Cache:
        """Copies a prefix, and keeps the copy current."""
        return Cache(finish(_core.Cache.open(self._handle.core, prefix)))

    def lease(self, ttl: int = 15) -> Lease:
        """Grants a lease, and renews it in the background."""
        return Lease(finish(_core.Lease.grant(self._handle.core, ttl)))

    def register(self, key: Data, value: Data, *, ttl: int = 15) -> Registration:
        """Writes a key that expires with this process, and returns after an outage, a restore or a deletion."""
        return Registration(finish(_registration.start(self._handle, key, value, ttl)), key)

    def lock(self, name: Data, *, value: Data = b"", ttl: int = 15, timeout: float | None = None) -> "Held":
        """Waits for a lock, or campaigns in an election. With a timeout of 0, it only takes a free lock."""
        lease = finish(_core.Lease.acquire(self._handle.core, name, value, ttl, timeout))
        return Held(Lock(self._handle, name, lease))

    def leader(self, name: Data) -> KeyValue | None:
        """The key and value of a lock's holder, or None."""
        return key_value(finish(self._handle.core.leader(name)))

    def observe(self, name: Data) -> Observer:
        """Yields the result of `leader` now, and whenever it changes."""
        return Observer(self.cache(encode(name) + b"/"), name)

    def submit(self, name: str, tasks: Iterable[Data | NewTask], **settings: Unpack[JobSettings]) -> Job:
        """Creates a job. Repeating the call with the same arguments adds nothing."""
        job = self.job(name)
        job._submit(tasks, settings)
        return job

    def job(self, name: str) -> Job:
        """Refers to an existing job."""
        return Job(self._handle, name)

    def work(
        self,
        job: str,
        handler: Handler,
        *,
        parallel: int = 1,
        stop: threading.Event | None = None,
        follow: bool = True,
    ) -> None:
        """Runs tasks until the job has ended, or until `stop` is set and the running tasks are reported.

        With the name of a schedule, it runs all its jobs until that is removed, or without `follow` only the next one.
        In the main thread, SIGTERM takes effect once the running tasks are reported.
        """
        stop = stop or threading.Event()
        # Returning would let the program take the job for ended.
        with stopping_on_sigterm(stop, terminates=True):
            Worker(self._handle, handler, parallel, stop, None).work(job, follows=bool(follow))

    def queue(self, name: str, *, codec: Codec = BYTES, **settings: Unpack[QueueSettings]) -> Queue:
        """Creates a queue unless it exists, and applies the given settings. `codec` converts payloads and results."""
        queue = Queue(self._handle, name, codec)
        finish(queue._open(settings))
        return queue

    def close(self) -> None:
        """Closes the connection, for all clients that share it. Its leases and locks are left to expire."""
        self._handle.connection.core.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _iterate(self, selection: Selection, revision: int) -> Iterator[KeyValue]:
        def entries() -> Iterator[KeyValue]:
            has_more = True
            while has_more:
                page, has_more = finish(pages.next())
                yield from key_values(page)

        pages = self._handle.core.pages(selection, revision)
        return entries()


class Held(Client):
    """A client whose writes are applied only while it holds a lock. `lost` is set once it may no longer hold it.

    Its `with` block also fences the other writes of that thread through the same connection.
    """

    def __init__(self, lock: Lock) -> None:
        super().__init__(lock.handle)
        self.key: bytes = lock.key
        self.token: int = lock.token
        self.lost: threading.Event = lock.lease.lost
        self._lock = lock

    def proclaim(self, value: Data) -> None:
        """Replaces the value that `leader` returns."""
        self.put(self.key, value, lease=self._lock.lease)

    def close(self) -> None:
        """Releases the lock. The connection stays open."""
        self._lock.lease.revoke()

    def __enter__(self) -> Self:
        self._lock.enter()
        return self

    def __exit__(self, *_: object) -> None:
        self._lock.leave()
        self._lock.lease.__exit__()
