"""A child process that runs one task at a time. It reads through its own connection, and its parent sends the reports.

Children are spawned, because a fork could copy a lock that another thread holds. Pickled data passes only through the
pipe between the two processes. Invariant: a child outlives neither its parent nor a run that was stopped.
"""

import io
import multiprocessing
import os
import pickle
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from multiprocessing.connection import Connection as Pipe
from time import monotonic
from typing import Any, cast

from . import _core
from ._blocking import after, finish
from ._codecs import Codec
from ._connection import Connection, Handle
from ._signals import catch_signal
from ._task import Done, QueueHandler, Report, Task, failure, handle
from ._transaction import Transaction

POLL_INTERVAL_SECONDS = 0.1
# How long an idle child may take to flush its files and exit.
EXIT_TIMEOUT_SECONDS = 5
# A request of this size fits into the buffer of the pipe on every system.
BUFFERED_BYTES_MAX = 4096

# Starting a process also reaps all others, which would race with a thread that reads an exit status.
_reaping = threading.Lock()


class Child:
    """It is used by one thread at a time."""

    def __init__(self, setup: bytes, epoch: int) -> None:
        # The epoch of the parent's connection. In a later one, the child's next transaction would fail.
        self.epoch = epoch
        self._setup = setup
        context = multiprocessing.get_context("spawn")
        self._pipe, remote = context.Pipe()
        self._process = context.Process(target=_serve, args=[remote], name="sinew task", daemon=False)
        with remote, _reaping:
            self._process.start()

    def load(self, is_stopped: Callable[[], bool]) -> bool:
        """Waits until the child has imported the handler. Returns False if it has exited, or if the wait is stopped."""
        return self._call(self._setup, is_stopped) is not None

    def run(self, task: Task) -> Report | None:
        """The report, or None if the child has exited or the run was stopped."""
        is_notified = False

        def is_stopped() -> bool:
            nonlocal is_notified
            if task.draining and not is_notified:
                is_notified = True
                with _reaping:
                    self._process.terminate()
            return task.stop.is_set()

        fields = (task.id, task.number, task.token, task.attempt, task.payload, task.target)
        report = self._call(pickle.dumps((fields, task.tx._core.writer_id)), is_stopped)
        if report is not None:
            return cast(Report, pickle.loads(report))
        # Subprocesses must not run beside the next attempt, even if the child has exited.
        if self._process.pid:
            _kill_group(self._process.pid)
        return None

    def is_alive(self) -> bool:
        with _reaping:
            return self._process.is_alive()

    def kill(self) -> str:
        """Kills the child with its subprocesses, unless it has exited. Returns how it has ended."""
        with _reaping:
            # The ID of a child that died while it was idle may have been reused.
            if self._process.is_alive() and self._process.pid:
                _kill_group(self._process.pid)
                self._process.kill()
            self._process.join()
            status = self._process.exitcode or 0
        self._pipe.close()
        return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"

    def _call(self, request: bytes, is_stopped: Callable[[], bool]) -> bytes | None:
        try:
            self._send(request, is_stopped)
            while not self._pipe.poll(POLL_INTERVAL_SECONDS):
                # A process that the handler has forked keeps the pipe open.
                if is_stopped() or not self.is_alive():
                    return None
            return self._pipe.recv_bytes()
        except (EOFError, OSError):
            self._wait_for_exit(after(EXIT_TIMEOUT_SECONDS))
            return None

    def _send(self, request: bytes, is_stopped: Callable[[], bool]) -> None:
        """A large request blocks until the child reads it. If the wait is stopped, killing the child ends it."""
        if len(request) <= BUFFERED_BYTES_MAX:
            self._pipe.send_bytes(request)
            return
        is_sent = threading.Event()

        def kill_if_stopped() -> None:
            while not is_sent.wait(POLL_INTERVAL_SECONDS):
                if is_stopped():
                    with _reaping:
                        self._process.kill()

        threading.Thread(target=kill_if_stopped, name="sinew send", daemon=True).start()
        try:
            self._pipe.send_bytes(request)
        finally:
            is_sent.set()

    def _wait_for_exit(self, deadline: float) -> None:
        multiprocessing.connection.wait([self._process.sentinel], max(deadline - monotonic(), 0))


def close_all(children: list[Child]) -> None:
    """Lets idle children exit, and kills those that do not."""
    deadline = after(EXIT_TIMEOUT_SECONDS)
    try:
        for child in children:
            child._pipe.close()
        for child in children:
            child._wait_for_exit(deadline)
    finally:
        for child in children:
            child.kill()


def pack_setup(client: Handle, handler: QueueHandler, codec: Codec) -> bytes:
    """What a child needs for all tasks. If the handler holds this client or its queues, they get the child's."""

    class Pickler(pickle.Pickler):
        def persistent_id(self, value: object) -> str | None:
            return "connection" if value is client.connection else None

    setup = io.BytesIO()
    pickle.dump(client.connection.settings, setup)
    try:
        Pickler(setup).dump((client, handler, codec))
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        advice = "define them at the top level of a module"
        raise TypeError(f"the handler and the codec cannot be sent to a process ({error}): {advice}") from error
    return setup.getvalue()


def _unpack_setup(packed: bytes) -> tuple[Handle, QueueHandler, Codec]:
    class Unpickler(pickle.Unpickler):
        def persistent_load(self, name: Any) -> object:
            return connection

    setup = io.BytesIO(packed)
    connection = Connection(pickle.load(setup))
    client, handler, codec = Unpickler(setup).load()
    return client, handler, codec


def _serve(pipe: Pipe) -> None:
    """The main function of a child."""
    # A service manager may signal all processes, but only the parent decides when to stop. It also sends SIGTERM
    # itself, which the running task sees as `draining`.
    signals: set[int] = set()
    for caught in signal.SIGTERM, signal.SIGINT:
        catch_signal(caught, lambda number, _: signals.add(number))
    os.setsid()
    _exit_with_parent()
    if (setup := _next_request(pipe, None)) is None:
        return
    client, handler, codec = _unpack_setup(setup)
    response = b""
    with closing(client.connection.core):
        while request := _next_request(pipe, response):
            (task_id, number, token, attempt, payload, target), writer_id = pickle.loads(request)
            # The parent reserves the writer's ID until the outcome of the report is known.
            tx = Transaction(_core.Transaction.of_task(client.core, writer_id))
            signals.clear()
            task = Task(task_id, number, token, attempt, payload, target, tx, _is_draining=lambda: bool(signals))
            response = pickle.dumps(_with_changes(handle(task, handler, codec), task, codec))


def _with_changes(report: Report, task: Task, codec: Codec) -> Report:
    if not isinstance(report, Done):
        return report
    try:
        return Done(report.result, finish(task.tx._core.changes()))
    except Exception as error:
        return failure(task, error, codec)


def _next_request(pipe: Pipe, response: bytes | None) -> bytes | None:
    """First sends the response to the previous request. Returns None when the parent has closed the pipe."""
    try:
        if response is not None:
            pipe.send_bytes(response)
        return pipe.recv_bytes()
    except (EOFError, ConnectionError):
        return None


def _exit_with_parent() -> None:
    """Ends this child and its subprocesses once its parent has exited."""

    def wait_and_exit(sentinel: int) -> None:
        multiprocessing.connection.wait([sentinel])
        _kill_group(os.getpid())
        os._exit(1)

    if not (parent := multiprocessing.parent_process()):
        return
    if sys.platform == "linux":
        import fcntl

        # No thread runs while a handler is stuck in native code, so the kernel signals the group when this pipe closes.
        fcntl.fcntl(parent.sentinel, fcntl.F_SETOWN, -os.getpid())
        fcntl.fcntl(parent.sentinel, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(parent.sentinel, fcntl.F_SETFL, os.O_ASYNC)
    threading.Thread(target=wait_and_exit, args=[parent.sentinel], name="sinew parent", daemon=True).start()


def _kill_group(pid: int) -> None:
    # A child that is starting has no group yet, and macOS refuses to signal one that is exiting.
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
