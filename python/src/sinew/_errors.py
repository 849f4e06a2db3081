"""The exceptions. The extension module creates them without calling `__init__`."""

import enum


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


class AlreadyCommitted(Error):
    """A transaction with this ID was committed before, at `revision`."""

    revision = 0


class Timeout(Error):
    """A wait for a lock, a job, a task or a revision has timed out."""


class JobFailed(Error):
    """A job has ended with failed or cancelled tasks."""


class QueueFull(Error):
    """A queue has reached its capacity, so nothing of the transaction was applied."""


class TaskExists(Error):
    """The ID of a new task belongs to a task with another payload, so nothing of the transaction was applied."""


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
