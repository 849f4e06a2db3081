"""What a client knows about the history of its cluster. These rules are pure.

Invariant: revisions, leases and fences have a meaning only within the epoch in which they were received.
"""

from dataclasses import dataclass
from typing import NamedTuple


@dataclass(frozen=True)
class Acquisition:
    """When a lock was acquired. The options of every client with its fence keep this alive."""

    epoch: int


class History(NamedTuple):
    # The number of new histories that this client has noticed.
    epoch: int = 0
    # The history ID, and that of a standby's source. 0 means none.
    id: int = 0
    source_id: int = 0
    # The highest revision that the application has read or written.
    session_revision: int = 0
    # The same, including the responses to background requests.
    revision_max: int = 0
    # Whether responses may come from both a source and its standby. Either may be behind the other, so a lower revision
    # then proves nothing.
    has_two_clusters: bool = False

    def with_id(self, id: int, source_id: int, sent_in: "History", *, is_paired: bool = False) -> "History":
        """After a member has reported these IDs. A cluster `is_paired` if it is a standby, or is fenced for one."""
        # A concurrent response with the first ID of the cluster may have overtaken this one.
        if id == 0 and sent_in.id != self.id:
            return self
        if self.id in (0, id):
            return self._replace(id=id, source_id=source_id, has_two_clusters=self.has_two_clusters or is_paired)
        # A standby continues the history of its source.
        if self.id == source_id or (id != 0 and id == self.source_id):
            return self._replace(id=id, source_id=source_id, has_two_clusters=True)
        return History(self.epoch + 1, id, source_id, has_two_clusters=is_paired)

    def with_revision(self, revision: int, sent_in: "History", *, is_latest: bool, is_session: bool) -> "History":
        """After a response. If it `is_latest`, its revision cannot be below one that was known when it was sent."""
        has_decreased = is_latest and not self.has_two_clusters and 0 < revision < sent_in.revision_max
        if sent_in.epoch == self.epoch and has_decreased:
            return History(self.epoch + 1, self.id, self.source_id, revision, revision)
        # Only a decrease proves that the response to a request of an earlier epoch is from the new history.
        if sent_in.epoch != self.epoch and not has_decreased:
            return self
        session_revision = max(self.session_revision, revision) if is_session else self.session_revision
        return self._replace(session_revision=session_revision, revision_max=max(self.revision_max, revision))
