"""Transactions for asyncio. `Transactions.attempts` decides what is retried; this module performs its steps.

Invariant: only one thread at a time reads or writes through a `Transaction`, even after a cancelled read.
"""

import asyncio
import builtins
import inspect
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Concatenate, ParamSpec, SupportsInt, TypeVar, overload

from ._errors import Closed, Error
from ._keys import Data, KeyValue, encode
from ._options import Options
from ._reader import Reader
from ._threads import request
from ._transaction import Transaction, Transactions, running

P = ParamSpec("P")
T = TypeVar("T")


class AsyncTransactor(ABC):
    """What an async client and an async transaction have in common."""

    @overload
    async def transact(
        self,
        function: Callable[Concatenate["AsyncTransaction", P], Coroutine[Any, Any, T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    async def transact(
        self, function: Callable[Concatenate[Transaction, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    async def transact(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Calls `function(tx, ...)` until a new transaction of this client commits, or as part of this transaction.

        An `async def` function runs in this task. Any other runs in a thread, with a blocking transaction.
        """

        def call_blocking(tx: Transaction) -> object:
            result = tx.transact(function, *args, **kwargs)
            if inspect.iscoroutine(result):
                result.close()
            elif not inspect.isasyncgen(result):
                return result
            raise TypeError("this transaction would run after its commit: pass an async def function without yield")

        if _is_async(function):
            return await self._transact(lambda tx: function(tx, *args, **kwargs))
        return await self._transact(lambda tx: tx._queue.call(lambda: call_blocking(tx._blocking)))

    @abstractmethod
    async def _transact(self, function: Callable[["AsyncTransaction"], Coroutine[Any, Any, T]]) -> T: ...


class AsyncReader:
    """The reads of a `Transaction` or of its `snapshot`, as coroutines."""

    def __init__(self, reader: Reader, queue: "_Operations") -> None:
        self._reader = reader
        self._queue = queue

    async def entry(self, key: Data) -> KeyValue | None:
        return await self._queue.call(lambda: self._reader.entry(key))

    async def get(self, key: Data) -> bytes | None:
        return await self._queue.call(lambda: self._reader.get(key))

    async def get_many(self, keys: Iterable[Data]) -> builtins.list[bytes | None]:
        return await self._queue.call(lambda: self._reader.get_many(keys))

    async def list(self, prefix: Data, *, limit: int | None = None, reverse: bool = False) -> Sequence[KeyValue]:
        return await self._queue.call(lambda: self._reader.list(prefix, limit=limit, reverse=reverse))

    async def range(
        self, start: Data, end: Data, *, limit: int | None = None, reverse: bool = False
    ) -> Sequence[KeyValue]:
        return await self._queue.call(lambda: self._reader.range(start, end, limit=limit, reverse=reverse))


class AsyncTransaction(AsyncReader, AsyncTransactor):
    """Like a `Transaction`, but reads and `set_id` are awaited. Writes are buffered, and are not."""

    def __init__(self, blocking: Transaction, timeout: float) -> None:
        self._blocking = blocking
        self._is_open = True
        super().__init__(blocking, _Operations(timeout))

    @property
    def snapshot(self) -> AsyncReader:
        return AsyncReader(self._blocking.snapshot, self._queue)

    @property
    def committed_revision(self) -> int:
        return self._blocking.committed_revision

    def put(self, key: Data, value: Data, *, lease: SupportsInt = 0) -> None:
        self._write(partial(self._blocking.put, encode(key), encode(value), lease=int(lease)))

    def delete(self, key: Data, *, prefix: bool = False) -> None:
        self._write(partial(self._blocking.delete, encode(key), prefix=prefix))

    async def set_id(self, id: Data) -> None:
        await self._queue.call(lambda: self._blocking.set_id(id))

    def __setitem__(self, key: Data, value: Data) -> None:
        self.put(key, value)

    def __delitem__(self, key: Data) -> None:
        self.delete(key)

    async def _transact(self, function: Callable[["AsyncTransaction"], Coroutine[Any, Any, T]]) -> T:
        return await function(self)

    def _write(self, write: Callable[[], None]) -> None:
        if not self._is_open:
            raise Closed("the transaction has ended: write only inside its function")
        self._queue.writes.append(write)


async def run(
    transactions: Transactions, function: Callable[[AsyncTransaction], Coroutine[Any, Any, T]], options: Options
) -> T:
    """Like `Transactions.run`. Only the step that commits sends requests."""
    steps = transactions.attempts(options)
    try:
        step = next(steps, None)
        while step is not None:
            if not isinstance(step, Transaction):
                await asyncio.sleep(step)
                step = next(steps)
                continue
            tx = AsyncTransaction(step, options.timeout)
            outer = running.set(step)
            try:
                result = await function(tx)
            except Error as error:
                step = steps.throw(error)
                continue
            finally:
                tx._is_open = False
                running.reset(outer)
            step = await tx._queue.call(lambda: next(steps, None))
        return result
    finally:
        # A cancelled commit is still executing the generator, which is then closed when it is dropped.
        with suppress(ValueError):
            steps.close()


class _Operations:
    """Runs the operations of one attempt in turn. A write waits for the next call, because a read may be running."""

    def __init__(self, timeout: float) -> None:
        self.writes: deque[Callable[[], None]] = deque()
        self._timeout = timeout
        # Tasks wait for the first lock without a thread. A cancelled call still holds the second.
        self._turn = asyncio.Lock()
        self._executing = threading.Lock()

    async def call(self, function: Callable[[], T]) -> T:
        async with self._turn:
            return await request(lambda: self._execute(function), self._timeout)

    def _execute(self, function: Callable[[], T]) -> T:
        with self._executing:
            while self.writes:
                self.writes.popleft()()
            return function()


def _is_async(function: Callable[..., Any]) -> bool:
    """Also recognizes a coroutine function behind decorators such as `transactional`."""
    function = inspect.unwrap(function, stop=inspect.iscoroutinefunction)
    if isinstance(function, partial):
        return _is_async(function.func)
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)
