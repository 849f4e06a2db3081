"""The options of a client, and the metadata that they become."""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, TypeAlias, get_args

from ._connection import REQUIRE_LEADER
from ._endpoint import ACK, COMMIT, CONSISTENCY, FENCE, Metadata
from ._history import Acquisition

CommitProtocol: TypeAlias = Literal["parallel", "two-phase", "three-phase"]
Ack: TypeAlias = Literal["majority", "all"]
Isolation: TypeAlias = Literal["serializable", "snapshot"]


@dataclass(frozen=True)
class Options:
    timeout: float
    consistency: str = "strong"
    commit: CommitProtocol | None = None
    ack: Ack = "majority"
    isolation: Isolation = "serializable"
    records: bytes = b"sinew-txn/"
    has_explicit_records: bool = False
    settle: bool = True
    fences: tuple[tuple[bytes, int], ...] = ()
    acquisitions: tuple[Acquisition, ...] = ()

    def __post_init__(self) -> None:
        if not 0 < self.timeout < math.inf:
            raise ValueError(f"the timeout must be a positive number of seconds, not {self.timeout}")
        if self.isolation not in get_args(Isolation):
            raise ValueError(f"the isolation level must be serializable or snapshot, not {self.isolation!r}")

    def for_read(self, session_revision: int) -> Metadata:
        if self.consistency == "strong":
            return REQUIRE_LEADER
        level, _, given = self.consistency.partition("=")
        if level == "session":
            return [(CONSISTENCY, f"session={max(session_revision, int(given or 1))}")]
        return [(CONSISTENCY, self.consistency)]

    @cached_property
    def for_write(self) -> Metadata:
        metadata = [*REQUIRE_LEADER, *((FENCE, b"%b=%d" % fence) for fence in self.fences)]
        if self.commit:
            metadata.append((COMMIT, self.commit))
        if self.ack != "majority":
            metadata.append((ACK, self.ack))
        return metadata

    @cached_property
    def for_commit(self) -> Metadata:
        # This option needs no probe: a server that ignores it rejects a large transaction.
        return [*self.for_write, ("sinew-large-txn", "true")]
