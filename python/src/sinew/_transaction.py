"""Transactions. The Rust client decides whether a function runs again; this module calls it."""

import inspect
from collections.abc import Callable
from typing import Concatenate, ParamSpec, SupportsInt, TypeVar

from . import _core
from ._blocking import finish
from ._connection import Block, Handle
from ._errors import Error
from ._keys import Data
from ._reader import Reader

P = ParamSpec("P")
T = TypeVar("T")


class Transaction(Reader):
    """One attempt of a transaction, for use by one thread. Reads see one revision, and the attempt's own writes."""

    def __init__(self, core: _core.Transaction) -> None:
        super().__init__(core, is_guarded=True)
        self._committed_revision: int | None = None

    @property
    def snapshot(self) -> Reader:
        """Reads the same state, but a concurrent change of what it returns is not a conflict."""
        return Reader(self._core, is_guarded=False)

    @property
    def committed_revision(self) -> int:
        """The revision of the commit. Without writes, it is the one that was read, or 0 if nothing was."""
        if self._committed_revision is None:
            raise RuntimeError("this transaction is not committed: return tx from its function, and then read this")
        return self._committed_revision

    def transact(self, function: Callable[Concatenate["Transaction", P], T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Calls `function(tx, ...)` as part of this transaction. An exception does not undo its writes."""
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise TypeError("a transaction cannot be a coroutine or a generator, which would run after the commit")
        return function(self, *args, **kwargs)

    def put(self, key: Data, value: Data, *, lease: SupportsInt = 0) -> None:
        """Writes a key at the commit. To keep its lease, pass the one from `entry`."""
        self._core.put(key, value, int(lease))

    def delete(self, key: Data, *, prefix: bool = False) -> None:
        """Deletes a key at the commit, or all keys that then have this prefix."""
        self._core.delete(key, bool(prefix))

    def set_id(self, id: Data, *, retention: float | None = None) -> None:
        """Names the transaction. Raises `AlreadyCommitted` if the ID was committed.

        Its record is kept until it is deleted, or for at least `retention` seconds.
        """
        finish(self._core.set_id(id, retention))

    def __setitem__(self, key: Data, value: Data) -> None:
        self.put(key, value)

    def __delitem__(self, key: Data) -> None:
        self.delete(key)


class Attempt:
    """Surrounds one call of a transaction's function. It suppresses only an error after which that must run again."""

    def __init__(self, handle: Handle, tx: Transaction) -> None:
        self._connection = handle.connection
        self._core = tx._core

    def __enter__(self) -> None:
        self._block = Block(self._connection)

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        self._block.is_open = False
        if error is None or (isinstance(error, Error) and self._core.is_interrupted()):
            return True
        self._core.abort()
        return False


def run(handle: Handle, function: Callable[[Transaction], T]) -> T:
    """Calls the function until its transaction commits."""
    attempts = _core.Attempts(handle.for_write())
    while True:
        tx = Transaction(attempts.begin())
        with Attempt(handle, tx):
            result = function(tx)
        tx._committed_revision = finish(attempts.finish(tx._core))
        if tx._committed_revision is not None:
            return result
