"""A connection, its handles with options, and the blocks of a program that affect its writes."""

import asyncio
import os
import threading
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, NamedTuple

from . import _core
from ._keys import Data, encode
from ._options import Options

os.register_at_fork(
    before=_core.before_fork, after_in_parent=_core.after_fork_in_parent, after_in_child=_core.after_fork_in_child
)


class Settings(NamedTuple):
    """What another process needs for the same connection."""

    variables: dict[str, str]
    """By the names of the environment variables, without their prefix."""
    timeout: float
    failover: float
    spreads: bool


class Connection:
    """It connects at its first use."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.core = _core.Connection(*settings)


class Handle:
    """A connection with options. `core` is for reads and leases, which no block affects."""

    def __init__(self, connection: Connection, options: Options) -> None:
        self.connection = connection
        self.options = options
        self.core = _core.Client(connection.core, options)

    def with_options(self, *, fence: tuple[Data, int] | None = None, **given: Any) -> "Handle":
        """Takes the arguments of `Client.options`."""
        changes = {name: value for name, value in given.items() if value is not None}
        if fence:
            changes["fences"] = (*self.options.fences, (encode(fence[0]), fence[1]))
        return Handle(self.connection, replace(self.options, **changes))

    def for_write(self, *, may_nest: bool = False) -> _core.Client:
        """The client for a write of the caller."""
        options = self.options
        for block in _blocks.get():
            if block.is_open and block.connection is self.connection:
                options = block.apply(options)
        if may_nest and options.is_nested:
            options = replace(options, is_nested=False)
        return self.core if options is self.options else _core.Client(self.connection.core, options)

    def __reduce__(self) -> tuple[type["Handle"], tuple[Connection, Options]]:
        # Each connection has its own epochs.
        return Handle, (self.connection, replace(self.options, lock_epoch=None))


class Block:
    """The function of a transaction, from its creation until `is_open` is reset. Copies of the context share it."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.is_open = True
        # A block may end in another context, so its end does not change the variable.
        _blocks.set((*(block for block in _blocks.get() if block.is_open), self))

    def apply(self, options: Options) -> Options:
        return replace(options, is_nested=True)


class LockBlock(Block):
    """The `with` block of a lock. It fences only the thread or task that has entered it."""

    def __init__(self, connection: Connection, lock: tuple[bytes, int, int]) -> None:
        super().__init__(connection)
        self._lock = lock
        self._thread = (os.getpid(), threading.get_ident())
        self._task = _current_task()

    def apply(self, options: Options) -> Options:
        is_own = self._thread == (os.getpid(), threading.get_ident()) and self._task in (None, _current_task())
        return options.locked(*self._lock) if is_own else options


_blocks: ContextVar[tuple[Block, ...]] = ContextVar("sinew blocks", default=())


def _current_task() -> asyncio.Task[object] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None
