"""Chooses the endpoint of each attempt, and opens and closes endpoints.

Invariant: an endpoint that has failed is replaced by a new connection, even to the same address, because a name or a
balancer may offer another member. It stays open until its last call has ended.
"""

import enum
import threading
from collections.abc import Sequence
from time import monotonic

from . import _fork
from ._addresses import Addresses
from ._endpoint import Endpoint, Target

# This limits the rate of new connections while many threads retry.
LIFETIME_SECONDS_MIN = 0.05
# How many times longer a member may be silent on the slow lane.
SLOW_LANE_FACTOR = 6
IDLE_SECONDS = 1
LOOKUP_SECONDS_MAX = 1


class Lane(enum.Enum):
    """grpcio reports no progress of a transfer, and its pings wait behind the data. So long transfers go apart."""

    NORMAL = enum.auto()
    SLOW = enum.auto()


class Dialer:
    def __init__(self, targets: Sequence[Target], failover_seconds: float) -> None:
        self.targets = targets
        self.failover_seconds = failover_seconds
        self._addresses = [Addresses(target.address) for target in targets]
        self._index = 0
        self._is_closed = False
        self._lock = threading.Lock()
        self._current: dict[Lane, Endpoint] = {}
        # Every open endpoint, with the number of its running attempts.
        self._attempts: dict[Endpoint, int] = {}
        _fork.reset_in_child(self)

    def acquire(self, lane: Lane, deadline: float) -> Endpoint | None:
        """The endpoint for an attempt, which must then release it. There is none after `close`."""
        has_resolved = False
        while True:
            with self._lock:
                if self._is_closed:
                    return None
                endpoint = self._usable(lane)
                if not endpoint and has_resolved:
                    endpoint = self._open(lane)
                if endpoint:
                    self._attempts[endpoint] += 1
                    return endpoint
            self._addresses[self._index].resolve(min(LOOKUP_SECONDS_MAX, (deadline - monotonic()) / 2))
            has_resolved = True

    def release(self, endpoint: Endpoint) -> None:
        with self._lock:
            endpoint.used_at = monotonic()
            if endpoint in self._attempts:
                self._attempts[endpoint] -= 1
            current = self._current.values()
            unused = [each for each, attempts in self._attempts.items() if not attempts and each not in current]
            for each in unused:
                del self._attempts[each]
        for each in unused:
            each.close()

    def leave(self, endpoint: Endpoint) -> None:
        """Selects the next target, unless another thread has done so."""
        with self._lock:
            self._leave(endpoint)

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            endpoints = list(self._attempts)
            self._attempts.clear()
        for endpoint in endpoints:
            endpoint.close()

    def _leave(self, endpoint: Endpoint) -> None:
        if not endpoint.has_failed and endpoint in self._current.values():
            self._addresses[self._index].on_failure()
            self._index = (self._index + 1) % len(self.targets)
            for each in self._current.values():
                each.on_failure()

    def _usable(self, lane: Lane) -> Endpoint | None:
        if not (endpoint := self._current.get(lane)):
            return None
        is_idle = not self._attempts[endpoint] and monotonic() - endpoint.used_at > IDLE_SECONDS
        # Connecting detects in the usual time that the member has frozen meanwhile.
        if is_idle and lane is Lane.SLOW:
            return None
        # grpcio would reconnect unnoticed: with the old certificate, and perhaps to another history. If the state is
        # unknown, a busy connection is kept, because its calls fail when it breaks.
        if endpoint.is_disconnected(if_unknown=is_idle):
            # An idle connection may have been closed for that reason alone.
            if not is_idle:
                self._leave(endpoint)
            return None
        if endpoint.has_failed and monotonic() - endpoint.opened_at >= LIFETIME_SECONDS_MIN:
            return None
        return endpoint

    def _open(self, lane: Lane) -> Endpoint:
        uri = self._addresses[self._index].next_uri()
        silence_seconds_max = self.failover_seconds * (SLOW_LANE_FACTOR if lane is Lane.SLOW else 1)
        endpoint = Endpoint(self.targets[self._index], uri, self.failover_seconds, silence_seconds_max)
        self._current[lane] = endpoint
        self._attempts[endpoint] = 0
        return endpoint

    def _after_fork(self) -> None:
        _fork.leak(self._attempts)
        self._lock = threading.Lock()
        self._current = {}
        self._attempts = {}
