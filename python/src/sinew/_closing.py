"""The ends of `with` and `async with` blocks."""

import asyncio
import weakref
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Self

from . import _core
from ._awaiting import release
from ._blocking import finish
from ._errors import Error
from ._logs import log


class Closing(ABC):
    """A watch, a cache or an observer, which is closed without a request."""

    @abstractmethod
    def close(self) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class Releasing(ABC):
    """Something that a lease keeps. The end of a block only logs an error, which would hide the block's own result."""

    @abstractmethod
    def _start_release(self) -> _core.Call[object] | None: ...

    @abstractmethod
    def _describe(self) -> str: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._logging_errors():
            self._release()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _kind: object, error: object, _traceback: object) -> None:
        with self._logging_errors():
            await release(self._start_release(), is_cancelled=isinstance(error, asyncio.CancelledError))

    def _release(self) -> None:
        if call := self._start_release():
            finish(call)

    @contextmanager
    def _logging_errors(self) -> Iterator[None]:
        try:
            yield
        except Error as error:
            log.warning("%s is left to expire: %s", self._describe(), error)


def close_with(owner: object, stream: _core.Watch | _core.Cache, name: str) -> None:
    """Closes a stream, with a warning, once its owner is no longer referenced."""

    def close() -> None:
        if stream.is_open():
            stream.close()
            log.warning("a %s was closed because it is no longer referenced: use a with block", name)

    weakref.finalize(owner, close).atexit = False
