"""The reads of a transaction: its snapshot, with its own writes on top."""

import builtins
from collections.abc import Iterable, Sequence

from . import _core
from ._awaiting import complete
from ._blocking import finish
from ._keys import Data, KeyValue, Selection, encode, key_value, key_values


class Reader:
    """The reads that a `Transaction` and its attribute `snapshot` both have."""

    def __init__(self, core: _core.Transaction, *, is_guarded: bool) -> None:
        self._core = core
        self._is_guarded = is_guarded

    def entry(self, key: Data) -> KeyValue | None:
        """A key with its lease and revisions. The revisions of an uncommitted write are 0."""
        return key_value(finish(self._core.entries([key], self._is_guarded))[0])

    def get(self, key: Data) -> bytes | None:
        """The value of a key, or None."""
        return self.get_many([key])[0]

    def get_many(self, keys: Iterable[Data]) -> builtins.list[bytes | None]:
        """The value of each key, or None, in the same order. One request reads up to 1,000 keys."""
        return [entry and entry[1] for entry in finish(self._core.entries(_listed(keys), self._is_guarded))]

    def list(
        self, prefix: Data, *, limit: int | None = None, reverse: bool = False, after: Data | None = None
    ) -> Sequence[KeyValue]:
        """The keys with a prefix, in order. If `limit` is reached, the keys beyond the last one count as not read."""
        return self._scan((prefix, None, limit, reverse, after))

    def range(
        self, start: Data, end: Data, *, limit: int | None = None, reverse: bool = False, after: Data | None = None
    ) -> Sequence[KeyValue]:
        """Like `list`, from one key up to, but excluding, another. A zero byte as the end means no upper bound."""
        return self._scan((start, encode(end), limit, reverse, after))

    def __getitem__(self, key: Data) -> bytes:
        if (value := self.get(key)) is None:
            raise KeyError(key)
        return value

    def __contains__(self, key: Data) -> bool:
        return self.get(key) is not None

    def _scan(self, selection: Selection) -> Sequence[KeyValue]:
        return [*key_values(finish(self._core.scan(selection, self._is_guarded)))]


class AsyncReader:
    """The reads of a `Transaction` or of its `snapshot`, as coroutines."""

    def __init__(self, core: _core.Transaction, *, is_guarded: bool) -> None:
        self._core = core
        self._is_guarded = is_guarded

    async def entry(self, key: Data) -> KeyValue | None:
        return key_value((await complete(self._core.entries([key], self._is_guarded)))[0])

    async def get(self, key: Data) -> bytes | None:
        return (await self.get_many([key]))[0]

    async def get_many(self, keys: Iterable[Data]) -> builtins.list[bytes | None]:
        return [entry and entry[1] for entry in await complete(self._core.entries(_listed(keys), self._is_guarded))]

    async def list(
        self, prefix: Data, *, limit: int | None = None, reverse: bool = False, after: Data | None = None
    ) -> Sequence[KeyValue]:
        return await self._scan((prefix, None, limit, reverse, after))

    async def range(
        self, start: Data, end: Data, *, limit: int | None = None, reverse: bool = False, after: Data | None = None
    ) -> Sequence[KeyValue]:
        return await self._scan((start, encode(end), limit, reverse, after))

    async def _scan(self, selection: Selection) -> Sequence[KeyValue]:
        return [*key_values(await complete(self._core.scan(selection, self._is_guarded)))]


def _listed(keys: Iterable[Data]) -> list[Data]:
    if isinstance(keys, str | bytes):
        raise TypeError("get_many takes a list of keys: use get for a single one")
    return list(keys)
