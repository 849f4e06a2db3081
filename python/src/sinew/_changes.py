"""Notifications of a cache. They report its latest state, so a slow reader needs no queue."""

import asyncio
from collections.abc import Callable
from copy import copy
from typing import Generic, Self, TypeVar

from . import _core
from ._awaiting import completion
from ._blocking import wait
from ._errors import Closed

T = TypeVar("T")


class Changes(Generic[T]):
    """Yields the current state, and then each different one, to `for` or `async for`. It is usable after an error."""

    def __init__(self, core: _core.Cache, read: Callable[[], T]) -> None:
        self._core = core
        self._read = read
        self._seen_version: int | None = None
        # A state is wrapped in a tuple, because it may itself be None.
        self._last: tuple[T] | None = None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            while True:
                if change := self._next_change():
                    wait(change, None)
                if state := self._take():
                    return state[0]
        except Closed:
            raise StopIteration from None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        try:
            while True:
                change = self._next_change()
                await (completion(change) if change else asyncio.sleep(0))
                if state := self._take():
                    return state[0]
        except Closed:
            raise StopAsyncIteration from None

    def _next_change(self) -> _core.Call[object] | None:
        return None if self._seen_version is None else self._core.changed(self._seen_version)

    def _take(self) -> tuple[T] | None:
        self._seen_version = self._core.version
        last = self._last
        # After an error, even the same state is reported, as the sign of recovery.
        self._last = None
        self._last = (self._read(),)
        # The caller may modify its state.
        return None if self._last == last else (copy(self._last[0]),)
