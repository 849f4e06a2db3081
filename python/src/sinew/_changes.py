"""Notifications of a cache. They report its latest state, so a slow reader needs no queue."""

from collections.abc import Callable
from copy import copy
from typing import Generic, Self, TypeVar

from ._errors import Closed
from ._watch import Follower

T = TypeVar("T")


class Changes(Generic[T]):
    """Yields the current state, and then each different one, to `for` or `async for`. It is usable after an error."""

    def __init__(self, follower: Follower, version: Callable[[], int], read: Callable[[], T]) -> None:
        self._follower = follower
        self._version = version
        self._read = read
        self._seen_version: int | None = None
        # A state is wrapped in a tuple, because it may itself be None.
        self._last: tuple[T] | None = None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        self._follower.resume()
        while True:
            with self._follower._changed:
                self._follower._changed.wait_for(self._may_differ)
            if state := self._take(StopIteration):
                return state[0]

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        self._follower.resume()
        while True:
            await self._follower._changed.until(self._may_differ)
            if state := self._take(StopAsyncIteration):
                return state[0]

    def _may_differ(self) -> bool:
        return self._version() != self._seen_version or self._follower._error is not None

    def _take(self, end: type[Exception]) -> tuple[T] | None:
        with self._follower._changed:
            self._seen_version = self._version()
            last = self._last
            # After an error, even the same state is reported, as the sign of recovery.
            self._last = None
            try:
                self._last = (self._read(),)
            except Closed:
                raise end from None
            # The caller may modify its state.
            return None if self._last == last else (copy(self._last[0]),)
