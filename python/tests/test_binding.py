"""The dangers of a native extension: exits, forks, cancellation, panics and threads."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from cluster import ADDRESSES, TIMEOUT_SECONDS, Cluster, run, wait_until

import sinew
from sinew import AsyncTransaction, Client, Transaction
from sinew._blocking import finish

# Importing takes longer than the rest, so each exit is that of a child which was forked before the first call.
EXITS = """
import asyncio, os, random, sys, threading, time
import sinew

def repeat(call):
    while True:
        call()

async def read(db):
    while True:
        await asyncio.gather(*(db.aio.get("exits/key") for _ in range(8)))

def exit_with_calls_in_flight(number):
    global db, watch, cache
    db = sinew.connect(failover=60)
    watch = db.watch("exits/key")
    cache = db.cache("exits/")
    calls = [lambda: db.put("exits/key", ""), lambda: next(watch), lambda: asyncio.run(read(db))]
    for call in calls:
        threading.Thread(target=repeat, args=[call], daemon=True).start()
    time.sleep(random.Random(number).random() / 200)
    sys.exit(7)

for number in range(int(sys.argv[1])):
    if not (child := os.fork()):
        exit_with_calls_in_flight(number)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert status == 7, f"exit {number} had the status {status}"
"""

FORKS = """
import os, sinew, threading

def add(tx):
    counter.add(tx)
    return queue.add(tx, "").id

def load():
    while not stop.is_set():
        db.transact(add)
        with db.lock("forks/lock"):
            len(cache)

db = sinew.connect(failover=60)
counter, queue, cache, stop = sinew.Counter("forks/count"), db.queue("forks"), db.cache("forks/"), threading.Event()
threads = [threading.Thread(target=load) for _ in range(3)]
for thread in threads:
    thread.start()
children = []
for _ in range(40):
    if not (child := os.fork()):
        with db.lease() as lease:
            writer = db.transact(lambda tx: tx._core.writer_id)
            os.write(1, f"{lease.id} {writer} {db.transact(add)}\\n".encode())
        cache.wait_for(db.revision)
        os._exit(0)
    children.append(child)
statuses = [os.waitpid(child, 0)[1] for child in children]
stop.set()
for thread in threads:
    thread.join()
assert not any(statuses), statuses
assert counter.value(db) == queue.backlog().ready
"""

WSGI = """
import os, sinew

db = sinew.connect(failover=60)
cache, queue, visits = db.cache("served/"), db.queue("served"), sinew.Counter("served/visits")
db.transact(visits.add, 0)

def visit(tx):
    visits.add(tx)
    return queue.add(tx, "").id

def app(environment, start):
    task = db.transact(visit)
    cache.wait_for(db.revision)
    start("200 OK", [])
    return [f"{os.getpid()} {task}".encode()]
"""


@pytest.mark.parametrize("exits", [100, pytest.param(1000, marks=pytest.mark.soak)])
def test_exits_with_calls_in_flight(server: Cluster, exits: int) -> None:
    result = subprocess.run([sys.executable, "-c", EXITS, str(exits)], env=server.environment(), capture_output=True)
    assert (result.returncode, result.stderr) == (0, b"")


def test_children_forked_under_load_have_distinct_ids(server: Cluster) -> None:
    output = run(sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKS, env=server.environment())
    for ids in zip(*(line.split() for line in output.splitlines()), strict=True):
        assert len(set(ids)) == 40


@pytest.mark.parametrize("kind", ["sync", "gthread", "gevent"])
def test_gunicorn_shares_a_preloaded_client(tmp_path: Path, pool: ThreadPoolExecutor, kind: str) -> None:
    def visit(_: object) -> list[str]:
        with closing(HTTPConnection(address, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("GET", "/")
            response = connection.getresponse()
            assert response.status == 200
            return response.read().decode().split()

    def is_serving() -> bool:
        with suppress(ConnectionRefusedError):
            visits.append(visit(None))
        return bool(visits)

    def has_another_process_served() -> bool:
        visits.append(visit(None))
        return len({process for process, _ in visits}) > 1

    visits: list[list[str]] = []
    address = next(ADDRESSES)
    (tmp_path / "served.py").write_text(WSGI)
    # Each worker is replaced by a new fork after a few requests.
    flags = ["--preload", "--workers=2", "--max-requests=10", f"--worker-class={kind}", f"--bind={address}"]
    with Cluster(tmp_path) as server, server.connect() as db:
        command = [sys.executable, "-m", "gunicorn", "--no-control-socket", *flags, "served:app"]
        with subprocess.Popen(command, env=server.environment(), cwd=tmp_path) as gunicorn:
            try:
                wait_until(is_serving)
                visits += map(visit, range(29))
                # A gevent worker accepts requests for up to a second after it has reached the limit.
                wait_until(has_another_process_served)
            finally:
                gunicorn.send_signal(signal.SIGTERM)
        assert gunicorn.returncode == 0
        assert len({task for _, task in visits}) == sinew.Counter("served/visits").value(db) == len(visits)


class CancelledAt:
    """Awaits a coroutine, and cancels the task at one of its suspensions, either before or after that has ended."""

    def __init__(self, steps: Coroutine[Any, Any, None], suspension: int, is_late: bool) -> None:
        self._steps = steps
        self._suspensions_left = suspension
        self._is_late = is_late

    def __await__(self) -> Generator[Any, None, None]:
        task = asyncio.current_task()
        assert task
        error: BaseException | None = None
        while True:
            try:
                awaited = self._steps.throw(error) if error else self._steps.send(None)
            except StopIteration:
                return
            error = None
            is_cancelled = self._suspensions_left == 0
            self._suspensions_left -= 1
            if is_cancelled and self._is_late and awaited:
                # This callback precedes the one that resumes the task.
                awaited.add_done_callback(lambda _: task.cancel())
            elif is_cancelled:
                task.cancel()
            try:
                yield awaited
            except asyncio.CancelledError as cancellation:
                error = cancellation


@pytest.mark.parametrize("is_late", [False, True])
def test_cancellation_at_every_await_leaks_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_late: bool
) -> None:
    async def order(tx: AsyncTransaction) -> None:
        tx["orders"] = str(int(await tx.get("orders") or 0) + 1)
        queue.add(tx, "")

    async def service() -> None:
        async with (
            db.aio.lock("lock", ttl=600) as held,
            db.aio.register("registered", "", ttl=600),
            db.aio.watch("news") as watch,
            db.aio.cache("news") as cache,
            db.aio.observe("lock") as leaders,
        ):
            await anext(leaders)
            await cache.reached(await held.put("news", ""))
            await anext(watch)
            await held.transact(order)
            await held.transact(Transaction.get, "orders")

    async def run_until(suspension: int) -> None:
        await CancelledAt(service(), suspension, is_late)

    async def cancel_everywhere() -> int:
        for suspension in range(1000):
            task = asyncio.create_task(run_until(suspension))
            await asyncio.wait([task])
            assert asyncio.all_tasks() == {asyncio.current_task()}
            assert (db.leader("lock"), db.get("registered")) == (None, None), suspension
            assert not server.post("/v3/lease/leases").get("leases"), suspension
            if not task.cancelled():
                task.result()
                break
        return suspension

    monkeypatch.setattr("sinew._awaiting.CLEANUP_SECONDS_MAX", TIMEOUT_SECONDS)
    with Cluster(tmp_path) as server, server.connect() as db:
        queue = db.queue("ordered")
        assert 10 < asyncio.run(cancel_everywhere()) < 999
        assert queue.backlog().ready == int(db.get("orders") or 0)


def test_panic_is_an_exception(db: Client) -> None:
    with pytest.raises(sinew.Error, match="panicked.*a planted defect") as raised:
        finish(db._handle.connection.core.panic())
    assert raised.value.outcome is sinew.Outcome.UNKNOWN
    assert db.get("missing") is None


@pytest.mark.skipif(not Path("/proc/self/task").exists(), reason="it counts threads in /proc")
def test_waiting_coroutines_take_no_threads(db: Client, peer: Client) -> None:
    async def wait() -> None:
        results = [asyncio.create_task(queue.task(f"{number}").aresult()) for number in range(tasks)]
        locks = [asyncio.create_task(db.aio.lock("awaited")) for _ in range(20)]
        while await db.aio.count("awaited/") < 21:
            await asyncio.sleep(0.01)
        assert len(os.listdir("/proc/self/task")) <= threads
        for lock in locks:
            lock.cancel()
        stop = threading.Event()
        working = asyncio.create_task(asyncio.to_thread(peer.queue("awaited").work, lambda _: "done", stop=stop))
        assert await asyncio.gather(*results) == [b"done"] * tasks
        stop.set()
        await asyncio.wait([working, *locks])

    tasks = 300
    queue = db.queue("awaited")
    db.transact(lambda tx: [queue.add(tx, "", id=f"{number}") for number in range(tasks)])
    with peer.lock("awaited"):
        threads = len(os.listdir("/proc/self/task"))
        asyncio.run(wait())


@pytest.mark.parametrize("wait", [lambda db: db.lock("interrupted"), lambda db: next(db.watch("interrupted"))])
def test_signal_interrupts_a_wait(db: Client, peer: Client, wait: Callable[[Client], object]) -> None:
    with peer.lock("interrupted") as held:
        # A shell's background job ignores SIGINT.
        signal.signal(signal.SIGUSR1, signal.default_int_handler)
        threading.Timer(0.3, os.kill, [os.getpid(), signal.SIGUSR1]).start()
        with pytest.raises(KeyboardInterrupt):
            wait(db)
        wait_until(lambda: [entry.key for entry in db.list("interrupted/")] == [held.key])
