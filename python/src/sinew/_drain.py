"""Runs the tasks of a queue in the caller's thread, for tests."""

from . import _core
from ._blocking import Ended, finish, wait
from ._codecs import Codec
from ._connection import Handle
from ._task import QueueHandler, Task, Unusable, handle, send
from ._transaction import Transaction

# How long it waits for a run before it checks whether the queue is empty.
POLL_INTERVAL_SECONDS = 0.005


def drain(client: Handle, name: str, codec: Codec, handler: QueueHandler, emptied: _core.Call[object]) -> int:
    """Works until `emptied` completes or a run fails, and returns the number of runs."""
    core, working = _core.Worker.start(client.for_write(), name, True, False, 1)
    errors: list[BaseException] = []
    count = 0
    try:
        while not working.wait(0):
            run = core.take()
            if run is None:
                if emptied.wait(0):
                    core.drain()
                wait(core.has_runs(), POLL_INTERVAL_SECONDS)
            elif errors:
                # Only now, because a failure in a stopping worker would use up no attempt.
                core.drain()
                run.release()
            else:
                count += 1
                report = handle(Task(*run.fields, Transaction(run.tx), Ended(run)), handler, codec, errors)
                if isinstance(report, Unusable):
                    errors.append(TypeError(report.reason))
                send(run, report)
        finish(working)
    finally:
        working.cancel()
    if errors:
        raise errors[0]
    if emptied.wait(0):
        emptied.result()
    return count
