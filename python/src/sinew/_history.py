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

    def with_id(self, id: int, source_id: int) -> "History":
        """After a member has reported these IDs. A standby continues the history of its source."""
        if self.id in (0, id):
            return self._replace(id=id, source_id=source_id)
        if self.id == source_id or (id != 0 and id == self.source_id):
            # Either of the two may be behind the other.
            return self._replace(id=id, source_id=source_id, revision_max=0)
        return History(self.epoch + 1, id, source_id)

    def with_revision(self, revision: int, sent_in: "History", *, is_latest: bool, is_session: bool) -> "History":
        """After a response. If it `is_latest`, its revision cannot be below one that was known when it was sent."""
        if sent_in.epoch != self.epoch:
            return self
        session_revision = max(self.session_revision, revision) if is_session else self.session_revision
        if sent_in.id != self.id:
            return self._replace(session_revision=session_revision)
        if is_latest and revision < sent_in.revision_max:
            return History(self.epoch + 1, self.id, self.source_id, revision, revision)
        return History(self.epoch, self.id, self.source_id, session_revision, max(self.revision_max, revision))
