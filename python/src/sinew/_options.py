"""The options of a client. The extension module reads their attributes, and checks their values."""

import math
from dataclasses import dataclass, replace
from typing import Literal, Self, TypeAlias

from ._keys import Data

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
    records: Data | None = None
    settle: bool = True
    fences: tuple[tuple[bytes, int], ...] = ()
    lock_epoch: int | None = None
    """The epoch in which the oldest of this connection's locks among the fences was acquired."""
    is_nested: bool = False
    """Whether the caller is inside the function of a transaction."""

    def __post_init__(self) -> None:
        if not 0 < self.timeout < math.inf:
            raise ValueError(f"the timeout must be a positive number of seconds, not {self.timeout}")

    def locked(self, key: bytes, token: int, epoch: int) -> Self:
        """Adds the fence of a lock that this connection has acquired."""
        if (key, token) in self.fences:
            return self
        oldest = epoch if self.lock_epoch is None else min(epoch, self.lock_epoch)
        return replace(self, fences=(*self.fences, (key, token)), lock_epoch=oldest)
