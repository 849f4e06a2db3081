"""Sends calls to one member at a time, with authentication, retries and failover.

Invariant: a write is sent again only if it was not applied, or if the caller has declared it idempotent.
"""

import enum
import logging
import math
import random
import threading
from collections.abc import Callable, Sequence
from time import monotonic
from typing import TypeAlias, TypeVar

import grpc

from ._endpoint import CONSISTENCY, FEATURES, Endpoint, Metadata
from ._errors import (
    AuthenticationDisabled,
    Closed,
    Error,
    Outcome,
    StaleToken,
    Throttled,
    Unavailable,
    Unreachable,
    Unsupported,
    from_call,
)
from ._proto import Message, pb

T = TypeVar("T")
# One attempt of a call, with its metadata and its timeout.
Attempt: TypeAlias = Callable[[Endpoint, Metadata, float | None], T]

# A member that is cut off then fails the call, instead of delaying it.
REQUIRE_LEADER: Metadata = (("hasleader", "true"),)
BACKOFF_SECONDS_MAX = 0.5

log = logging.getLogger("sinew")


class Kind(enum.Enum):
    READ = enum.auto()
    WRITE = enum.auto()
    IDEMPOTENT_WRITE = enum.auto()


class Connection:
    def __init__(self, endpoints: Sequence[Endpoint], credentials: tuple[str, str] | None) -> None:
        self.closed = threading.Event()
        # The highest revision in any response to a read or write.
        self.revision = 0
        self._endpoints = endpoints
        self._current = endpoints[0]
        self._credentials = credentials
        self._token: Metadata | None = None
        self._lock = threading.Lock()
        self._authenticating = threading.Lock()

    def open(self, deadline: float) -> None:
        """Authenticates at the first reachable member. Unlike later calls, this does not wait for one to appear."""
        self.run(lambda at, token, timeout: at.supports(CONSISTENCY, token, timeout), deadline, (), waits=False)

    def close(self) -> None:
        self.closed.set()
        for endpoint in self._endpoints:
            endpoint.channel.close()

    def observe(self, revision: int) -> None:
        with self._lock:
            self.revision = max(self.revision, revision)

    def call(
        self,
        method: str,
        request: Message,
        deadline: float,
        metadata: Metadata = REQUIRE_LEADER,
        kind: Kind = Kind.READ,
    ) -> Message:
        """Makes a unary call."""
        response = self.run(
            lambda at, sent, timeout: at.methods[method](request, timeout, sent), deadline, metadata, kind
        )
        if hasattr(response, "header"):
            self.observe(response.header.revision)
        return response

    def run(
        self,
        attempt: Attempt[T],
        deadline: float,
        metadata: Metadata = REQUIRE_LEADER,
        kind: Kind = Kind.READ,
        *,
        stop: threading.Event | None = None,
        waits: bool = True,
    ) -> T:
        """Repeats `attempt` until it succeeds, fails permanently, or the deadline passes."""
        causes: dict[Endpoint, Error] = {}
        failures, in_doubt = 0, False
        while True:
            endpoint, token, is_sent, started = self._current, self._token, False, monotonic()
            try:
                if token is None:
                    token = self._authenticate(endpoint, deadline)
                for key, _ in metadata:
                    if key in FEATURES and not endpoint.supports(key, token, remaining(deadline)):
                        raise Unsupported(f"{endpoint.address} does not support {FEATURES[key]}: connect to Sinew")
                is_sent = True
                return attempt(endpoint, (*metadata, *token), remaining(deadline))
            except grpc.RpcError as failure:
                error = from_call(endpoint.address, failure)
            except Error as failure:
                error = failure
            except ValueError:
                # This is how grpcio refuses a call on a closed channel.
                if not self.closed.is_set():
                    raise
                error = Closed("the client is closed")
            if kind is Kind.READ or not is_sent:
                error.outcome = Outcome.NOT_APPLIED
            if in_doubt := in_doubt or error.outcome is Outcome.UNKNOWN:
                error.outcome = Outcome.UNKNOWN
            if self.closed.is_set() or (stop and stop.is_set()):
                raise Closed("the client is closed", error.outcome)
            if isinstance(error, StaleToken) and not self._credentials:
                error.message += "; authentication is enabled: pass user to connect, or set SINEW_USER"
            if not self._recover(error, endpoint, token) or (in_doubt and kind is Kind.WRITE):
                raise error
            causes[endpoint] = error
            # The backoff starts again after a stream or a call that has lasted.
            failures = failures + 1 if monotonic() - started < 1 else 1
            pause = backoff(failures) + (error.backoff_seconds if isinstance(error, Throttled) else 0)
            is_isolated = all(isinstance(causes.get(other), Unreachable) for other in self._endpoints)
            if monotonic() + pause >= deadline or (is_isolated and not waits):
                error.message = "; ".join(cause.message for cause in causes.values())
                raise error
            log.info("retrying after %s", error)
            (stop or self.closed).wait(pause)

    def _recover(self, error: Error, endpoint: Endpoint, token: Metadata | None) -> bool:
        """Replaces the token or the member, unless another thread has done so. Returns whether a retry can help."""
        with self._lock:
            if isinstance(error, StaleToken) and self._credentials:
                if self._token is token:
                    self._token = None
                return True
            if isinstance(error, Unavailable) and not isinstance(error, Throttled):
                # The next connection may reach another server.
                endpoint.features.clear()
                if self._current is endpoint:
                    self._current = self._endpoints[(self._endpoints.index(endpoint) + 1) % len(self._endpoints)]
        return isinstance(error, Unavailable)

    def _authenticate(self, endpoint: Endpoint, deadline: float) -> Metadata:
        # Checking a password is expensive, so one thread does it for all.
        if not self._authenticating.acquire(timeout=remaining(deadline) or -1):
            raise Unavailable("authentication timed out")
        try:
            if (token := self._token) is None:
                token = self._token = self._request_token(endpoint, deadline)
            return token
        finally:
            self._authenticating.release()

    def _request_token(self, endpoint: Endpoint, deadline: float) -> Metadata:
        if not self._credentials:
            return ()
        request = pb.AuthenticateRequest(name=self._credentials[0], password=self._credentials[1])
        try:
            response = endpoint.methods["Auth/Authenticate"](request, remaining(deadline), REQUIRE_LEADER)
        except grpc.RpcError as failure:
            if isinstance(from_call(endpoint.address, failure), AuthenticationDisabled):
                return ()
            raise
        return [("token", response.token)]


def after(seconds: float | None) -> float:
    """The deadline of a timeout."""
    return math.inf if seconds is None else monotonic() + seconds


def remaining(deadline: float) -> float | None:
    """The timeout of a deadline. It is never 0."""
    return None if deadline == math.inf else max(deadline - monotonic(), 0.001)


def backoff(failures: int) -> float:
    """A random delay whose bound doubles with each failure."""
    return random.uniform(0, min(0.004 * 2 ** min(failures, 16), BACKOFF_SECONDS_MAX))
