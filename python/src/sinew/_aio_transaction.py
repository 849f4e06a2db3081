"""Transactions for asyncio."""

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Concatenate, ParamSpec, SupportsInt, TypeVar, overload

from . import _core
from ._awaiting import complete
from ._connection import Handle
from ._keys import Data
from ._pool import call_in_thread
from ._reader import AsyncReader
from ._transaction import Attempt, Transaction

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

        if is_async(function):
            return await self._transact(lambda tx: function(tx, *args, **kwargs))
        return await self._transact(lambda tx: call_in_thread(lambda: call_blocking(tx._blocking), tx._timeout))

    @abstractmethod
    async def _transact(self, function: Callable[["AsyncTransaction"], Coroutine[Any, Any, T]]) -> T: ...


class AsyncTransaction(AsyncReader, AsyncTransactor):
    """Like a `Transaction`, but reads and `set_id` are awaited. Writes are buffered, and are not."""

    def __init__(self, blocking: Transaction, timeout: float) -> None:
        super().__init__(blocking._core, is_guarded=True)
        self._blocking = blocking
        self._timeout = timeout

    @property
    def snapshot(self) -> AsyncReader:
        return AsyncReader(self._core, is_guarded=False)

    @property
    def committed_revision(self) -> int:
        return self._blocking.committed_revision

    def put(self, key: Data, value: Data, *, lease: SupportsInt = 0) -> None:
        self._blocking.put(key, value, lease=lease)

    def delete(self, key: Data, *, prefix: bool = False) -> None:
        self._blocking.delete(key, prefix=prefix)

    async def set_id(self, id: Data, *, retention: float | None = None) -> None:
        await complete(self._core.set_id(id, retention))

    def __setitem__(self, key: Data, value: Data) -> None:
        self.put(key, value)

    def __delitem__(self, key: Data) -> None:
        self.delete(key)

    async def _transact(self, function: Callable[["AsyncTransaction"], Coroutine[Any, Any, T]]) -> T:
        return await function(self)


async def run(handle: Handle, function: Callable[[AsyncTransaction], Coroutine[Any, Any, T]]) -> T:
    """Awaits the function until its transaction commits."""
    attempts = _core.Attempts(handle.for_write())
    while True:
        tx = Transaction(attempts.begin())
        with Attempt(handle, tx):
            result = await function(AsyncTransaction(tx, handle.options.timeout))
        tx._committed_revision = await complete(attempts.finish(tx._core))
        if tx._committed_revision is not None:
            return result


def is_async(function: Callable[..., Any]) -> bool:
    """Also recognizes a coroutine function behind decorators such as `transactional`."""
    function = inspect.unwrap(function, stop=inspect.iscoroutinefunction)
    if isinstance(function, partial):
        return is_async(function.func)
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)
