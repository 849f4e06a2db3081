"""Keys, prefixes and paged reads."""

from collections.abc import Callable, Iterator
from typing import NamedTuple, TypeAlias

from ._errors import Error
from ._proto import Message, pb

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


def is_created_at(key: bytes, revision: int) -> Message:
    return pb.Compare(key=key, target="CREATE", result="EQUAL", create_revision=revision)


def create(key: bytes, value: bytes, lease: int) -> Message:
    """A transaction that creates the key, or reads it if it exists."""
    put = {"key": key, "value": value, "lease": lease}
    return pb.TxnRequest(
        compare=[is_created_at(key, 0)], success=[{"request_put": put}], failure=[{"request_range": {"key": key}}]
    )


def pages(read: Callable[[Message], Message], keys: dict[str, bytes], revision: int = 0) -> Iterator[Message]:
    """The responses that list a `span`, all at the revision of the first."""
    request = pb.RangeRequest(**keys, revision=revision, limit=PAGE_KEYS_MAX)
    while True:
        try:
            page = read(request)
        except Error as error:
            if error.code != "response-too-large" or request.limit == 1:
                raise
            request.limit = max(request.limit // 4, 1)
            continue
        yield page
        if not page.more:
            return
        request.key, request.revision = page.kvs[-1].key + b"\0", request.revision or page.header.revision
