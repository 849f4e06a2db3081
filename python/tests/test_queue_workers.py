"""The workers of queues: their reports, SIGTERM, and child processes that hang, die or cannot start."""

import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from cluster import PACKAGE, SERVE_UNPARTITIONED, TIMEOUT_SECONDS, USER, Cluster, wait_until
from relay import Relay

import sinew
from sinew import Client, Task


@contextmanager
def service(
    server: Cluster, directory: Path, queue: str, processes: int = 1, **settings: str
) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, str(PACKAGE / "tests/queue_service.py"), queue, str(processes)]
    with subprocess.Popen(command, cwd=directory, env=server.environment(**settings)) as worker:
        try:
            yield worker
        finally:
            worker.kill()


def started_processes(db: Client, key: str) -> list[int]:
    wait_until(lambda: db.get(key))
    return [int(pid) for pid in (db.get(key) or b"").split()]


def wait_for_exit(*pids: int) -> None:
    def has_exited(pid: int) -> bool:
        try:
            status = Path(f"/proc/{pid}/status").read_text()
        except (FileNotFoundError, ProcessLookupError):
            return True
        return "zombie" in status and "Threads:\t1\n" in status

    wait_until(lambda: all(map(has_exited, pids)))


def failure(task: sinew.QueuedTask) -> sinew.TaskFailed:
    with pytest.raises(sinew.TaskFailed) as raised:
        task.result(TIMEOUT_SECONDS)
    return raised.value


@pytest.mark.parametrize("tries", [1, 2])
def test_conflict_uses_up_only_a_single_attempt(db: Client, pool: ThreadPoolExecutor, tries: int) -> None:
    attempts = []

    def handle(task: Task) -> None:
        attempts.append(task.attempt)
        task.tx["conflicts/copy"] = task.tx.get("conflicts/hot") or b""
        if len(attempts) <= 3:
            db.put("conflicts/hot", "changed")

    queue = db.queue(f"conflicts-{tries}", tries=tries)
    stop = threading.Event()
    worker = pool.submit(queue.work, handle, stop=stop)
    try:
        task = queue.add(db, "")
        if tries == 1:
            assert "modified concurrently" in failure(task).error
        else:
            task.result(TIMEOUT_SECONDS)
    finally:
        stop.set()
    worker.result(TIMEOUT_SECONDS)
    assert attempts == ([1] if tries == 1 else [1] * 4)


def test_handler_that_returns_a_coroutine_ends_the_worker_and_fails_no_task(db: Client) -> None:
    async def send(_: Task) -> None:
        raise AssertionError("it is not awaited")

    queue = db.queue("wrapped", tries=1)
    tasks = [queue.add(db, "") for _ in range(3)]
    with pytest.raises(TypeError, match="coroutine"):
        queue.work(lambda task: send(task), parallel=2)  # noqa: PLW0108
    assert [task.status().state for task in tasks] == ["ready"] * 3


@pytest.mark.parametrize("processes", [0, 1])
def test_draining_task_gives_itself_back(db: Client, server: Cluster, tmp_path: Path, processes: int) -> None:
    name = f"given-back-{processes}"
    task = db.queue(name, codec=sinew.JSON, tries=2).add(db, {"gives_back": name})
    with service(server, tmp_path, name, processes) as worker:
        started_processes(db, name)
        worker.terminate()
        assert worker.wait(TIMEOUT_SECONDS) == 0
    assert (task.status().state, task.status().failures) == ("ready", 0)


def test_bad_payloads_results_and_exceptions_fail_alone(db: Client, pool: ThreadPoolExecutor) -> None:
    class Unprintable(Exception):
        def __str__(self) -> str:
            raise NotImplementedError

    def handle(task: Task[Any]) -> object:
        match task.payload:
            case "long":
                raise ValueError("two\nlines \ud800" + "é" * 10_000) from KeyError("é" * 10_000)
            case "unprintable":
                raise Unprintable
            case "unencodable":
                return object()
        return task.payload

    queue = db.queue("reports", codec=sinew.JSON, tries=2, pause=0.001)
    malformed = db.queue("reports").add(db, "{")
    long, unprintable, unencodable, good = (queue.add(db, each) for each in ["long", "unprintable", "unencodable", [1]])
    stop = threading.Event()
    worker = pool.submit(queue.work, handle, stop=stop)
    assert "cannot be decoded" in failure(malformed).error
    assert "cannot be encoded" in failure(unencodable).error
    assert failure(unprintable).error.startswith("Unprintable: ")
    assert failure(long).error.startswith("ValueError: two lines ?é")
    assert "in handle" in failure(long).traceback
    assert [task.status().failures for task in (malformed, unencodable, long)] == [1, 1, 2]
    assert good.result(TIMEOUT_SECONDS) == [1]
    stop.set()
    worker.result(TIMEOUT_SECONDS)


@pytest.mark.parametrize("processes", [0, 1])
def test_sigterm_drains_the_worker(db: Client, server: Cluster, tmp_path: Path, processes: int) -> None:
    name = f"drained-{processes}"
    queue = db.queue(name, codec=sinew.JSON, tries=1)
    running = queue.add(db, {"started": name, "until": "terminated"})
    with service(server, tmp_path, name, processes) as worker:
        [pid] = started_processes(db, name)
        waiting = queue.add(db, {})
        # Like systemd, this signals every process.
        os.kill(pid, signal.SIGTERM)
        if processes:
            worker.terminate()
        assert worker.wait(TIMEOUT_SECONDS) == 0
    assert running.status().result == pid
    assert waiting.status().state == "ready"


def test_children_use_transactions_with_the_credentials_of_the_worker(cluster: Cluster, tmp_path: Path) -> None:
    with cluster.connect() as db, service(cluster, tmp_path, "children", 2, user=USER) as worker:
        queue = db.queue("children", codec=sinew.JSON)
        blocked = queue.add(db, {"started": "shop/children", "until": "gate"})
        [pid] = started_processes(db, "shop/children")
        tasks = [queue.add(db, payload) for payload in [{"add": "next"}, *[{"count": "shop/children/"}] * 4]]
        for task in *tasks, queue.task("next"):
            assert task.result(TIMEOUT_SECONDS) not in (worker.pid, pid)
        (tmp_path / "gate").touch()
        blocked.result(TIMEOUT_SECONDS)
        assert sinew.Counter("shop/children/").value(db) == 4


def test_dead_child_is_replaced_and_only_its_task_is_charged(db: Client, server: Cluster, tmp_path: Path) -> None:
    queue = db.queue("dying", codec=sinew.JSON, tries=2, pause=0.001)
    with service(server, tmp_path, "dying"):
        assert "exited with status 3" in failure(queue.add(db, {"exit": 3})).error
        idle = queue.add(db, {"die_once": "dying"}).result(TIMEOUT_SECONDS)
        assert [entry.key for entry in db.list("dying/")] == [b"dying/2"]
        os.kill(idle, signal.SIGKILL)
        wait_for_exit(idle)
        task = queue.add(db, {})
        assert task.result(TIMEOUT_SECONDS) != idle
        assert task.status().failures == 0


def test_child_and_its_subprocesses_end_with_the_run_or_the_parent(db: Client, server: Cluster, tmp_path: Path) -> None:
    queue = db.queue("stuck", codec=sinew.JSON, tries=1)
    with service(server, tmp_path, "stuck") as worker:
        queue.add(db, "fork").result(TIMEOUT_SECONDS)

        queue.add(db, {"hang": "stuck/killed"})
        child, sleeper = started_processes(db, "stuck/killed")
        os.kill(child, signal.SIGKILL)
        wait_for_exit(sleeper)

        cancelled = queue.add(db, {"hang": "stuck/cancelled"})
        pids = started_processes(db, "stuck/cancelled")
        assert cancelled.cancel()
        wait_for_exit(*pids)

        queue.add(db, {"hang": "stuck/orphan"})
        pids = started_processes(db, "stuck/orphan")
        worker.kill()
        wait_for_exit(*pids)


def test_child_that_is_stuck_in_native_code_ends_with_its_parent(db: Client, server: Cluster, tmp_path: Path) -> None:
    db.queue("native", codec=sinew.JSON, tries=1).add(db, {"hang_in_c": "native"})
    with service(server, tmp_path, "native") as worker:
        pids = started_processes(db, "native")
        wait_until((tmp_path / "stuck").exists)
        worker.kill()
        wait_for_exit(*pids)


def test_child_that_freezes_while_idle_is_replaced(db: Client, server: Cluster, tmp_path: Path) -> None:
    queue = db.queue("frozen", codec=sinew.JSON, tries=1)
    with service(server, tmp_path, "frozen"):
        frozen = queue.add(db, {}).result(TIMEOUT_SECONDS)
        os.kill(frozen, signal.SIGSTOP)
        # This payload exceeds the buffer of the pipe.
        blocked = queue.add(db, "x" * 900_000)
        wait_until(lambda: queue.backlog().running == 1)
        assert blocked.cancel()
        assert queue.add(db, {}).result(TIMEOUT_SECONDS) != frozen


def test_children_continue_in_a_new_history(tmp_path: Path) -> None:
    def count_once(server: Cluster) -> None:
        with server.connect() as db:
            task = db.queue("refounded", codec=sinew.JSON, tries=1).add(db, {"count": "counted/"})
            relay.is_cut = False
            task.result(TIMEOUT_SECONDS)
            assert sinew.Counter("counted/").value(db) == 1

    with (
        Cluster(tmp_path, command=SERVE_UNPARTITIONED) as server,
        closing(Relay(server.endpoints[0])) as relay,
        service(server, tmp_path, "refounded", endpoints=relay.endpoint),
    ):
        count_once(server)
        relay.cut()
        with server.killed(0):
            shutil.rmtree(tmp_path / "m0")
        count_once(server)


def test_timeout_frees_the_only_child(db: Client, server: Cluster, tmp_path: Path) -> None:
    queue = db.queue("overdue", codec=sinew.JSON, tries=1, timeout=0.1)
    with service(server, tmp_path, "overdue") as worker:
        assert "no result within" in failure(queue.add(db, {"hang": "overdue"})).error
        worker.terminate()
        assert worker.wait(TIMEOUT_SECONDS) == 0


def test_child_that_cannot_start_ends_the_worker_and_fails_no_task(
    db: Client, server: Cluster, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    queue = db.queue("unstartable", codec=sinew.JSON, tries=1)
    with service(server, tmp_path, "unstartable") as worker:
        idle = queue.add(db, {}).result(TIMEOUT_SECONDS)
        (tmp_path / "broken").touch()
        os.kill(idle, signal.SIGKILL)
        wait_for_exit(idle)
        task = queue.add(db, {})
        assert worker.wait(TIMEOUT_SECONDS) == 1
    with service(server, tmp_path, "unstartable") as worker:
        assert worker.wait(TIMEOUT_SECONDS) == 1
    assert capfd.readouterr().err.count("exited with status 1 while starting") == 2
    assert task.status().state == "ready"
    assert task.status().failures == 0

    with pytest.raises(TypeError, match="top level"):
        queue.work(lambda task: None, processes=1)
    with pytest.raises(ValueError, match="either"):
        queue.work(print, parallel=2, processes=2)
