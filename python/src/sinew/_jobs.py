"""Submits, inspects and controls jobs."""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, TypedDict, TypeVar

from ._connection import Connection, Kind, after, remaining
from ._errors import JobFailed, Outcome, Timeout, Unavailable
from ._keys import Data, encode
from ._proto import Message, pb

T = TypeVar("T")

# A message of `Submit` takes no further task beyond this size.
CHUNK_BYTES = 128 * 1024


class NewTask(NamedTuple):
    """A task to submit. Tasks with the same `key` wait for each other, and priority 0 runs first."""

    payload: Data = b""
    target: str = ""
    key: str = ""
    priority: int = 0


class JobSettings(TypedDict, total=False):
    """The flags of `sinew job submit`, with durations in seconds."""

    tries: int
    pause: float
    timeout: float
    deadline: float
    keep: float
    limit: int
    key_limit: int
    after: list[str]
    after_any: bool | list[str]
    share: int
    beside: str
    lanes: int


class Progress(NamedTuple):
    """The state of a job and the numbers of its tasks, at one revision. `reason` is that of a cancellation."""

    state: str
    initial: int
    running: int
    delayed: int
    committed: int
    failed: int
    cancelled: int
    repeated_after_error: int
    repeated_after_loss: int
    reason: str


class Job:
    """A job in the cluster."""

    def __init__(self, connection: Connection, name: str, timeout: float) -> None:
        self._connection, self._timeout = connection, timeout
        self.name = name

    def progress(self) -> Progress:
        """The current state."""
        return self._progress(False, self._timeout)

    def wait(self, timeout: float | None = None) -> Progress:
        """Waits until the job has ended, with any outcome."""
        return wait_for_end(
            self._progress,
            lambda progress: progress.state == "ended",
            f"the job {self.name}",
            timeout,
            self._connection.failover_seconds,
        )

    def results(self, timeout: float | None = None) -> list[bytes]:
        """Waits for the results of all tasks, in task order. Raises `JobFailed` unless all are committed."""
        end = self.wait(timeout)
        if end.failed or end.cancelled or end.reason:
            cause = end.reason or next(iter(self.errors().values()), "")
            message = f"the job {self.name} has {end.failed} failed and {end.cancelled} cancelled tasks: {cause}"
            raise JobFailed(message, Outcome.APPLIED if end.committed else Outcome.NOT_APPLIED)
        return list(self.committed().values())

    def committed(self) -> dict[int, bytes]:
        """The results so far, by task number."""
        return {each.task: each.result for each in self._results(failed=False)}

    def errors(self) -> dict[int, str]:
        """The errors of the failed tasks, by task number."""
        return {each.task: each.error for each in self._results(failed=True)}

    def pause(self) -> None:
        """Stops assigning tasks."""
        self._change(action="ACTION_PAUSE")

    def resume(self) -> None:
        """Resumes a paused job."""
        self._change(action="ACTION_RESUME")

    def cancel(self, reason: str = "", *, let_finish: bool = False) -> None:
        """Cancels the unfinished tasks."""
        self._change(action="ACTION_CANCEL", reason=reason, let_finish=let_finish)

    def retry(self, *, cancelled: bool = False) -> None:
        """Makes the failed tasks ready again, and optionally the cancelled ones."""
        self._change(action="ACTION_RETRY", cancelled=cancelled)

    def remove(self) -> None:
        """Deletes a job that has ended, with its results."""
        self._change(action="ACTION_REMOVE")

    def _submit(self, tasks: Iterable[Data | NewTask], settings: JobSettings) -> None:
        if isinstance(tasks, str | bytes):
            raise TypeError("tasks must be a list, not a string")
        requests, size = [pb.SubmitRequest(job=_definition(self.name, settings))], 0
        for given in tasks:
            if size > CHUNK_BYTES:
                requests.append(pb.SubmitRequest())
                size = 0
            task = given if isinstance(given, NewTask) else NewTask(given)
            # The tag and the length take a few bytes even for an empty task.
            size += requests[-1].tasks.add(**task._asdict() | {"payload": encode(task.payload)}).ByteSize() + 4
            requests[0].job.tasks += 1
        self._connection.run(
            lambda at, metadata, timeout: at.methods["Jobs/Submit"](iter(requests), timeout, metadata),
            after(self._timeout),
            kind=Kind.IDEMPOTENT_WRITE,
            size=sum(request.ByteSize() for request in requests),
        )

    def _progress(self, wait: bool, timeout: float | None) -> Progress:
        request = pb.ProgressRequest(job=self.name, wait=wait)
        kind = Kind.WAIT if wait else Kind.READ
        response = self._connection.call("Jobs/Progress", request, after(timeout), kind=kind)
        self._connection.observe(response.revision)
        return Progress(*(getattr(response, field) for field in Progress._fields))

    def _results(self, failed: bool) -> list[Message]:
        request = pb.ResultsRequest(job=self.name, failed=failed)
        return self._connection.run(
            lambda at, metadata, timeout: list(at.methods["Jobs/Results"](request, timeout, metadata)),
            after(self._timeout),
        )

    def _change(self, **fields: object) -> None:
        request = pb.ChangeRequest(job=self.name, **fields)
        self._connection.call("Jobs/Change", request, after(self._timeout), kind=Kind.WRITE)


def wait_for_end(
    read: Callable[[bool, float | None], T],
    has_ended: Callable[[T], bool],
    name: str,
    timeout: float | None,
    failover_seconds: float,
) -> T:
    """The final state of a job or a task. `read` receives whether the server should wait, and a timeout."""
    deadline = after(timeout)
    try:
        # Such a timeout may be too short for any response.
        if timeout is not None and timeout < failover_seconds:
            state = read(False, failover_seconds)
            if has_ended(state):
                return state
        return read(True, remaining(deadline))
    except Unavailable as error:
        if error.status == "DEADLINE_EXCEEDED" or after(0) >= deadline:
            raise Timeout(f"{name} has not ended within {timeout} s") from error
        raise


def duration_ms(seconds: float) -> int:
    """The value of a setting. It is never 0, which would select the default."""
    return round(seconds * 1000) or 1


def _definition(name: str, settings: JobSettings) -> Message:
    fields: dict[str, Any] = dict(settings)
    if isinstance(fields.get("after"), str) or isinstance(fields.get("after_any"), str):
        raise TypeError("after and after_any must be lists of jobs, not strings")
    if isinstance(fields.get("after_any"), Iterable):
        if fields.get("after"):
            raise ValueError("list the jobs either in after or in after_any")
        fields["after"] = list(fields["after_any"])
        fields["after_any"] = bool(fields["after"])
    for duration in fields.keys() & {"pause", "timeout", "deadline", "keep"}:
        fields[f"{duration}_ms"] = duration_ms(fields.pop(duration))
    for setting in fields:
        if setting not in pb.Definition.DESCRIPTOR.fields_by_name:
            raise ValueError(f"a job has no setting {setting}: use {', '.join(JobSettings.__annotations__)}")
    return pb.Definition(name=name, **fields)
