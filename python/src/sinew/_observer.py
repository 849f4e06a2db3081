"""Follows the holder of a lock, through a cache of its queue."""

from ._cache import Cache
from ._changes import Changes
from ._closing import Closing
from ._keys import Data, KeyValue, key_value


class Observer(Changes[KeyValue | None], Closing):
    """Yields the current holder of a lock or None, and again whenever the holder or its value changes."""

    def __init__(self, queue: Cache, name: Data) -> None:
        super().__init__(queue._core, lambda: key_value(queue._core.holder(name)))

    def close(self) -> None:
        """Ends the iteration, also in other threads and tasks."""
        self._core.close()
