"""Keys and values."""

from collections.abc import Iterable, Iterator
from itertools import repeat
from typing import NamedTuple, TypeAlias

# A key or a value. Text is encoded as UTF-8.
Data: TypeAlias = str | bytes
# The keys of a list: a prefix or a start, the end of a range, the limit, and whether the order is reversed.
Selection: TypeAlias = tuple[Data, Data | None, int | None, bool, Data | None]
# The fields of a `KeyValue`.
Entry: TypeAlias = tuple[bytes, bytes, int, int, int, int]


class KeyValue(NamedTuple):
    """A stored key. `lease` is the ID of its lease, or 0."""

    key: bytes
    value: bytes
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: int = 0


def key_value(fields: Entry | None) -> KeyValue | None:
    return None if fields is None else KeyValue._make(fields)


def key_values(page: Iterable[Entry]) -> Iterator[KeyValue]:
    # Unlike `_make`, this runs no Python code for each key.
    return map(tuple.__new__, repeat(KeyValue), page)


def encode(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if not isinstance(data, bytes):
        raise TypeError(f"a key or value must be str or bytes, not {type(data).__name__}")
    return data
