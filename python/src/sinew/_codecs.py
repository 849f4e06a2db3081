"""How the payloads and results of a queue are stored. The cluster does not know which codec a queue uses."""

import json
from typing import Any, Protocol


class Codec(Protocol):
    """Converts values to bytes and back. Any producer can choose the bytes, so `decode` must not execute them."""

    def encode(self, value: Any, /) -> bytes: ...

    def decode(self, data: bytes, /) -> Any: ...


class _Bytes:
    def encode(self, value: Any, /) -> bytes:
        if isinstance(value, str):
            return value.encode()
        if not isinstance(value, bytes):
            raise TypeError(f"expected str or bytes, not {type(value).__name__}: open the queue with codec=sinew.JSON")
        return value

    def decode(self, data: bytes, /) -> bytes:
        return data


class _Json:
    def encode(self, value: Any, /) -> bytes:
        # Other languages cannot parse NaN.
        return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()

    def decode(self, data: bytes, /) -> Any:
        return json.loads(data)


BYTES: Codec = _Bytes()
JSON: Codec = _Json()


def decode_result(codec: Codec, data: bytes) -> Any:
    """A handler that returns None leaves an empty result, whatever the codec."""
    return codec.decode(data) if data or isinstance(codec, _Bytes) else None
