"""What the owner of a queue sees and steers, async and background workers, schedules, and the test kit."""

import asyncio
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from cluster import BINARY, TIMEOUT_SECONDS, Cluster, wait_until

import sinew
import sinew.testing
from sinew import AsyncTask, Client, Task, Transaction

THIS_WORKER = f"{socket.gethostname()}:{os.getpid()}"


def broken(task: Task) -> None:
    raise KeyError("no address")


def test_retrying_tasks_differ_from_reminders_and_show_their_runs(db: Client) -> None:
    queue = db.queue("see", pause=600)
    queue.add(db, "reminder", id="reminder", delay=600)
    failing = queue.add(db, "mail", id="failing", key="ann")
    assert queue.backlog().workers == 0
    with pytest.raises(KeyError):
        queue.drain(broken)

    backlog = queue.backlog()
    assert (tuple(backlog), backlog.retrying) == ((0, 2, 0, 0, 0), 1)
    (task,) = queue.tasks("retrying")
    assert task == failing.status()
    assert (task.state, task.retrying, task.key, task.worker) == ("delayed", True, "ann", THIS_WORKER)
    assert task.error == "KeyError: 'no address'"
    assert task.added and task.started and task.due
    assert datetime.now(UTC) - timedelta(minutes=5) < task.added <= task.started < task.due
    assert pickle.loads(pickle.dumps(task)).worker == THIS_WORKER
    assert {task.id for task in queue.tasks()} == {"reminder", "failing"}
    with pytest.raises(ValueError, match="no state"):
        queue.tasks("waiting")
    assert [queue.cancel_all("retrying"), queue.cancel_all(), queue.retry_all("cancelled")] == [1, 1, 2]
    assert queue.drain(lambda task: None) == 2
    assert [task.worker for task in queue.tasks("committed")] == [THIS_WORKER] * 2


def test_later_uses_no_attempt_and_discards_the_transaction(db: Client) -> None:
    def throttled(task: Task) -> None:
        attempts.append(task.attempt)
        task.tx[f"later/{len(attempts)}"] = "written"
        if len(attempts) < 3:
            raise sinew.Later(600)

    attempts: list[int] = []
    queue = db.queue("later", tries=1)
    task = queue.add(db, "")
    assert queue.drain(throttled) == 1
    assert (task.status().state, task.status().failures, queue.backlog().retrying) == ("delayed", 0, 0)
    assert [queue.drain(throttled, delayed=True) for _ in range(3)] == [1, 1, 0]
    assert attempts == [1, 1, 1]
    assert [entry.key for entry in db.list("later/")] == [b"later/3"]


def test_a_cancellation_commits_with_its_transaction_and_frees_the_id(db: Client) -> None:
    def cancel_and_abort(tx: Transaction) -> None:
        queue.cancel(tx, "reminder")
        raise ValueError("aborted")

    def postpone(tx: Transaction) -> None:
        queue.cancel(tx, "reminder")
        queue.add(tx, "third", id="reminder")

    queue = db.queue("cancel")
    task = queue.add(db, "first", id="reminder", delay=600)
    with pytest.raises(ValueError, match="aborted"):
        db.transact(cancel_and_abort)
    with pytest.raises(sinew.Error, match="cancel its ID"):
        queue.cancel(db, "cancel/reminder")
    queue.cancel(db, "cancel/missing")
    assert task.status().state == "delayed"
    queue.cancel(db, "reminder")
    queue.cancel(db, "missing")
    assert task.status().state == "cancelled"
    queue.add(db, "second", id="reminder", delay=600)
    with pytest.raises(sinew.Error, match="only replace it"):
        db.transact(postpone)
    queue.add(db, "third", id="reminder", replace=True)

    def cancel_itself(run: Task) -> bytes:
        queue.cancel(run.tx, "reminder")
        return run.payload

    assert queue.drain(cancel_itself) == 1
    assert task.result(TIMEOUT_SECONDS) == b"third"


def test_a_task_that_is_replaced_while_it_runs_runs_again(db: Client, pool: ThreadPoolExecutor) -> None:
    def reconcile(task: Task) -> bytes:
        seen.append(task.payload)
        assert may_finish.wait(TIMEOUT_SECONDS)
        if task.payload == b"last":
            queue.add(task.tx, "own", id="vm", replace=True)
        return task.payload

    seen: list[bytes] = []
    may_finish = threading.Event()
    queue = db.queue("replace")
    # Producers of one ID do not conflict.
    list(pool.map(lambda number: queue.add(db, str(number), id="vm", replace=True, delay=600), range(64)))
    task = queue.add(db, "first", id="vm", replace=True)
    wait_until(lambda: tuple(queue.backlog())[:2] == (1, 0))
    with queue.worker(reconcile, parallel=4):
        wait_until(lambda: seen)
        for payload in "skipped", "last":
            queue.add(db, payload, id="vm", replace=True)
        wait_until(lambda: task.status().worker == THIS_WORKER)
        assert (task.status().state, task.status().replaced, queue.backlog().workers) == ("running", True, 1)
        may_finish.set()
        assert task.result(TIMEOUT_SECONDS) == b"own"
    assert seen == [b"first", b"last", b"own"]


@pytest.mark.parametrize("pause", [0, 600])
def test_the_old_payload_of_a_replaced_task_neither_runs_again_nor_fails_it(db: Client, pause: int) -> None:
    def postpone(task: Task) -> None:
        seen.append(task.payload)
        if task.payload == b"old":
            queue.add(db, "new", id="vm", replace=True)
            raise KeyError("a retry") if pause else sinew.Later(0)

    seen: list[bytes] = []
    queue = db.queue(f"outdated-{pause}", pause=600)
    task = queue.add(db, "old", id="vm")
    with queue.worker(postpone):
        wait_until(lambda: queue.cancel_all("retrying") or task.status().state == "committed")
    assert (seen, task.status().state) == ([b"old", b"new"], "committed")


def test_the_children_of_a_task_group_defer_and_fail_its_task(db: Client) -> None:
    async def fail() -> None:
        raise errors.pop()

    async def fan_out(task: AsyncTask) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())

    errors = [KeyError("in a child"), sinew.Later(0)]
    queue = db.queue("task-group", tries=1)
    task = queue.add(db, "", id="vm")
    with queue.worker(fan_out):
        wait_until(lambda: task.status().state == "failed")
    assert task.status().error == "KeyError: 'in a child'"
    replaced = queue.add(db, "", id="vm", replace=True).status()
    assert (replaced.state, replaced.failures, replaced.error) == ("ready", 0, "KeyError: 'in a child'")
    with pytest.raises(sinew.TaskNotFound, match='its ID is "vm"'):
        queue.task("task-group/vm").status()


def test_ctrl_c_waits_for_an_async_handler(db: Client) -> None:
    async def interrupted(task: AsyncTask) -> str:
        signal.raise_signal(signal.SIGINT)
        while not task.draining:
            await asyncio.sleep(0.01)
        return "finished"

    queue = db.queue("ctrl-c")
    task = queue.add(db, "")
    # A shell starts background commands with the signal ignored.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            queue.work(interrupted)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert task.status().result == b"finished"


def test_one_event_loop_serves_several_queues_and_cancels_stopped_runs(db: Client) -> None:
    async def deposit(task: AsyncTask[Any], amount: int) -> int:
        balance = int(await task.tx.get("async/balance") or 0) + amount
        task.tx["async/balance"] = str(balance)
        return balance

    async def main() -> None:
        started, cancelled = asyncio.Event(), asyncio.Event()

        async def hang(task: AsyncTask) -> None:
            started.set()
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.set()

        async def slow(task: AsyncTask) -> str:
            started.set()
            while not task.draining:
                await asyncio.sleep(0.01)
            return "drained"

        deposits = await db.aio.queue("async-deposits", codec=sinew.JSON)
        others = await db.aio.queue("async-others")
        # The handler is wrapped, as by a decorator.
        async with deposits.worker(lambda task: deposit(task, task.payload), parallel=8), others.worker(hang):
            tasks = [await deposits.add(db.aio, 5) for _ in range(4)]
            assert sorted([await task.result(TIMEOUT_SECONDS) for task in tasks]) == [5, 10, 15, 20]
            hanging = await others.add(db.aio, "")
            await started.wait()
            assert await hanging.cancel()
            await cancelled.wait()
        started.clear()
        async with others.worker(slow):
            last = await others.add(db.aio, "")
            await started.wait()
        assert (await last.status()).result == b"drained"

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_SECONDS))


def test_a_background_worker_raises_its_error_and_charges_no_task(db: Client) -> None:
    async def send(task: Any) -> None: ...

    queue = db.queue("background", tries=1)
    task = queue.add(db, "")
    with pytest.raises(TypeError, match="db.aio.queue"), queue.worker(lambda task: send(task)) as worker:
        worker.wait()
    assert task.status().state == "ready"
    with queue.worker(send):
        assert task.result(TIMEOUT_SECONDS) == b""


def test_a_batch_of_tasks_takes_few_messages(server: Cluster, db: Client) -> None:
    queue = db.queue("batches")
    db.transact(lambda tx: [queue.add(tx, "") for _ in range(2000)])
    before = server.grpc_total("grpc_server_msg_", "Work")
    with queue.worker(lambda task: None, parallel=64):
        wait_until(lambda: sum(queue.backlog()[:3]) == 0)
    # Without batches it is four for each task. A busy machine makes them smaller than in the benchmark.
    assert 0 < server.grpc_total("grpc_server_msg_", "Work") - before < 2000


def test_a_schedule_adds_one_task_for_each_time_and_ends_with_its_queue(db: Client) -> None:
    queue = db.queue("periodic", codec=sinew.JSON)
    daily = queue.schedule("daily", 1, cron="30 2 * * *", zone="Asia/Kolkata")
    assert daily.next and (daily.next.hour, daily.next.minute) == (21, 0)
    for _ in range(3):
        queue.schedule("sweep", {"kind": "sweep"}, every=1)
    wait_until(lambda: len([task for task in queue.tasks() if task.payload == {"kind": "sweep"}]) >= 2)
    assert [schedule.name for schedule in queue.schedules()] == ["daily", "sweep"]
    assert [queue.unschedule("sweep"), queue.unschedule("sweep")] == [True, False]
    for task in queue.tasks():
        assert datetime.strptime(task.id.partition("-")[2], "%Y%m%dT%H%M%SZ")
    with pytest.raises(ValueError, match="either cron"):
        queue.schedule("both", None, cron="@daily", every=1)
    with pytest.raises(sinew.Error, match="whole number of seconds"):
        queue.schedule("short", None, every=0.1)
    queue.pause()
    queue.remove()
    wait_until(lambda: db.count("sinew-jobs/-/cron/periodic:") == 0)


def test_lists_continue_after_a_key(db: Client) -> None:
    for name in "abcd":
        db.put(f"cursor/{name}", name)
    for after, reverse, expected in [
        ("cursor/b", False, b"cd"),
        ("cursor/c", True, b"ba"),
        ("", False, b"abcd"),
        ("cursor/z", True, b"dcba"),
        ("cursor/z", False, b""),
        ("cursor/", True, b""),
    ]:
        assert b"".join(entry.value for entry in db.list("cursor/", after=after, reverse=reverse)) == expected
        listed = db.transact(Transaction.list, "cursor/", after=after, reverse=reverse)
        assert b"".join(entry.value for entry in listed) == expected
    with pytest.raises(ValueError, match="whole key"):
        list(db.list("cursor/", after="b"))


def test_a_test_server_ends_with_its_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SINEW_BINARY", "/missing/sinew")
    with pytest.raises(FileNotFoundError, match="set SINEW_BINARY"):
        sinew.testing.Server()
    monkeypatch.setenv("SINEW_BINARY", BINARY)
    program = "import os, sinew.testing as t; s = t.Server(); s.connect().put('a', 'b'); os._exit(0)"
    # The server shares this pipe, so the call returns only when that has ended too.
    ended = subprocess.run([sys.executable, "-c", program], stderr=subprocess.PIPE, timeout=TIMEOUT_SECONDS)
    assert (ended.returncode, ended.stderr) == (0, b"")
