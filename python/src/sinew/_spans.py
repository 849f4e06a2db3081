"""Ranges of keys, and sets of them. As in requests, an end of one zero byte means no upper bound."""

from bisect import bisect_left
from collections.abc import Iterator
from typing import NamedTuple

NO_END = b"\0"


class Span(NamedTuple):
    """The keys from `start` up to, but excluding, `end`."""

    start: bytes
    end: bytes

    def ends_after(self, key: bytes) -> bool:
        return self.end == NO_END or key < self.end

    def has(self, key: bytes) -> bool:
        return self.start <= key and self.ends_after(key)

    def is_empty(self) -> bool:
        return not self.ends_after(self.start)

    def has_any(self, sorted_keys: list[bytes]) -> bool:
        at = bisect_left(sorted_keys, self.start)
        return at < len(sorted_keys) and self.ends_after(sorted_keys[at])

    def before(self, key: bytes) -> "Span":
        """The part below a key. The lowest key would otherwise be mistaken for `NO_END`."""
        return Span(self.start, key if self.start < key else b"")

    def fields(self) -> dict[str, bytes]:
        """Selects these keys in a request, unless there are none."""
        return {"key": self.start, "range_end": self.end}


class Spans:
    """A set of keys. Invariant: its spans are in order, not empty, and do not overlap."""

    def __init__(self) -> None:
        self._spans: list[Span] = []

    def __iter__(self) -> Iterator[Span]:
        return iter(self._spans)

    def has(self, key: bytes) -> bool:
        return bool(self._spans and self._spans[self._overlapping(Span(key, key + b"\0"))])

    def add(self, span: Span) -> None:
        if span.is_empty():
            return
        positions = self._overlapping(span)
        for other in self._spans[positions]:
            end = NO_END if NO_END in (span.end, other.end) else max(span.end, other.end)
            span = Span(min(span.start, other.start), end)
        self._spans[positions] = [span]

    def gaps(self, span: Span) -> list[Span]:
        """The parts of a span that are not in the set, in order."""
        gaps = []
        for other in self._spans[self._overlapping(span)]:
            gaps.append(span.before(other.start))
            span = Span(other.end, b"" if other.end == NO_END else span.end)
        return [gap for gap in [*gaps, span] if not gap.is_empty()]

    def _overlapping(self, span: Span) -> slice:
        first = bisect_left(self._spans, True, key=lambda other: other.ends_after(span.start))
        return slice(first, bisect_left(self._spans, True, first, key=lambda other: not span.ends_after(other.start)))
