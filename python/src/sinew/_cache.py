"""A local copy of a prefix."""

from collections.abc import ItemsView, Iterator, Mapping, ValuesView

from . import _core
from ._awaiting import complete
from ._blocking import finish
from ._changes import Changes
from ._closing import Closing, close_with
from ._keys import Data, encode


class Cache(Mapping[Data, bytes], Closing):
    """A read-only mapping that a watch keeps current. While the cluster refuses that, reads raise its error."""

    def __init__(self, core: _core.Cache) -> None:
        self._core = core
        close_with(self, core, "cache")

    @property
    def revision(self) -> int:
        """The revision of the copy."""
        return self._loaded().revision

    @property
    def age(self) -> float:
        """The copy has every write that was acknowledged more than this many seconds ago: about 1 while connected."""
        return self._loaded().age

    def wait_for(self, revision: int, timeout: float | None = None) -> None:
        """Waits until the copy includes a revision. The default timeout is the client's."""
        finish(self._core.reached(revision, timeout))

    async def reached(self, revision: int, timeout: float | None = None) -> None:
        """Like `wait_for`, for asyncio."""
        await complete(self._core.reached(revision, timeout))

    def changes(self) -> Changes[dict[bytes, bytes]]:
        """Yields a `snapshot` now and after each change, to `for` or `async for`. A slow reader skips to the latest."""
        return Changes(self._core, lambda: self._core.snapshot())

    def snapshot(self) -> dict[bytes, bytes]:
        """All keys and values, at one revision."""
        return self._loaded().snapshot()

    def items(self) -> ItemsView[bytes, bytes]:
        return self.snapshot().items()

    def values(self) -> ValuesView[bytes]:
        return self.snapshot().values()

    def close(self) -> None:
        """Stops updating the copy, and wakes the threads that wait for it."""
        self._core.close()

    def __getitem__(self, key: Data) -> bytes:
        if (value := self._loaded().get(key)) is None:
            raise KeyError(encode(key))
        return value

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        return self._loaded().count()

    def _loaded(self) -> _core.Cache:
        """The first read in a forked child may come long after the fork."""
        if loading := self._core.loading():
            finish(loading)
        return self._core
