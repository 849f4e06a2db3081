"""What `Queue` and `AsyncQueue` have in common: the operations within transactions, and the start of calls.

Invariant: a task is added only by a transaction, so it has the fences of a commit, and a lost response is settled.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Generic, TypedDict, TypeVar, overload

from . import _core
from ._aio_transaction import AsyncTransaction, AsyncTransactor
from ._codecs import Codec
from ._connection import Handle
from ._decorators import Transactor
from ._queued_task import check_id
from ._transaction import Transaction

if TYPE_CHECKING:
    from ._core import _Schedule

T = TypeVar("T")


class QueueSettings(TypedDict, total=False):
    """The flags of `sinew queue create`, with durations in seconds."""

    tries: int
    pause: float
    timeout: float
    keep: float
    capacity: int
    lanes: int
    limit: int


class QueueBase(ABC, Generic[T]):
    """`T` refers to a task."""

    def __init__(self, handle: Handle, name: str, codec: Codec) -> None:
        if isinstance(codec, str | bytes):
            raise TypeError(f"pass an object such as sinew.JSON as the codec, not {codec!r}")
        self.name = name
        self._handle = handle
        self._codec = codec

    @abstractmethod
    def task(self, id: str) -> T:
        """Refers to a task that any process has added."""

    # An async transaction also has the type of an async client, but its writes are not awaited.
    @overload
    def add(
        self,
        tx: Transactor | AsyncTransaction,
        payload: Any,
        *,
        delay: float = 0,
        id: str | None = None,
        key: str | None = None,
        replace: bool = False,
    ) -> T: ...
    @overload
    def add(
        self,
        tx: AsyncTransactor,
        payload: Any,
        *,
        delay: float = 0,
        id: str | None = None,
        key: str | None = None,
        replace: bool = False,
    ) -> Coroutine[Any, Any, T]: ...
    def add(
        self,
        tx: Any,
        payload: Any,
        *,
        delay: float = 0,
        id: str | None = None,
        key: str | None = None,
        replace: bool = False,
    ) -> Any:
        """Adds a task when `tx` commits. With a client in place of `tx`, it commits alone; await it with `db.aio`.

        The task is due after `delay` seconds, and tasks with the same `key` run one at a time. While the queue keeps a
        task with this `id`, the same payload adds nothing, and another fails the transaction with `TaskExists`. With
        `replace`, it takes the place of that task instead; if that is running, after its run.
        """
        _check_transactor(tx, "add", "payload")
        if id is not None:
            check_id(id)
        elif replace:
            raise ValueError("replace needs the id of the task to replace")
        if not isinstance(key, str | None) or not isinstance(delay, int | float):
            raise TypeError(f"the key must be str and the delay a number of seconds, not {key!r} and {delay!r}")
        if key == "":
            raise ValueError("the key of a task must not be empty: pass None for no key")
        encoded = self._codec.encode(payload)
        return _within(tx, lambda core: self.task(core.add_task(self.name, id, encoded, delay, key or "", replace)))

    @overload
    def cancel(self, tx: Transactor | AsyncTransaction, id: str) -> None: ...  # type: ignore[overload-overlap]
    @overload
    def cancel(self, tx: AsyncTransactor, id: str) -> Coroutine[Any, Any, None]: ...
    def cancel(self, tx: Any, id: str) -> Any:
        """Cancels a task when `tx` commits, unless there is none or it is committed. Its ID may then be added again."""
        _check_transactor(tx, "cancel", "ID")
        check_id(id)
        return _within(tx, lambda core: core.cancel_task(self.name, id))

    def _for_read(self) -> _core.Queue:
        return _core.Queue(self._handle.core, self.name)

    def _for_write(self) -> _core.Queue:
        return _core.Queue(self._handle.for_write(), self.name)

    def _job(self) -> _core.Job:
        return _core.Job(self._handle.for_write(), self.name)

    def _open(self, settings: QueueSettings) -> _core.Call[object]:
        given: dict[str, Any] = dict(settings)
        for name, value in given.items():
            if name not in QueueSettings.__annotations__:
                raise ValueError(f"a queue has no setting {name}: use {', '.join(QueueSettings.__annotations__)}")
            # Only for the limit does 0 mean "unlimited". For the others, the server would keep the current value.
            if value < 0 or (value == 0 and name not in ("pause", "keep", "limit")):
                raise ValueError(f"the setting {name} must be positive, not {value}")
        # The function of a transaction may open the queue to which it adds a task.
        queue = _core.Queue(self._handle.for_write(may_nest=True), self.name)
        return queue.open(dict.fromkeys(QueueSettings.__annotations__) | given)

    def _schedule(
        self, name: str, payload: Any, cron: str | None, zone: str | None, every: float | None
    ) -> "_core.Call[_Schedule]":
        return self._for_write().schedule(name, self._codec.encode(payload), cron, zone, every)


def _check_transactor(tx: object, method: str, second: str) -> None:
    if not hasattr(tx, "transact"):
        raise TypeError(f"pass a transaction or a client as the first argument of {method}, and then the {second}")


def _within(tx: Any, write: Callable[[_core.Transaction], T]) -> Any:
    """Calls `write` in `tx`, or in a new transaction if that is a client."""

    async def write_async(open: AsyncTransaction) -> T:
        return write(open._core)

    if isinstance(tx, Transaction | AsyncTransaction):
        return write(tx._core)
    return tx.transact(write_async if isinstance(tx, AsyncTransactor) else lambda open: write(open._core))
