"""Sends calls to one member at a time, with authentication, retries and failover.

Invariant: a write is sent again only if it was not applied, or if the caller has declared it idempotent. On a new
connection, no call that needs a leader is sent before the history of the cluster has been checked.
"""

import enum
import logging
import math
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import monotonic
from typing import TypeAlias, TypeVar
from weakref import WeakValueDictionary

import grpc

from . import _fork
from ._dialer import Dialer, Lane
from ._endpoint import CONSISTENCY, FEATURES, FENCE, Endpoint, Metadata
from ._errors import (
    AuthenticationDisabled,
    Closed,
    Denied,
    Error,
    FenceLost,
    FutureRevision,
    HistoryChanged,
    Outcome,
    StaleToken,
    Stalled,
    Superseded,
    Throttled,
    Unavailable,
    Unreachable,
    Unsupported,
    for_caller,
    from_call,
)
from ._history import Acquisition, History
from ._proto import Message, pb

T = TypeVar("T")
# One attempt of a call, with its metadata and its timeout.
Attempt: TypeAlias = Callable[[Endpoint, Metadata, float | None], T]

# A member that is cut off then fails the call, instead of delaying it.
REQUIRE_LEADER: Metadata = (("hasleader", "true"),)
BACKOFF_SECONDS_MAX = 0.5
# A call takes the slow lane if its request has this size, or after it has stalled this many connections in a row.
SLOW_LANE_BYTES_MIN = 256 * 1024
SLOW_LANE_STALLS_MIN = 2
UNREACHABLE_HINT = "; check the endpoints, and whether they require TLS (cacert) or a certificate (cert, key)"

log = logging.getLogger("sinew")


class Kind(enum.Enum):
    READ = enum.auto()
    # A read whose response the member delays on purpose.
    WAIT = enum.auto()
    WRITE = enum.auto()
    IDEMPOTENT_WRITE = enum.auto()


class Connection:
    def __init__(self, dialer: Dialer, credentials: tuple[str, str] | None) -> None:
        self.closed = threading.Event()
        self.failover_seconds = dialer.failover_seconds
        # This client's locks, by the metadata of their fences.
        self.acquisitions: WeakValueDictionary[str | bytes, Acquisition] = WeakValueDictionary()
        self._dialer = dialer
        self._history = History()
        self._credentials = credentials
        self._token: Metadata | None = None
        self._lock = threading.Lock()
        _fork.reset_in_child(self)

    @property
    def revision(self) -> int:
        """The highest revision in any response to a read or write of this epoch."""
        return self._history.session_revision

    @property
    def epoch(self) -> int:
        """Rises whenever the cluster is found to have a new history."""
        return self._history.epoch

    def open(self, deadline: float) -> None:
        """Authenticates at the first reachable member. Unlike later calls, this does not wait for one to appear."""
        self.run(lambda at, token, timeout: at.supports(CONSISTENCY, token, timeout), deadline, (), waits=False)

    def close(self) -> None:
        self.closed.set()
        self._dialer.close()

    def observe(self, revision: int, epoch: int | None = None, *, is_session: bool = True) -> None:
        """Records a revision that was not in the header of a `call`."""
        history = self._history
        if epoch in (None, history.epoch):
            self._on_revision(revision, history, is_latest=False, is_session=is_session)

    def require_epoch(self, epoch: int | None) -> None:
        if epoch not in (None, self.epoch):
            raise HistoryChanged()

    def call(
        self,
        method: str,
        request: Message,
        deadline: float,
        metadata: Metadata = REQUIRE_LEADER,
        kind: Kind = Kind.READ,
        *,
        stop: threading.Event | None = None,
        epoch: int | None = None,
    ) -> Message:
        """Makes a unary call."""
        is_strong_range = method == "KV/Range" and metadata == REQUIRE_LEADER and not request.serializable
        is_latest = method == "KV/Put" or (is_strong_range and not request.revision)
        first_epoch = self.epoch
        is_first_read = kind is Kind.READ

        def attempt(endpoint: Endpoint, sent: Metadata, timeout: float | None) -> Message:
            nonlocal is_first_read
            # A member that lags or is cut off still responds to pings. A read that is merely slow succeeds next time.
            if is_first_read:
                timeout = min(timeout or math.inf, endpoint.probe_seconds)
                is_first_read = False
            sent_in = self._history
            response = endpoint.methods[method](request, timeout, sent)
            if hasattr(response, "header"):
                self._on_revision(response.header.revision, sent_in, is_latest=is_latest, is_session=True)
            return response

        try:
            return self.run(attempt, deadline, metadata, kind, stop=stop, epoch=epoch, size=request.ByteSize())
        except FutureRevision:
            if method == "KV/Range":
                self.run(lambda at, sent, _: self.latest_revision(request.key, at, sent, deadline), deadline)
                self.require_epoch(first_epoch)
            raise

    def run(
        self,
        attempt: Attempt[T],
        deadline: float,
        metadata: Metadata = REQUIRE_LEADER,
        kind: Kind = Kind.READ,
        *,
        stop: threading.Event | None = None,
        waits: bool = True,
        epoch: int | None = None,
        size: int = 0,
    ) -> T:
        """Repeats `attempt` until it succeeds, fails permanently, or the deadline passes.

        With an `epoch`, nothing is sent in a later one. `size` is that of the request, in bytes.
        """
        causes: dict[str, Error] = {}
        failures, stalls, in_doubt = 0, 0, False
        while True:
            is_slow = size >= SLOW_LANE_BYTES_MIN or stalls >= SLOW_LANE_STALLS_MIN
            if not (endpoint := self._dialer.acquire(Lane.SLOW if is_slow else Lane.NORMAL, deadline)):
                raise Closed("the client is closed", Outcome.UNKNOWN if in_doubt else Outcome.NOT_APPLIED)
            token, is_sent, started = self._token, False, monotonic()
            try:
                if token is None:
                    token = self._authenticate(endpoint, deadline)
                self._prepare(endpoint, metadata, token, deadline, epoch)
                is_sent = True
                result = attempt(endpoint, (*metadata, *token), remaining(deadline))
                endpoint.on_response()
                return result
            except grpc.RpcError as failure:
                error = from_call(endpoint.address, failure)
            except Error as failure:
                error = failure
            except ValueError:
                # This is how grpcio refuses a call on a closed channel.
                if not self.closed.is_set():
                    raise
                error = Closed("the client is closed")
            finally:
                self._dialer.release(endpoint)
            if kind in (Kind.READ, Kind.WAIT) or not is_sent:
                error.outcome = Outcome.NOT_APPLIED
            if in_doubt := in_doubt or error.outcome is Outcome.UNKNOWN:
                error.outcome = Outcome.UNKNOWN
            if self.closed.is_set() or (stop and stop.is_set()):
                raise Closed("the client is closed", error.outcome)
            if not _is_callers_timeout(error, deadline):
                self._recover(error, endpoint, token)
            elif kind is not Kind.WAIT or not is_sent:
                self._on_timeout(endpoint, started)
            lasted = monotonic() - started
            # While a stream has lasted, the other endpoints may have got a new cluster.
            if lasted >= endpoint.probe_seconds:
                causes = {address: cause for address, cause in causes.items() if not isinstance(cause, Superseded)}
            causes[endpoint.address] = error
            if not self._may_succeed_later(error, causes) or (in_doubt and kind is Kind.WRITE):
                raise for_caller(error)
            # These counts start again after a stream or a call that has lasted.
            failures = failures + 1 if lasted < 1 else 1
            if lasted >= 2 * endpoint.probe_seconds:
                stalls = 0
            if is_sent and isinstance(error, Stalled):
                stalls += 1
            pause = backoff(failures) + (error.backoff_seconds if isinstance(error, Throttled) else 0)
            is_isolated = all(isinstance(causes.get(other.address), Unreachable) for other in self._dialer.targets)
            if monotonic() + pause >= deadline or (is_isolated and not waits):
                error.message = "; ".join(cause.message for cause in causes.values())
                if isinstance(error, Unreachable) and not waits:
                    error.message += UNREACHABLE_HINT
                raise for_caller(error)
            log.info("retrying after %s", error)
            if (stop or self.closed).wait(pause):
                raise Closed("the client is closed", error.outcome)

    def latest_revision(self, key: bytes, endpoint: Endpoint, metadata: Metadata, deadline: float = math.inf) -> int:
        """One attempt of a linearizable read. No rate limit applies to the count of one key."""
        sent_in = self._history
        timeout = remaining(min(deadline, after(endpoint.probe_seconds)))
        response = endpoint.methods["KV/Range"](pb.RangeRequest(key=key, count_only=True), timeout, metadata)
        self._on_revision(response.header.revision, sent_in, is_latest=True, is_session=False)
        return int(response.header.revision)

    def check_history(self, endpoint: Endpoint, metadata: Metadata, deadline: float, since: float) -> None:
        """Reads the history ID, unless a thread has done so `since` then. This times out at a lagging member."""
        deadline = min(deadline, after(endpoint.probe_seconds))
        with _preparing(endpoint, deadline):
            if (endpoint.history_checked_at or -math.inf) > since:
                return
            request = pb.ReplicationStatusRequest(linearizable=True)
            sent_in = self._history
            try:
                status = endpoint.methods["Replication/Status"](request, remaining(deadline), metadata)
            except grpc.RpcError as failure:
                error = from_call(endpoint.address, failure)
                if not isinstance(error, Unsupported | Denied) or (isinstance(error, StaleToken) and self._credentials):
                    raise
                # This is etcd, or an edge that serves anonymous reads. Another attempt would fail too.
                endpoint.history_checked_at = math.inf
            else:
                ids = (status.history_id, status.source_history_id)
                is_paired = status.HasField("standby") or status.fenced_for != 0
                self._update(lambda history: history.with_id(*ids, sent_in, is_paired=is_paired))
                endpoint.history_checked_at = monotonic()
            endpoint.on_response()

    def _prepare(
        self, endpoint: Endpoint, metadata: Metadata, token: Metadata, deadline: float, epoch: int | None
    ) -> None:
        """Fails unless the call may be sent to this member."""
        if endpoint.history_checked_at is None and REQUIRE_LEADER[0] in metadata:
            self.check_history(endpoint, (*REQUIRE_LEADER, *token), deadline, -math.inf)
        for key, value in metadata:
            if key in FEATURES and not endpoint.supports(key, token, remaining(deadline)):
                raise Unsupported(f"{endpoint.address} does not support {FEATURES[key]}: connect to Sinew")
            # A restore can bring back the key of a holder that was deposed long ago.
            if key == FENCE and (acquisition := self.acquisitions.get(value)) and acquisition.epoch != self.epoch:
                error = FenceLost("the cluster has a new history, as after a restore: acquire the lock again")
                error.code = "fence-lost"
                raise error
        self.require_epoch(epoch)

    def _on_revision(self, revision: int, sent_in: History, *, is_latest: bool, is_session: bool) -> None:
        self._update(lambda known: known.with_revision(revision, sent_in, is_latest=is_latest, is_session=is_session))

    def _update(self, change: Callable[[History], History]) -> None:
        with self._lock:
            epoch = self._history.epoch
            self._history = change(self._history)
            is_new = self._history.epoch != epoch
        if is_new:
            log.warning("the cluster has a new history, as after a restore: watches, leases and locks are lost")

    def _may_succeed_later(self, error: Error, causes: dict[str, Error]) -> bool:
        """`causes` has the last error of each endpoint that the call has used."""
        if isinstance(error, Superseded):
            return not all(isinstance(causes.get(target.address), Superseded) for target in self._dialer.targets)
        return isinstance(error, Unavailable) or (isinstance(error, StaleToken) and self._credentials is not None)

    def _on_timeout(self, endpoint: Endpoint, started: float) -> None:
        """One caller's short timeout says nothing about the member, but a series without any response does."""
        endpoint.silent_since = min(endpoint.silent_since, started)
        if monotonic() - endpoint.silent_since >= self.failover_seconds:
            self._dialer.leave(endpoint)

    def _recover(self, error: Error, endpoint: Endpoint, token: Metadata | None) -> None:
        """Replaces the token or the member, unless another thread has done so."""
        if isinstance(error, Unavailable | Superseded) and not isinstance(error, Throttled):
            self._dialer.leave(endpoint)
        elif isinstance(error, StaleToken) and not self._credentials:
            error.message += "; authentication is enabled: pass user to connect, or set SINEW_USER"
        elif isinstance(error, StaleToken):
            with self._lock:
                if self._token is token:
                    self._token = None

    def _after_fork(self) -> None:
        self._lock = threading.Lock()
        was_closed = self.closed.is_set()
        self.closed = threading.Event()
        if was_closed:
            self.closed.set()

    def _authenticate(self, endpoint: Endpoint, deadline: float) -> Metadata:
        # Checking a password is expensive, so one thread does it for all.
        with _preparing(endpoint, deadline):
            if (token := self._token) is None:
                token = self._token = self._request_token(endpoint, deadline)
            return token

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


def _is_callers_timeout(error: Error, deadline: float) -> bool:
    if not isinstance(error, Unavailable) or isinstance(error, Throttled | Unreachable | Stalled):
        return False
    # The timeout is rounded on the wire, so it may end slightly early.
    margin_seconds = 0.05 if error.status == "DEADLINE_EXCEEDED" else 0
    return monotonic() + margin_seconds >= deadline


@contextmanager
def _preparing(endpoint: Endpoint, deadline: float) -> Iterator[None]:
    if not endpoint.preparing.acquire(timeout=remaining(deadline) or -1):
        raise Unavailable(f"{endpoint.address}: timed out before the connection was ready")
    try:
        yield
    finally:
        endpoint.preparing.release()
