"""The exceptions, and their classification. Only this module matches the texts of etcd and grpcio.

Invariant: an error that is not recognized has an unknown outcome.
"""

import enum
import re
from collections.abc import Iterable
from typing import cast

import grpc
from grpc import StatusCode

NEEDS_QUEUES = "queues need Sinew 0.6 or later on every member"


class Outcome(enum.Enum):
    """What became of the write of a failed call. A failed read is `NOT_APPLIED`."""

    APPLIED = "applied"
    NOT_APPLIED = "not applied"
    UNKNOWN = "outcome unknown"


class Error(Exception):
    """A failed call. `status` is the name of its gRPC code and `code` is Sinew's stable code, if it has them."""

    status: str | None = None
    code: str | None = None

    def __init__(self, message: str, outcome: Outcome = Outcome.NOT_APPLIED) -> None:
        super().__init__(message)
        self.message = message
        self.outcome = outcome

    def __str__(self) -> str:
        return f"{self.message} ({self.outcome.value})"


class Unavailable(Error):
    """No member served the call in time, or the response to a write was lost."""


class Denied(Error):
    """The password is wrong, or the user lacks a permission."""


class Unsupported(Error):
    """The server lacks a feature that the call needs."""


class Compacted(Error):
    """The requested revision has been compacted."""


class FenceLost(Error):
    """The lock that fences this write is no longer held."""


class LeaseLost(Error):
    """The lease has expired or was revoked."""


class Conflict(Error):
    """A transaction conflicted with other writes until its timeout."""


class CommitLost(Unavailable, Conflict):
    """A commit got no response, and was not applied. Programs for release 0.5 catch it as a `Conflict`."""


class TooLarge(Error):
    """A request or its response exceeds a limit."""


class TooManyOperations(TooLarge):
    """A request has too many conditions or operations."""


class AlreadyCommitted(Error):
    """A transaction with this ID was committed before, at `revision`."""

    revision = 0


class Timeout(Error):
    """A wait for a lock, a job, a task or a revision has timed out."""


class UnavailableAtTimeout(Unavailable, Timeout):
    """The wait for a lock has ended in an outage. Programs for release 0.5 catch it as a `Timeout`."""


class JobFailed(Error):
    """A job has ended with failed or cancelled tasks."""


class QueueFull(Error):
    """A queue has reached its capacity, so nothing of the transaction was applied."""


class TaskFailed(Error):
    """A task has no attempts left. `error` and `traceback` describe its last run."""

    error = ""
    traceback = ""


class TaskCancelled(Error):
    """A task was cancelled."""


class TaskNotFound(Error):
    """The addition of a task was not committed, or the task has expired or was removed with its queue."""


class Closed(Error):
    """The client, watch or cache is closed."""


class Unreachable(Unavailable):
    """There is no connection to the member, so the request was never sent."""


class Stalled(Unavailable):
    """A ping got no response in time: the member is frozen, or the link is slow."""


class HistoryChanged(Compacted):
    """The revisions of a call belong to a history that the cluster no longer has."""

    def __init__(
        self,
        message: str = "the cluster has a new history, as after a restore: read the keys again",
        outcome: Outcome = Outcome.NOT_APPLIED,
    ) -> None:
        super().__init__(message, outcome)


class FutureRevision(Error):
    """The cluster has not reached the requested revision."""


class Throttled(Unavailable):
    """The server requests a backoff."""

    backoff_seconds = 0.0


class Superseded(Error):
    """The cluster has handed over to its standby. A fence alone is no reason to leave: the standby may still lag."""


class StaleToken(Denied):
    """The client must authenticate again."""


class AuthenticationDisabled(Error):
    """The cluster needs no token."""


# A server without queues rejects an addition with this text. No other request of this package sets `ignore_value`.
_ADDITION_REJECTED = "etcdserver: value is provided"
# Each of these requests was not applied.
_BY_TEXT: dict[str, type[Error]] = {
    "etcdserver: invalid auth token": StaleToken,
    "etcdserver: revision of auth store is old": StaleToken,
    "etcdserver: user name is empty": StaleToken,
    "etcdserver: authentication is not enabled": AuthenticationDisabled,
    "etcdserver: authentication failed": Denied,
    "etcdserver: permission denied": Denied,
    "etcdserver: mvcc: required revision has been compacted": Compacted,
    "etcdserver: mvcc: required revision is a future revision": FutureRevision,
    "etcdserver: requested lease not found": LeaseLost,
    "etcdserver: rpc not supported for learner": Unavailable,
    "etcdserver: too many requests": Throttled,
    "etcdserver: too many operations in txn request": TooManyOperations,
    "etcdserver: request is too large": TooLarge,
    "grpc: received message larger than max": TooLarge,
    # grpcio reports only in the text that it had no connection for a call.
    "failed to connect to all addresses": Unreachable,
    "DNS resolution failed": Unreachable,
    "errors resolving": Unreachable,
}
_BY_STATUS: dict[StatusCode, tuple[type[Error], Outcome]] = {
    StatusCode.ABORTED: (Unavailable, Outcome.NOT_APPLIED),
    StatusCode.ALREADY_EXISTS: (Error, Outcome.NOT_APPLIED),
    StatusCode.DATA_LOSS: (Error, Outcome.UNKNOWN),
    StatusCode.FAILED_PRECONDITION: (Error, Outcome.NOT_APPLIED),
    StatusCode.INVALID_ARGUMENT: (Error, Outcome.NOT_APPLIED),
    StatusCode.NOT_FOUND: (Error, Outcome.NOT_APPLIED),
    StatusCode.OUT_OF_RANGE: (Error, Outcome.NOT_APPLIED),
    StatusCode.PERMISSION_DENIED: (Denied, Outcome.NOT_APPLIED),
    StatusCode.RESOURCE_EXHAUSTED: (Error, Outcome.UNKNOWN),
    StatusCode.UNAUTHENTICATED: (Denied, Outcome.NOT_APPLIED),
    StatusCode.UNIMPLEMENTED: (Unsupported, Outcome.NOT_APPLIED),
}
_EXECUTED = ("the request was executed at revision", "sinew: the request was executed at revision")
# Unlike Sinew, etcd sends these as `Unavailable` although the write may be applied.
_IN_DOUBT = ("etcdserver: request timed out", "etcdserver: server stopped")
# What grpcio puts before the cause of a failed connection.
_CONNECT_PREAMBLE = re.compile(
    r"failed to connect to all addresses; last error: \w+: (ipv[46]:)?|Failed to connect to remote host: "
)


def classify(status: StatusCode, text: str, code: str | None) -> tuple[type[Error], Outcome]:
    """The type of an error, and its outcome if the request was a write."""
    if code == "fence-lost":
        return FenceLost, Outcome.NOT_APPLIED
    # A proxy may remove the code, and an applied write must not look like a refused one.
    if code in ("response-dropped", "unconfirmed") or text.startswith(_EXECUTED):
        return Error, Outcome.APPLIED
    if code in ("read-too-large", "response-too-large"):
        return TooLarge, Outcome.NOT_APPLIED
    if code == "queue-full":
        return QueueFull, Outcome.NOT_APPLIED
    if code == "queues-unsupported" or text == _ADDITION_REJECTED:
        return Unsupported, Outcome.NOT_APPLIED
    if "Client sent an HTTP request to an HTTPS server" in text:
        return Unreachable, Outcome.NOT_APPLIED
    for prefix, kind in _BY_TEXT.items():
        if text.startswith(prefix):
            return kind, Outcome.NOT_APPLIED
    if status == StatusCode.UNAVAILABLE and "ping timeout" in text:
        return Stalled, Outcome.UNKNOWN
    kind, outcome = _BY_STATUS.get(status, (Unavailable, Outcome.UNKNOWN))
    # grpcio generates these two codes too.
    is_refusal = text.startswith(("etcdserver:", "sinew:")) and not text.startswith(_IN_DOUBT)
    if is_refusal and status in (StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED):
        outcome = Outcome.NOT_APPLIED
    return kind, outcome


def from_call(address: str, failure: grpc.RpcError) -> Error:
    """Converts grpcio's exception."""
    # The stubs of grpcio do not declare these as pairs.
    trailers = dict(cast(Iterable[tuple[str, str]], failure.trailing_metadata() or ()))
    text, code = failure.details() or "", trailers.get("sinew-error")
    kind, outcome = classify(failure.code(), text, code)
    if "sinew-superseded" in trailers:
        kind = Superseded
    if text == _ADDITION_REJECTED:
        text = NEEDS_QUEUES
    if kind is Unreachable:
        text = _CONNECT_PREAMBLE.sub("", text).removeprefix(f"{address}: ")
    error = kind(f"{address}: {text}", outcome)
    error.status, error.code = failure.code().name, code
    if limit := trailers.get("sinew-limit"):
        error.message += f" (limit {limit}; see `sinew limit list`)"
    if isinstance(error, Stalled):
        error.message += "; if the link is slow, pass a higher failover to connect"
    if isinstance(error, Throttled) and (pushback := trailers.get("grpc-retry-pushback-ms", "")).isdecimal():
        error.backoff_seconds = int(pushback) / 1000
    return error


def for_caller(error: Error) -> Error:
    """Replaces the types that only failover needs by the documented one."""
    if not isinstance(error, Unreachable | Stalled):
        return error
    public = Unavailable(error.message, error.outcome)
    public.status, public.code = error.status, error.code
    return public


def from_cancelled_watch(reason: str) -> Error:
    """Converts the reason for which the server has cancelled a watch."""
    kind = next((kind for text, kind in _BY_TEXT.items() if text in reason), Error)
    return kind(f"the watch was cancelled: {reason}")
