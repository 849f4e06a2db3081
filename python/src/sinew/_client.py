"""The client: a shared connection with immutable options. It is the entry to every feature."""

import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any, Concatenate, ParamSpec, Self, SupportsInt, TypeVar, Unpack, overload

from ._aio import AsyncClient
from ._cache import Cache
from ._codecs import BYTES, Codec
from ._connection import Kind, after
from ._decorators import ClientDecorator
from ._errors import HistoryChanged
from ._jobs import Job, JobSettings, NewTask
from ._keys import Data, KeyValue, between, check_limit, encode, key_value, pages, span
from ._lease import Lease
from ._lock import Contender, first
from ._observer import Observer
from ._options import Ack, CommitProtocol, Isolation, Options
from ._proto import Message, pb
from ._queues import Queue, QueueSettings
from ._registration import Registration
from ._task import Handler
from ._transaction import Transaction, Transactions, warn_if_nested
from ._watch import Watch
from ._worker import Worker

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")


class Client:
    """A thread-safe client, created by `connect`. Durations are in seconds."""

    def __init__(self, transactions: Transactions, options: Options) -> None:
        self._connection, self._transactions, self._options = transactions.connection, transactions, options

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
        given: dict[str, Any] = dict(
            timeout=timeout, consistency=consistency, commit=commit, ack=ack, isolation=isolation, settle=settle
        )
        if records is not None:
            given["records"] = encode(records)
            given["has_explicit_records"] = True
        if fence:
            given["fences"] = (*self._options.fences, (encode(fence[0]), fence[1]))
        changes = {name: value for name, value in given.items() if value is not None}
        return Client(self._transactions, replace(self._options, **changes))

    @property
    def aio(self) -> AsyncClient:
        """This client for asyncio, with the same connection and options."""
        return AsyncClient(self)

    @property
    def revision(self) -> int:
        """The highest revision that this connection has read or written."""
        return self._connection.revision

    def get(self, key: Data, *, revision: int = 0) -> bytes | None:
        """The value of a key, or None."""
        found = self._range(pb.RangeRequest(key=encode(key), revision=revision)).kvs
        return found[0].value if found else None

    def entry(self, key: Data, *, revision: int = 0) -> KeyValue | None:
        """A key with its lease and revisions, or None."""
        return next(map(key_value, self._range(pb.RangeRequest(key=encode(key), revision=revision)).kvs), None)

    def list(
        self, prefix: Data, *, revision: int = 0, limit: int | None = None, reverse: bool = False
    ) -> Iterator[KeyValue]:
        """The keys with a prefix, in order and at one revision. Pages are read as the iterator advances."""
        return self.range(*span(prefix).values(), revision=revision, limit=limit, reverse=reverse)

    def range(
        self, start: Data, end: Data, *, revision: int = 0, limit: int | None = None, reverse: bool = False
    ) -> Iterator[KeyValue]:
        """Like `list`, from one key up to, but excluding, another. A zero byte as the end means no upper bound."""
        check_limit(limit)
        responses = pages(self._page_reader(), between(start, end).fields(), revision, limit=limit, reverse=reverse)
        return (key_value(kv) for page in responses for kv in page.kvs)

    def count(self, prefix: Data, *, revision: int = 0) -> int:
        """The number of keys with a prefix. They are not transferred."""
        return int(self._range(pb.RangeRequest(**span(prefix), revision=revision, count_only=True)).count)

    def put(self, key: Data, value: Data, *, lease: SupportsInt = 0) -> int:
        """Writes a key, and returns the revision."""
        request = pb.PutRequest(key=encode(key), value=encode(value), lease=int(lease))
        return int(self._write("KV/Put", request).header.revision)

    def delete(self, key: Data, *, prefix: bool = False) -> int:
        """Deletes a key, or all keys with this prefix. Returns their number."""
        return int(self._write("KV/DeleteRange", pb.DeleteRangeRequest(**span(key, prefix))).deleted)

    def transact(self, function: Callable[Concatenate[Transaction, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Calls `function(tx, ...)` until its transaction commits. An exception aborts it, and propagates."""
        warn_if_nested()
        return self._transactions.run(lambda tx: tx.transact(function, *args, **kwargs), self._options)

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

    def outcome(self, id: Data) -> int | None:
        """The revision at which this ID was committed. None means not in the last ten minutes, and closes the ID."""
        return self._transactions.records.outcome(self._options.records + encode(id), after(self._options.timeout))

    def watch(self, key: Data, *, prefix: bool = False, start_revision: int = 0) -> Watch:
        """Watches a key or a prefix, from a revision or from now on."""
        keys = span(key, prefix)
        if not start_revision:
            request = pb.RangeRequest(key=keys["key"], count_only=True)
            now = self._connection.call("KV/Range", request, after(self._options.timeout))
            start_revision = now.header.revision + 1
        return Watch(self._connection, keys, start_revision - 1)

    def cache(self, prefix: Data) -> Cache:
        """Copies a prefix, and keeps the copy current."""
        return Cache(self._connection, prefix, self._options.timeout)

    def lease(self, ttl: int = 15) -> Lease:
        """Grants a lease, and renews it in the background."""
        return Lease(self._connection, ttl, self._options.timeout)

    def register(self, key: Data, value: Data, *, ttl: int = 15) -> Registration:
        """Writes a key that expires with this process, and returns after an outage, a restore or a deletion."""
        return Registration(self._connection, self._options, encode(key), encode(value), ttl)

    def lock(self, name: Data, *, value: Data = b"", ttl: int = 15, timeout: float | None = None) -> "Held":
        """Waits for a lock, or campaigns in an election. With a timeout of 0, it only takes a free lock."""
        return self._lock(name, value, ttl, timeout, threading.Event())

    def leader(self, name: Data) -> KeyValue | None:
        """The key and value of a lock's holder, or None."""
        return next(map(key_value, self._range(first(name)).kvs), None)

    def observe(self, name: Data) -> Observer:
        """Yields the result of `leader` now, and whenever it changes."""
        return Observer(self.cache(encode(name) + b"/"))

    def submit(self, name: str, tasks: Iterable[Data | NewTask], **settings: Unpack[JobSettings]) -> Job:
        """Creates a job. Repeating the call with the same arguments adds nothing."""
        job = self.job(name)
        job._submit(tasks, settings)
        return job

    def job(self, name: str) -> Job:
        """Refers to an existing job."""
        return Job(self._connection, name, self._options.timeout)

    def work(
        self,
        job: str,
        handler: Handler,
        *,
        parallel: int = 1,
        stop: threading.Event | None = None,
        follow: bool = False,
    ) -> None:
        """Runs tasks until the job has ended, or until `stop` is set and the running tasks are reported.

        With `follow` and the name of a schedule, it waits for further jobs until the schedule is removed.
        """
        Worker(self._transactions, self._options, job, handler, parallel, stop or threading.Event()).work(follow)

    def queue(self, name: str, *, codec: Codec = BYTES, **settings: Unpack[QueueSettings]) -> Queue:
        """Creates a queue unless it exists, and applies the given settings. `codec` converts payloads and results."""
        queue = Queue(self._transactions, self._options, name, codec)
        queue._open(settings)
        return queue

    def close(self) -> None:
        """Closes the connection, for all clients that share it. Its leases and locks are left to expire."""
        self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _page_reader(self) -> Callable[[Message], Message]:
        """Reads all pages of a list in the history of the first."""
        epoch: int | None = None

        def read(request: Message) -> Message:
            nonlocal epoch
            if epoch is not None:
                return self._range(request, epoch)
            while epoch != self._connection.epoch:
                epoch = self._connection.epoch
                first_page = self._range(request)
            return first_page

        return read

    def _lock(self, name: Data, value: Data, ttl: int, timeout: float | None, stop: threading.Event) -> "Held":
        contender = Contender(self._connection, name, self._options.timeout, timeout, stop)
        contender.acquire(value, ttl)
        return Held(self, contender)

    def _range(self, request: Message, epoch: int | None = None) -> Message:
        def read() -> Message:
            metadata = self._options.for_read(self._connection.revision)
            return self._connection.call("KV/Range", request, deadline, metadata, epoch=epoch)

        deadline = after(self._options.timeout)
        try:
            return read()
        except HistoryChanged:
            if request.revision:
                raise
        # The session has started again.
        return read()

    def _write(self, method: str, request: Message) -> Message:
        return self._connection.call(method, request, after(self._options.timeout), self._options.for_write, Kind.WRITE)


class Held(Client):
    """A client whose writes are applied only while it holds a lock. `lost` is set once it may no longer hold it."""

    def __init__(self, client: Client, contender: Contender) -> None:
        self.key: bytes = contender.key
        self.token: int = contender.token
        self.lost: threading.Event = contender.lease.lost
        self._lease = contender.lease
        fenced = client.options(fence=(self.key, self.token))._options
        acquisitions = (*fenced.acquisitions, contender.bind(self))
        super().__init__(client._transactions, replace(fenced, acquisitions=acquisitions))

    def proclaim(self, value: Data) -> None:
        """Replaces the value that `leader` returns."""
        self.put(self.key, value, lease=self._lease)

    def close(self) -> None:
        """Releases the lock. The connection stays open."""
        self._lease.revoke()

    def __exit__(self, *_: object) -> None:
        self._lease.__exit__()
