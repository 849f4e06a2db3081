"""The buffered writes of a transaction, and the operations that they become.

Invariant: no put is inside a range that the same request deletes, because the server would refuse that.
"""

from ._keys import KeyValue
from ._proto import Message, pb
from ._spans import Span, Spans


class Writes:
    """The `cleared` ranges are deleted first. Then each of `keys` is written, or deleted if it has no entry."""

    def __init__(self) -> None:
        self.cleared = Spans()
        self.keys: dict[bytes, KeyValue | None] = {}
        # The new tasks, by queue and ID. Reads and deletes do not see them.
        self.additions: dict[tuple[str, str], Message] = {}

    def has(self, key: bytes) -> bool:
        return key in self.keys or self.cleared.has(key)

    def delete(self, key: bytes) -> None:
        if self.cleared.has(key):
            self.keys.pop(key, None)
        else:
            self.keys[key] = None

    def clear(self, span: Span) -> None:
        self.keys = {key: entry for key, entry in self.keys.items() if not span.has(key)}
        self.cleared.add(span)

    def request(self) -> Message:
        """A request with these writes, and no guards."""
        request = pb.TxnRequest(success=[{"request_delete_range": span.fields()} for span in self.cleared])
        for key, entry in self.keys.items():
            if entry:
                request.success.add(request_put={"key": key, "value": entry.value, "lease": entry.lease})
            else:
                request.success.add(request_delete_range={"key": key})
        exclude_puts(request)
        for (queue, id), addition in self.additions.items():
            key = f"sinew-jobs/{queue}:0/add/{id}".encode()
            request.success.add(request_put={"key": key, "value": addition.SerializeToString(), "ignore_value": True})
        return request


def deleted_span(operation: Message) -> Span | None:
    """The range that an operation deletes, unless it writes a single key."""
    delete = operation.request_delete_range
    return Span(delete.key, delete.range_end) if delete.range_end else None


def exclude_puts(request: Message) -> None:
    """Splits the deleted ranges of a request at the keys that it puts."""
    if not any(map(deleted_span, request.success)):
        return
    puts = Spans()
    for operation in request.success:
        if key := operation.request_put.key:
            puts.add(Span(key, key + b"\0"))
    split = pb.TxnRequest()
    for operation in request.success:
        if span := deleted_span(operation):
            split.success.extend(pb.RequestOp(request_delete_range=gap.fields()) for gap in puts.gaps(span))
        else:
            split.success.append(operation)
    request.ClearField("success")
    request.MergeFrom(split)
