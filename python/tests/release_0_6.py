"""A program that follows the manual of release 0.6. It must pass mypy and work unchanged.

Edit it only for a break that the changelog lists. It needs an empty cluster in SINEW_ENDPOINTS; test_releases.py starts
one.
"""

import asyncio
import os
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, assert_never

import sinew

TIMEOUT_SECONDS = 60


def describe(outcome: sinew.Outcome) -> str:
    match outcome:
        case sinew.Outcome.APPLIED:
            return "applied"
        case sinew.Outcome.NOT_APPLIED:
            return "not applied"
        case sinew.Outcome.UNKNOWN:
            return "outcome unknown"
        case _:
            assert_never(outcome)


@contextmanager
def raises(kind: type[sinew.Error], outcome: str = "not applied", code: str | None = None) -> Iterator[None]:
    try:
        yield
    except kind as error:
        assert describe(error.outcome) == outcome, error
        assert error.code == code, error
        assert error.message in str(error)
    else:
        raise AssertionError(f"{kind.__name__} was not raised")


def error_types() -> None:
    assert [describe(outcome) for outcome in sinew.Outcome] == [outcome.value for outcome in sinew.Outcome]
    for kind in (
        sinew.AlreadyCommitted,
        sinew.Closed,
        sinew.Compacted,
        sinew.Conflict,
        sinew.Denied,
        sinew.FenceLost,
        sinew.JobFailed,
        sinew.LeaseLost,
        sinew.QueueFull,
        sinew.TaskCancelled,
        sinew.TaskNotFound,
        sinew.Timeout,
        sinew.Unavailable,
        sinew.Unsupported,
    ):
        error: sinew.Error = kind("text", outcome=sinew.Outcome.UNKNOWN)
        assert isinstance(error, sinew.Error)
        assert (error.message, error.outcome, error.status, error.code) == ("text", sinew.Outcome.UNKNOWN, None, None)


def keys(db: sinew.Client) -> None:
    created: int = db.put("keys/a", b"1")
    changed = db.options(ack="all", timeout=TIMEOUT_SECONDS).put(key=b"keys/a", value="2")
    assert db.revision >= changed
    entry = db.entry("keys/a")
    assert entry is not None
    # Unpacking fails if the tuple gets another field.
    key, value, create_revision, mod_revision, version, lease = entry
    assert (key, value, create_revision, mod_revision, version, lease) == (b"keys/a", b"2", created, changed, 2, 0)
    first = sinew.KeyValue(key=key, value=b"1", create_revision=created, mod_revision=created, version=1, lease=0)
    assert db.entry("keys/a", revision=created) == first
    assert next(db.list("keys/", revision=created)) == first
    assert db.get("keys/a", revision=created) == b"1"
    for level in ("strong", "session", f"session={changed}", "bounded=60s", "eventual"):
        assert db.options(consistency=level).get("keys/a") == b"2", level

    db.put("keys/b", "")
    assert [entry.key for entry in db.list(prefix="keys/")] == [b"keys/a", b"keys/b"]
    assert db.delete("keys/a") == 1
    assert db.delete("keys/", prefix=True) == 1
    assert db.get("keys/a") is None


def order(tx: sinew.Transaction, number: int, *, item: str) -> bytes:
    tx.set_id(f"order-{number}")
    color = tx[f"stock/{item}"]
    del tx[f"stock/{item}"]
    tx[f"orders/{number}"] = item
    return color


def transactions(db: sinew.Client) -> None:
    db.put("stock/apple", "red")
    own = db.options(records="records/", isolation="serializable")
    assert own.transact(order, 17, item="apple") == b"red"
    revision = own.outcome("order-17")
    assert [entry.mod_revision for entry in db.list("orders/")] == [revision]
    with raises(sinew.AlreadyCommitted, "applied"):
        try:
            own.transact(order, 17, item="apple")
        except sinew.AlreadyCommitted as error:
            assert error.revision == revision
            raise
    try:
        own.transact(order, 18, item="apple")
    except KeyError:
        assert own.outcome(id="order-18") is None
    else:
        raise AssertionError("the apple was sold twice")

    visits = sinew.Counter("visits")
    assert visits.prefix == b"visits/"
    db.options(commit="parallel", settle=False).transact(visits.add)
    db.options(commit="three-phase", isolation="snapshot").transact(visits.add, amount=2)
    assert visits.value(db) == 3

    @db.transactional(commit="two-phase", timeout=TIMEOUT_SECONDS)
    def replace_orders(tx: sinew.Transaction, item: str) -> int:
        tx.put("orders/18", item)
        assert "orders/18" in tx
        assert tx.entry("orders/18") == sinew.KeyValue(b"orders/18", item.encode())
        assert [entry.value for entry in tx.list("orders/")] == [b"apple", item.encode()]
        assert [entry.key for entry in tx.range(start="orders/", end="orders/18")] == [b"orders/17"]
        tx.delete("orders/", prefix=True)
        assert tx.get("orders/17") is None
        tx.put(key="orders/19", value=item)
        return visits.value(tx)

    assert replace_orders("pear") == 3
    assert [(entry.key, entry.value) for entry in db.list("orders/")] == [(b"orders/19", b"pear")]


@sinew.transactional
def deposit(tx: sinew.Transaction, account: str, amount: int) -> None:
    tx[account] = str(int(tx.get(account) or 0) + amount)


@sinew.transactional
def transfer(tx: sinew.Transaction, source: str, target: str, amount: int) -> sinew.Transaction:
    deposit(tx, source, -amount)
    deposit(tx, target, amount)
    return tx


def composition(db: sinew.Client) -> None:
    deposit(db, "accounts/ann", 30)
    committed = transfer(db.options(commit="two-phase"), "accounts/ann", "accounts/bob", 10).committed_revision
    assert [(entry.value, entry.mod_revision) for entry in db.list("accounts/")] == [
        (b"20", committed),
        (b"10", committed),
    ]


def bounded_reads(db: sinew.Client) -> None:
    def take(tx: sinew.Transaction) -> bytes:
        assert tx.get_many(["letters/b", "letters/z"]) == [b"b", None]
        assert tx.snapshot.get("letters/c") == b"c"
        assert [entry.value for entry in tx.snapshot.list("letters/", limit=1, reverse=True)] == [b"c"]
        [first] = tx.list("letters/", limit=1)
        del tx[first.key]
        return first.value

    for name in "abc":
        db.put(f"letters/{name}", name)
    assert [entry.value for entry in db.range("letters/a", "letters/c", limit=50)] == [b"a", b"b"]
    assert [entry.value for entry in db.list("letters/", limit=2, reverse=True)] == [b"c", b"b"]
    assert db.transact(take) == b"a"
    assert db.count("letters/") == 2


def watches_and_caches(db: sinew.Client) -> None:
    first = db.put("config/color", "blue")
    cache: sinew.Cache
    watch: sinew.Watch
    with db.cache("config/") as cache, db.watch("config/", prefix=True) as watch:
        assert cache["config/color"] == b"blue"
        assert watch.poll(timeout=0) is None
        written = db.put("config/size", "large")
        db.delete("config/color")
        assert watch.poll(TIMEOUT_SECONDS) == sinew.Event(key=b"config/size", value=b"large", revision=written)
        key, value, deleted = next(watch)
        assert (key, value) == (b"config/color", None)

        cache.wait_for(deleted, timeout=TIMEOUT_SECONDS)
        assert isinstance(cache, Mapping)
        assert cache.snapshot() == dict(cache.items()) == {b"config/size": b"large"}
        assert (len(cache), list(cache), list(cache.values())) == (1, [b"config/size"], [b"large"])
        assert cache.get("config/color") is None
        assert cache.revision >= deleted
        assert cache.age < TIMEOUT_SECONDS
        with raises(sinew.Timeout):
            cache.wait_for(2**62, timeout=0)

    watch = db.watch("config/color", start_revision=first)
    assert [next(watch).revision, next(watch).revision] == [first, deleted]
    watch.close()
    assert list(watch) == []


def leases(db: sinew.Client) -> None:
    lease: sinew.Lease
    with db.lease(ttl=60) as lease, db.watch("leased/a") as watch:
        assert (lease.ttl, int(lease)) == (60, lease.id)
        db.put("leased/a", "1", lease=lease)
        db.transact(lambda tx: tx.put("leased/b", "1", lease=lease.id))
        assert [entry.lease for entry in db.list("leased/")] == [lease.id] * 2
        assert not lease.lost.is_set()
        lease.revoke()
        assert [next(watch).value, next(watch).value] == [b"1", None]
    with raises(sinew.LeaseLost):
        db.put("leased/a", "2", lease=lease)

    detached = db.lease()
    detached.detach()
    assert detached.lost.wait(TIMEOUT_SECONDS)


def locks_and_elections(db: sinew.Client) -> None:
    with db.lock("lock") as first:
        fenced: sinew.Client = first
        fenced.put("plan", "first")
        assert first.key.startswith(b"lock/")
        assert not first.lost.is_set()
        with raises(sinew.Timeout):
            db.lock("lock", timeout=0)
    for stale in (first, db.options(fence=(first.key, first.token))):
        with raises(sinew.FenceLost, code="fence-lost"):
            stale.put("plan", "stale")
    assert db.get("plan") == b"first"

    second: sinew.Held = db.lock(name="lock", value="one", ttl=60, timeout=TIMEOUT_SECONDS)
    assert second.token > first.token
    second.proclaim("two")
    leader = db.leader("lock")
    assert leader is not None
    assert (leader.key, leader.value, leader.create_revision) == (second.key, b"two", second.token)
    second.close()
    assert db.leader("lock") is None


def services(db: sinew.Client) -> None:
    registration: sinew.Registration
    with db.cache("services/") as members:
        changes = members.changes()
        assert next(changes) == {}
        with db.register("services/a", "10.0.0.1", ttl=60) as registration:
            assert registration.is_registered
            assert next(changes) == {b"services/a": b"10.0.0.1"}
        assert next(changes) == {}

    leaders: sinew.Observer
    with db.observe("observed") as leaders:
        assert next(leaders) is None
        with db.lock("observed", value="one", ttl=60):
            leader = next(leaders)
            assert leader is not None
            assert leader.value == b"one"
        assert next(leaders) is None


def forks(db: sinew.Client) -> None:
    child = os.fork()
    if child == 0:
        status = 1
        try:
            deposit(db, "forked", 1)
            status = 0
        finally:
            os._exit(status)
    assert os.waitpid(child, 0) == (child, 0)
    deposit(db, "forked", 1)
    assert db.get("forked") == b"2"


def handle(task: sinew.Task) -> str:
    assert task.token > 0
    assert not task.stop.is_set()
    task.tx[f"done/{task.id}"] = task.target
    if task.payload == b"invalid":
        raise sinew.PermanentFailure("permanent")
    if task.attempt == 1:
        raise RuntimeError("temporary")
    return f"task {task.number}"


def jobs(db: sinew.Client) -> None:
    settings = sinew.JobSettings(
        tries=3,
        pause=0.001,
        timeout=TIMEOUT_SECONDS,
        deadline=600,
        keep=600,
        limit=2,
        key_limit=1,
        after=[],
        after_any=False,
        share=10,
        beside="",
        lanes=1,
    )
    flaky = sinew.NewTask(payload="flaky", target="machine", key="rack", priority=1)
    job: sinew.Job = db.submit("mixed", [flaky, "invalid"], **settings)
    db.work(job.name, handle, parallel=2, stop=threading.Event())
    assert job.wait(timeout=TIMEOUT_SECONDS) == sinew.Progress(
        state="ended",
        initial=0,
        running=0,
        delayed=0,
        committed=1,
        failed=1,
        cancelled=0,
        repeated_after_error=1,
        repeated_after_loss=0,
        reason="",
    )
    assert job.committed() == {0: b"task 0"}
    assert "permanent" in job.errors()[1]
    assert [entry.value for entry in db.list("done/")] == [b"machine"]
    with raises(sinew.JobFailed, "applied"):
        job.results()


def job_control(db: sinew.Client) -> None:
    db.submit(name="plain", tasks=["a", b"b"])
    job = db.job("plain")
    job.pause()
    assert job.progress().state == "paused"
    job.resume()
    job.cancel("enough", let_finish=True)
    end = job.wait()
    assert (end.cancelled, end.reason) == (2, "enough")
    job.retry(cancelled=True)
    db.work("plain", lambda task: task.payload.upper())
    assert job.results(timeout=TIMEOUT_SECONDS) == [b"A", b"B"]
    job.remove()
    try:
        db.job("missing").progress()
    except sinew.Error as error:
        assert error.status == "NOT_FOUND", error
    else:
        raise AssertionError("the job exists")


def send(mail: sinew.Queue, task: sinew.Task[dict[str, Any]]) -> dict[str, bool]:
    kind = task.payload["kind"]
    if kind == "invalid":
        raise sinew.PermanentFailure("permanent")
    if kind == "flaky" and task.attempt == 1:
        raise RuntimeError("temporary")
    if kind == "greeting":
        mail.add(task.tx, {"kind": "reminder"}, id="reminder")
    task.tx[f"sent/{task.id}"] = kind
    return {"sent": True}


@contextmanager
def working(queue: sinew.Queue, handler: Any, **options: int) -> Iterator[None]:
    stop = threading.Event()
    worker = threading.Thread(target=partial(queue.work, handler, stop=stop, **options))
    worker.start()
    try:
        yield
    finally:
        stop.set()
        worker.join()


def queues(db: sinew.Client) -> None:
    settings = sinew.QueueSettings(tries=3, pause=0.001, timeout=TIMEOUT_SECONDS, keep=600, capacity=100, lanes=1)
    mail: sinew.Queue = db.queue("mail", codec=sinew.JSON, **settings)

    @sinew.transactional
    def register(tx: sinew.Transaction, name: str) -> sinew.QueuedTask:
        tx[f"users/{name}"] = "new"
        return mail.add(tx, {"kind": "greeting"}, id=name)

    greeting = register(db, "ann")
    assert register(db, "ann").id == "ann"
    flaky = mail.add(db, {"kind": "flaky"})
    invalid = mail.add(db, {"kind": "invalid"})
    later = mail.add(db, {"kind": "later"}, delay=3600)
    ready, delayed, running, failed, oldest_age = mail.backlog()
    assert (ready, delayed, running, failed) == (3, 1, 0, 0)
    assert oldest_age >= 0
    assert later.status().state == "delayed"
    assert later.cancel()
    for task, expected in (later, sinew.TaskCancelled), (mail.task("unknown"), sinew.TaskNotFound):
        try:
            task.result(timeout=TIMEOUT_SECONDS)
        except expected:
            continue
        raise AssertionError(f"{task.id} has a result")
    assert later.retry()

    with working(mail, partial(send, mail), parallel=2):
        for task in greeting, mail.task("reminder"), flaky, later:
            assert task.result(timeout=TIMEOUT_SECONDS) == {"sent": True}
        try:
            invalid.result(timeout=TIMEOUT_SECONDS)
        except sinew.TaskFailed as failure:
            assert "permanent" in failure.error
            assert "in send" in failure.traceback
        else:
            raise AssertionError("the invalid mail was sent")
    assert db.get("sent/mail/reminder") == b"reminder"

    status: sinew.TaskStatus = flaky.status()
    assert (status.id, status.state, status.failures) == (flaky.id, "committed", 1)
    assert (status.payload, status.result) == ({"kind": "flaky"}, {"sent": True})
    assert "temporary" in status.error
    assert [status.id for status in mail.failed()] == [invalid.id]
    mail.retry_failed()


def shout(task: sinew.Task) -> bytes:
    task.tx["shouted-by"] = str(os.getpid())
    return task.payload.upper()


def queue_control(db: sinew.Client) -> None:
    shouts = db.queue("shouts", codec=sinew.BYTES)
    shouts.pause()
    task = shouts.add(db, "hello")
    shouts.resume()
    with working(shouts, shout, processes=1):
        assert task.result(timeout=TIMEOUT_SECONDS) == b"HELLO"
    assert db.get("shouted-by") not in (None, str(os.getpid()).encode())
    shouts.pause()
    shouts.remove()


@sinew.transactional
async def increment(tx: sinew.AsyncTransaction, key: str) -> int:
    count = int(await tx.get(key) or 0) + 1
    tx[key] = str(count)
    return count


async def coroutines(db: sinew.Client) -> None:
    aio: sinew.AsyncClient = db.aio
    async with aio.watch("async/count") as watch, aio.cache("async/") as cache:
        assert await increment(aio, "async/count") == 1
        async for event in watch:
            assert event.value == b"1"
            break
        await cache.reached(await aio.put("async/color", "blue"))
        assert cache["async/color"] == await aio.get("async/color") == b"blue"
    assert [entry.key async for entry in aio.list("async/")] == [b"async/color", b"async/count"]
    assert await aio.count("async/") == 2
    await aio.transact(deposit, "async/account", 5)

    async with aio.lock("async-lock", value="one", ttl=60) as held, aio.observe("async-lock") as leaders:
        assert await increment(held, "async/count") == 2
        assert not held.lost.is_set()
        async for leader in leaders:
            assert leader is not None
            assert leader.key == held.key
            break
    async with aio.register("async/service", "ready", ttl=60):
        assert await aio.get("async/service") == b"ready"
    assert await aio.delete("async/", prefix=True) == 3

    queue = await asyncio.to_thread(db.queue, "async-shouts")
    with working(queue, shout):
        task = await queue.add(aio, "hello")
        assert await task.aresult(TIMEOUT_SECONDS) == b"HELLO"


def main() -> None:
    error_types()
    with sinew.connect(timeout=TIMEOUT_SECONDS, failover=TIMEOUT_SECONDS) as db:
        for step in (
            keys,
            transactions,
            composition,
            forks,
            bounded_reads,
            watches_and_caches,
            leases,
            locks_and_elections,
            services,
            jobs,
            job_control,
            queues,
            queue_control,
        ):
            step(db)
        asyncio.run(coroutines(db))
    with raises(sinew.Closed):
        db.get("plan")

    endpoints = os.environ["SINEW_ENDPOINTS"].split(",")
    db = sinew.connect(endpoints=endpoints, cacert=None, cert=None, key=None, user=None, password=None)
    assert db.get("plan") == b"first"
    db.close()
    print("done")


if __name__ == "__main__":
    main()
