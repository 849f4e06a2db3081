"""A worker whose payloads say what its handler does: python queue_service.py QUEUE PROCESSES"""

import ctypes
import functools
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from cluster import TIMEOUT_SECONDS, wait_until

import sinew


def handle(db: sinew.Client, queue: sinew.Queue, task: sinew.Task[Any]) -> int:
    """Returns the ID of its process."""
    match task.payload:
        case {"count": prefix}:
            sinew.Counter(prefix).add(task.tx)
        case {"add": task_id}:
            queue.add(task.tx, {}, id=task_id)
        case "fork":
            if not (fork := os.fork()):
                signal.raise_signal(signal.SIGTERM)
                os._exit(0)
            assert os.WIFSIGNALED(os.waitpid(fork, 0)[1])
        case {"exit": status}:
            os._exit(status)
        case {"die_once": key}:
            task.tx[f"{key}/{task.attempt}"] = ""
            if task.attempt == 1:
                os.kill(os.getpid(), signal.SIGKILL)
        case {"hang": key}:
            with subprocess.Popen(["sleep", str(2 * TIMEOUT_SECONDS)]) as sleeper:
                db.put(key, f"{os.getpid()} {sleeper.pid}")
        case {"hang_in_c": key}:
            with subprocess.Popen(["sleep", str(2 * TIMEOUT_SECONDS)]) as sleeper:
                db.put(key, f"{os.getpid()} {sleeper.pid}")
                # Like a long computation in an extension module, this keeps the interpreter's lock.
                ctypes.PyDLL(None).system(f"touch stuck; sleep {2 * TIMEOUT_SECONDS}".encode())
        case {"gives_back": key}:
            db.put(key, str(os.getpid()))
            wait_until(lambda: task.draining)
            raise InterruptedError
        case {"started": key, "until": path}:
            db.put(key, str(os.getpid()))
            wait_until(Path(path).exists)
    return os.getpid()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: Path("terminated").touch())
    with sinew.connect(failover=TIMEOUT_SECONDS) as client:
        served = client.queue(sys.argv[1], codec=sinew.JSON)
        served.work(functools.partial(handle, client, served), processes=int(sys.argv[2]))
elif Path("broken").exists():
    raise ImportError("a broken deployment")
