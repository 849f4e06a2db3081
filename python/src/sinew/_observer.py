"""Follows the holder of a lock, through a cache of its queue."""

from typing import Self

from ._cache import Cache
from ._changes import Changes
from ._keys import KeyValue


class Observer(Changes[KeyValue | None]):
    """Yields the current holder of a lock or None, and again whenever the holder or its value changes."""

    def __init__(self, queue: Cache) -> None:
        def holder() -> KeyValue | None:
            contenders = queue._follower.current().values()
            return min(contenders, key=lambda entry: (entry.create_revision, entry.key), default=None)

        super().__init__(queue._follower, lambda: queue._follower.version, holder)

    def close(self) -> None:
        """Ends the iteration, also in other threads and tasks."""
        self._follower.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
