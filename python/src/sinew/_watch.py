"""Watches that resume at any member."""

import asyncio
from contextlib import suppress
from typing import NamedTuple, Self

from . import _core
from ._awaiting import completion
from ._blocking import after, remaining, wait
from ._closing import Closing, close_with
from ._errors import Closed

# A loop over a busy watch lets other tasks run after this many events.
EVENTS_PER_TURN = 64


class Event(NamedTuple):
    """A change of a key. The value of a deleted key is None."""

    key: bytes
    value: bytes | None
    revision: int


class _Watch(Closing):
    def __init__(self, core: _core.Watch) -> None:
        self._core = core
        close_with(self, core, "watch")

    def close(self) -> None:
        """Ends the watch, and wakes those who wait for it."""
        self._core.close()


class Watch(_Watch):
    """An iterator of events in revision order, which ends when the watch or its client is closed."""

    def poll(self, timeout: float | None) -> Event | None:
        """The next event, or None if there is none within `timeout` seconds."""
        deadline = after(timeout)
        while (event := self._core.take()) is None:
            if not wait(self._core.ready(), remaining(deadline)):
                return None
        return Event._make(event)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        try:
            event = self.poll(None)
        except Closed:
            raise StopIteration from None
        assert event, "a wait without a timeout has timed out"
        return event


class AsyncWatch(_Watch):
    """Like a `Watch`, for `async for`. A cancelled wait loses no event."""

    _polls = 0

    async def poll(self, timeout: float | None) -> Event | None:
        """The next event, or None if there is none within `timeout` seconds."""
        self._polls += 1
        if self._polls % EVENTS_PER_TURN == 0:
            await asyncio.sleep(0)
        if (event := self._core.take()) is None:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    while (event := self._core.take()) is None:
                        await completion(self._core.ready())
        return None if event is None else Event._make(event)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        try:
            event = await self.poll(None)
        except Closed:
            raise StopAsyncIteration from None
        assert event, "a wait without a timeout has timed out"
        return event
