"""A key that exists while its process runs, and returns after an outage."""

from . import _core
from ._awaiting import release
from ._closing import Releasing
from ._connection import Handle
from ._keys import Data, encode


class Registration(Releasing):
    """Maintains a key until it or its client is closed. In a forked child, it stays the parent's."""

    def __init__(self, core: _core.Registration, key: Data) -> None:
        self.key: bytes = encode(key)
        self._core = core

    @property
    def is_registered(self) -> bool:
        """Whether the key is this registration's, as far as it knows, and its lease is not lost."""
        return self._core.is_registered

    def close(self) -> None:
        """Removes the key, unless another client has replaced it. After an error it expires instead."""
        self._release()

    async def aclose(self) -> None:
        """Like `close`, for asyncio."""
        await release(self._start_release())

    def _start_release(self) -> _core.Call[object] | None:
        return self._core.close()

    def _describe(self) -> str:
        return f"the registration {self.key!r}"


def start(handle: Handle, key: Data, value: Data, ttl: int) -> _core.Call[_core.Registration]:
    """Only the first write is the caller's, because a registration may outlive the caller's blocks."""
    return _core.Registration.open(handle.core, handle.for_write(), key, value, ttl)
