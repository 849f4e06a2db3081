"""Keys, prefixes and paged reads."""

import sys
from collections.abc import Callable, Iterator
from typing import NamedTuple, TypeAlias

from ._errors import Error
from ._proto import Message, pb
from ._spans import Span

# A key or a value. Text is encoded as UTF-8.
Data: TypeAlias = str | bytes

PAGE_KEYS_MAX = 1000


class KeyValue(NamedTuple):
    """A stored key. `lease` is the ID of its lease, or 0."""

    key: bytes
    value: bytes
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: int = 0


def key_value(kv: Message) -> KeyValue:
    return KeyValue(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


def encode(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    # protobuf would take None for an empty value.
    if not isinstance(data, bytes):
        raise TypeError(f"a key or value must be str or bytes, not {type(data).__name__}")
    return data


def span(key: Data, prefix: bool = True) -> dict[str, bytes]:
    """The fields of a request that select all keys with a prefix, or one key."""
    key = encode(key)
    if not prefix:
        return {"key": key}
    stem = key.rstrip(b"\xff")
    return {"key": key or b"\0", "range_end": stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"}


def between(start: Data, end: Data) -> Span:
    """An empty start means the lowest key."""
    return Span(encode(start) or b"\0", encode(end))


def check_limit(limit: int | None) -> None:
    if limit is not None and limit < 0:
        raise ValueError(f"the limit must be a number of keys, or None for all, not {limit}")


def is_created_at(key: bytes, revision: int) -> Message:
    return pb.Compare(key=key, target="CREATE", result="EQUAL", create_revision=revision)


def create(key: bytes, value: bytes, lease: int) -> Message:
    """A transaction that creates the key, or reads it if it exists."""
    put = {"key": key, "value": value, "lease": lease}
    return pb.TxnRequest(
        compare=[is_created_at(key, 0)], success=[{"request_put": put}], failure=[{"request_range": {"key": key}}]
    )


def pages(
    read: Callable[[Message], Message],
    keys: dict[str, bytes],
    revision: int = 0,
    *,
    limit: int | None = None,
    reverse: bool = False,
    keys_only: bool = False,
) -> Iterator[Message]:
    """The responses that list a range, all at the revision of the first."""
    rest = Span(keys["key"], keys["range_end"])
    keys_left = sys.maxsize if limit is None else limit
    page_keys = PAGE_KEYS_MAX
    while keys_left > 0 and not rest.is_empty():
        page_keys = min(page_keys, keys_left)
        request = pb.RangeRequest(**rest.fields(), revision=revision, limit=page_keys, keys_only=keys_only)
        request.sort_order = request.DESCEND if reverse else request.NONE
        try:
            page = read(request)
        except Error as error:
            if error.code != "response-too-large" or page_keys == 1:
                raise
            page_keys = max(page_keys // 4, 1)
            continue
        yield page
        if not page.more:
            return
        last = page.kvs[-1].key
        rest = rest.before(last) if reverse else Span(last + b"\0", rest.end)
        keys_left -= len(page.kvs)
        revision = revision or page.header.revision
