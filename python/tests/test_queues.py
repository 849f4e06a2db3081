"""Adding tasks to queues, and following them. test_queue_workers.py covers the workers."""

import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from cluster import TIMEOUT_SECONDS, Cluster, wait_until
from relay import Relay

import sinew
from sinew import Client, Outcome, Queue, QueuedTask, Task, Transaction


@contextmanager
def working(queue: Queue, handler: Callable[[Task[Any]], object] = lambda task: task.payload) -> Iterator[None]:
    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        worker = pool.submit(queue.work, handler, stop=stop)
        try:
            yield
        finally:
            stop.set()
            worker.result(TIMEOUT_SECONDS)


def check_refused(db: Client, queue: Queue, kind: type[sinew.Error], text: str, payload: str = "") -> None:
    def order(tx: Transaction) -> None:
        tx["refused-order"] = ""
        queue.add(tx, payload)

    with pytest.raises(kind, match=text) as raised:
        db.transact(order)
    assert raised.value.outcome is Outcome.NOT_APPLIED
    assert db.get("refused-order") is None


@pytest.mark.parametrize("isolation", ["serializable", "snapshot"])
def test_only_the_attempt_that_commits_adds_its_task(db: Client, peer: Client, isolation: Any) -> None:
    def order(tx: Transaction, aborts: bool) -> Transaction:
        tasks.append(queue.add(tx, str(len(tasks))))
        tx[queue.name] = tx.get(queue.name) or ""
        tx.delete(f"{queue.name}/", prefix=True)
        if aborts:
            raise LookupError
        if len(tasks) == 2:
            peer.put(queue.name, "conflict")
        return tx

    tasks: list[QueuedTask] = []
    queue = db.queue(f"atomic-{isolation}")
    with pytest.raises(LookupError):
        db.transact(order, aborts=True)
    ended = db.options(isolation=isolation).transact(order, aborts=False)
    aborted, conflicted, committed = tasks
    for call in aborted.status, aborted.cancel, aborted.retry, conflicted.result:
        with pytest.raises(sinew.TaskNotFound):
            call()
    with pytest.raises(sinew.Closed):
        queue.add(ended, "")
    assert committed.status() == (committed.id, "ready", b"2", None, "", "", 0)
    assert queue.backlog()[:4] == (1, 0, 0, 0)


@pytest.mark.parametrize("records", [None, "queue-records/"])
def test_lost_response_adds_one_task(db: Client, relayed: Client, relay: Relay, records: str | None) -> None:
    queue = db.queue(f"settled-{bool(records)}")
    relay.lose_response(b"MARK", lambda: queue.backlog().ready)
    task = queue.add(relayed.options(records=records), "MARK")
    assert task.status().payload == b"MARK"
    assert queue.backlog().ready == 1


def test_repeated_addition_is_harmless_only_with_the_same_payload(db: Client) -> None:
    def handle(task: Task[Any]) -> object:
        queue.add(task.tx, {"é": [1.5, None]}, id="next/é")
        queue.add(task.tx, {"é": [1.5, None]}, id="next/é")
        if task.payload == "recurring":
            queue.add(task.tx, "the next time", id="own")
        return task.payload

    queue = db.queue("chained", codec=sinew.JSON, tries=1)
    queue.add(db, None, id="first")
    with working(queue, handle):
        assert queue.add(db, None, id="first").result() is None
        assert queue.task("next/é").result() == {"é": [1.5, None]}
        with pytest.raises(sinew.TaskFailed, match="another payload"):
            queue.add(db, "recurring", id="own").result()

    def correct(tx: sinew.Transaction) -> None:
        tx.put("chained/sent", "")
        queue.add(tx, "corrected", id="first")

    with pytest.raises(sinew.TaskExists):
        db.transact(correct)
    assert db.get("chained/sent") is None
    assert (queue.retry_all("retrying"), queue.cancel_all("failed")) == (0, 1)
    assert queue.backlog() == (0, 0, 0, 0, 0)


def test_tasks_of_one_transaction_start_in_order(db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[int] = []
    queue = db.queue("ordered")
    with monkeypatch.context() as patch:
        patch.setattr("time.time_ns", lambda: 0)
        tasks = db.transact(lambda tx: [queue.add(tx, str(number), delay=-1) for number in range(8)])
    with working(queue, lambda task: started.append(int(task.payload))):
        assert [task.result() for task in tasks] == [b""] * 8
    assert started == list(range(8))


def test_delayed_task_is_cancelled_and_retried(db: Client) -> None:
    queue = db.queue("postponed")
    task = queue.add(db, "later", delay=3600)
    with working(queue):
        for timeout in 0, 0.1:
            with pytest.raises(sinew.Timeout):
                task.result(timeout)
        assert queue.backlog() == (0, 1, 0, 0, 0)
        assert task.cancel() and task.cancel()
        with pytest.raises(sinew.TaskCancelled):
            task.result()
        assert task.retry()
        assert task.result() == b"later"
    assert not task.cancel() and not task.retry()
    assert task.result(0) == b"later"


def test_cancellation_with_a_lost_response_does_not_undo_a_retry(db: Client, relayed: Client, relay: Relay) -> None:
    task = db.queue("recancelled").add(db, "", id="MARK")
    relay.lose_response(b"MARK", lambda: task.status().state == "cancelled", then=task.retry)
    with pytest.raises(sinew.Unavailable) as raised:
        relayed.queue("recancelled").task("MARK").cancel()
    assert raised.value.outcome is Outcome.UNKNOWN
    assert task.status().state == "ready"


def test_failed_tasks_are_listed_and_retried(db: Client) -> None:
    def divide(task: Task[int]) -> float:
        return task.payload / 0

    # Each lane has its own pages.
    queue = db.queue("dividing", codec=sinew.JSON, tries=1, lanes=4)
    tasks = [queue.add(db, number, id=str(number)) for number in range(4)]
    db.queue("dividing").add(db, "{", id="malformed")
    with working(queue, divide):
        with pytest.raises(sinew.TaskFailed, match="in divide") as raised:
            tasks[0].result()
        wait_until(lambda: queue.backlog().failed == 5)
    assert raised.value.error == "ZeroDivisionError: division by zero"
    failed = sorted(queue.failed())
    assert [task.payload for task in failed] == [0, 1, 2, 3, b"{"]
    assert failed[0] == ("0", "failed", 0, None, raised.value.error, raised.value.traceback, 1)
    queue.retry_failed()
    with working(queue):
        wait_until(lambda: [task.status().result for task in tasks] == [0, 1, 2, 3])


def test_refused_addition_fails_its_transaction(db: Client) -> None:
    queue = db.queue("refusing")
    check_refused(db, queue, sinew.Error, "payload", "x" * 1_000_001)
    with pytest.raises(sinew.Error, match="at most 2,000 tasks"):
        db.transact(lambda tx: [queue.add(tx, "") for _ in range(2500)])
    with db.lock("queue-producer") as held:
        task = queue.add(held, "")
    check_refused(held, queue, sinew.FenceLost, "fence")
    full = db.queue("filled", capacity=1)
    full.add(db, "")
    check_refused(db, full, sinew.QueueFull, "filled")
    queue.pause()
    queue.resume()
    with pytest.raises(sinew.Error, match="pause"):
        queue.remove()
    queue.pause()
    queue.remove()
    with pytest.raises(sinew.TaskNotFound):
        task.result()
    check_refused(db, queue, sinew.Error, "refusing")


def test_restricted_producer_waits_through_a_failover(cluster: Cluster, pool: ThreadPoolExecutor) -> None:
    cluster.cli("user", "add", "producer:secret")
    cluster.cli("role", "add", "producer")
    cluster.cli("role", "grant-permission", "producer", "readwrite", "--prefix", "sinew-jobs/permitted:")
    cluster.cli("user", "grant-role", "producer", "producer")
    with cluster.connect() as root, cluster.connect(user="producer:secret") as db:
        queue = root.queue("permitted", tries=9)
        waiting = pool.submit(db.queue("permitted").add(db, "kept").result)
        with pytest.raises(sinew.Denied):
            root.queue("permitted-not").add(db, "")
        with cluster.killed(0), working(queue):
            assert waiting.result(TIMEOUT_SECONDS) == b"kept"


def test_closing_the_client_ends_a_wait(db: Client, pool: ThreadPoolExecutor) -> None:
    task = db.queue("abandoned").add(db, "")
    waiting = pool.submit(task.result)
    task.status()
    db.close()
    assert isinstance(waiting.exception(TIMEOUT_SECONDS), sinew.Closed)


def test_coroutines_add_tasks_and_await_results(db: Client) -> None:
    async def order(tx: sinew.AsyncTransaction) -> QueuedTask:
        return queue.add(tx, "inside")

    async def main() -> None:
        tasks = [await db.aio.transact(order), await queue.add(db.aio, "alone")]
        before = set(threading.enumerate())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(tasks[0].aresult(), 0.1)
        wait_until(lambda: all(thread.name != "sinew wait" for thread in set(threading.enumerate()) - before))
        with working(queue):
            assert [await task.aresult() for task in tasks] == [b"inside", b"alone"]

    queue = db.queue("awaited")
    asyncio.run(main())


def test_wrong_arguments_are_explained(db: Client) -> None:
    untyped: Any = db
    queue = untyped.queue("misused")
    cases: list[tuple[Callable[[], object], str]] = [
        (lambda: queue.add("payload", db), "first argument"),
        (lambda: queue.add(db, {}), "codec=sinew.JSON"),
        (lambda: queue.add(db, "", id=42), "must be str"),
        (lambda: db.queue("misused", codec=sinew.JSON).add(db, float("nan")), "JSON"),
        (lambda: db.queue("misused", timeout=0), "positive"),
        (lambda: untyped.queue("misused", priority=1), "no setting priority"),
    ]
    for call, text in cases:
        with pytest.raises((TypeError, ValueError), match=text):
            call()


def test_server_without_queues_applies_nothing(tmp_path: Path) -> None:
    etcd = os.environ.get("SINEW_TEST_ETCD") or pytest.skip("SINEW_TEST_ETCD is not set")
    with Cluster(tmp_path, command=[etcd]) as server, server.connect() as db:
        # As if it had been opened at another endpoint.
        queue = Queue(db._handle, "mail", sinew.BYTES)
        check_refused(db, queue, sinew.Unsupported, "queues need Sinew 0.6")
        for call in lambda: db.queue("mail"), queue.task("id").result:
            with pytest.raises(sinew.Unsupported, match="queues need Sinew 0.6"):
                call()
        assert db.count("") == 0
