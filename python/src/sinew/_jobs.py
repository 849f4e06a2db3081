"""Submits, inspects and controls jobs."""

from collections.abc import Iterable
from typing import Any, NamedTuple, TypedDict

from . import _core
from ._blocking import finish
from ._connection import Handle
from ._keys import Data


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

    def __init__(self, handle: Handle, name: str) -> None:
        self.name = name
        self._handle = handle

    def progress(self) -> Progress:
        """The current state."""
        return Progress._make(finish(self._for_read().progress()))

    def wait(self, timeout: float | None = None) -> Progress:
        """Waits until the job has ended, with any outcome."""
        return Progress._make(finish(self._for_read().wait(timeout)))

    def results(self, timeout: float | None = None) -> list[bytes]:
        """Waits for the results of all tasks, in task order. Raises `JobFailed` unless all are committed."""
        self.wait(timeout)
        return finish(self._for_read().results())

    def committed(self) -> dict[int, bytes]:
        """The results so far, by task number."""
        return dict(finish(self._for_read().committed()))

    def errors(self) -> dict[int, str]:
        """The errors of the failed tasks, by task number."""
        return dict(finish(self._for_read().errors()))

    def pause(self) -> None:
        """Stops assigning tasks."""
        finish(self._for_write().pause())

    def resume(self) -> None:
        """Resumes a paused job."""
        finish(self._for_write().resume())

    def cancel(self, reason: str = "", *, let_finish: bool = False) -> None:
        """Cancels the unfinished tasks."""
        finish(self._for_write().cancel(reason, bool(let_finish)))

    def retry(self, *, cancelled: bool = False) -> None:
        """Makes the failed tasks ready again, and optionally the cancelled ones."""
        finish(self._for_write().retry(bool(cancelled)))

    def remove(self) -> None:
        """Deletes a job that has ended, with its results."""
        finish(self._for_write().remove())

    def _submit(self, tasks: Iterable[Data | NewTask], settings: JobSettings) -> None:
        if isinstance(tasks, str | bytes):
            raise TypeError("tasks must be a list, not a string")
        definition = _definition(self.name, settings)
        listed = [task if isinstance(task, NewTask) else NewTask(task) for task in tasks]
        finish(self._for_write().submit(definition, listed))

    def _for_read(self) -> _core.Job:
        return _core.Job(self._handle.core, self.name)

    def _for_write(self) -> _core.Job:
        return _core.Job(self._handle.for_write(), self.name)


def _definition(name: str, settings: JobSettings) -> dict[str, Any]:
    for setting in settings:
        if setting not in JobSettings.__annotations__:
            raise ValueError(f"a job has no setting {setting}: use {', '.join(JobSettings.__annotations__)}")
    fields: dict[str, Any] = {setting: value for setting, value in settings.items() if value is not None}
    if isinstance(fields.get("after"), str) or isinstance(fields.get("after_any"), str):
        raise TypeError("after and after_any must be lists of jobs, not strings")
    if isinstance(fields.get("after_any"), Iterable):
        if fields.get("after"):
            raise ValueError("list the jobs either in after or in after_any")
        fields["after"] = list(fields["after_any"])
        fields["after_any"] = bool(fields["after"])
    return fields | {"name": name, "after": list(fields.get("after", ()))}
