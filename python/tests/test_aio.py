"""The client for asyncio: its calls, cancellation, and its use of threads."""

import asyncio
import functools
import threading
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec, assert_type

import pytest
from cluster import TIMEOUT_SECONDS, Cluster, wait_until
from relay import Relay

import sinew
from sinew import AsyncTransaction, Client, Transaction, _pool

P = ParamSpec("P")


def in_loop(test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        asyncio.run(asyncio.wait_for(test(*args, **kwargs), TIMEOUT_SECONDS))

    return run


async def until(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(wait_until, condition)


async def cancel(task: asyncio.Task[Any]) -> None:
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


@pytest.fixture(autouse=True)
def small_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_pool, "_pools", {})
    monkeypatch.setattr(_pool, "THREADS_MAX", 2)
    monkeypatch.setattr("sinew._awaiting.CLEANUP_SECONDS_MAX", TIMEOUT_SECONDS)


@sinew.transactional
async def add(tx: AsyncTransaction, key: str) -> int:
    count = int(await tx.get(key) or 0) + 1
    tx[key] = str(count)
    return count


@sinew.transactional
def double(tx: Transaction, key: str) -> int:
    assert threading.current_thread() is not threading.main_thread()
    tx[key] = str(2 * int(tx[key]))
    return int(tx[key])


@in_loop
async def test_keys(db: Client) -> None:
    revisions = [await db.aio.put(f"aio/keys/{name}", name) for name in "abc"]
    assert await db.aio.entry("aio/keys/a") == db.entry("aio/keys/a")
    assert await db.aio.get("aio/keys/b", revision=revisions[0]) is None
    assert [entry.value async for entry in db.aio.list("aio/keys/")] == [b"a", b"b", b"c"]
    assert [entry.value async for entry in db.aio.range("aio/keys/", "aio/keys/c", limit=1, reverse=True)] == [b"b"]
    assert await db.aio.count("aio/keys/") == 3
    assert await db.aio.delete("aio/keys/", prefix=True) == 3


@in_loop
async def test_async_and_blocking_functions_compose(db: Client) -> None:
    async def both(tx: AsyncTransaction, key: str) -> AsyncTransaction:
        await tx.set_id(key)
        await add(tx, key)
        await double(tx, key)
        assert await asyncio.gather(*(reader.get(key) for reader in (tx, tx.snapshot))) == [b"2", b"2"]
        assert await db.aio.get(key) is None
        return tx

    tx = await db.aio.transact(both, "aio/composed")
    assert tx.committed_revision == await db.aio.outcome("aio/composed")
    assert assert_type(await double(db.aio, "aio/composed"), int) == 4
    assert assert_type(await db.aio.transact(add, "aio/composed"), int) == 5
    with pytest.raises(sinew.AlreadyCommitted):
        await db.aio.transact(both, "aio/composed")
    with pytest.raises(sinew.Closed):
        del tx["aio/composed"]


@in_loop
async def test_misused_transactions_are_reported(db: Client) -> None:
    async def nested(_: AsyncTransaction) -> None:
        await add(db.aio, "aio/nested")

    with pytest.raises(RuntimeError, match="nested"):
        await db.aio.transact(nested)
    assert db.get("aio/nested") is None
    with pytest.raises(TypeError, match="async def"):
        await db.aio.transact(lambda tx: nested(tx))
    with pytest.raises(RuntimeError, match="StopIteration"):
        await db.aio.transact(lambda _: next(iter(())))


@in_loop
async def test_conflicts_and_lost_responses_commit_once(db: Client, relay: Relay, relayed: Client) -> None:
    async def marked(tx: AsyncTransaction) -> int:
        tx["aio/marker"] = ""
        return await add(tx, "aio/once")

    assert sorted(await asyncio.gather(*(add(db.aio, "aio/once") for _ in range(6)))) == [1, 2, 3, 4, 5, 6]
    relay.lose_response(b"aio/marker", lambda: db.entry("aio/marker"))
    assert await relayed.aio.transact(marked) == 7
    assert db.get("aio/once") == b"7"


@in_loop
async def test_cancelled_function_writes_nothing(db: Client) -> None:
    started = threading.Event()
    resume = threading.Event()

    def write(tx: Transaction) -> None:
        tx["aio/aborted"] = ""
        started.set()
        resume.wait(TIMEOUT_SECONDS)

    task = asyncio.create_task(db.aio.transact(write))
    await until(started.is_set)
    await cancel(task)
    resume.set()
    _pool._pools.popitem()[1].shutdown()
    assert db.get("aio/aborted") is None


@in_loop
async def test_cancelled_commit_is_applied_once(db: Client, relay: Relay, relayed: Client) -> None:
    async def marked(tx: AsyncTransaction) -> None:
        tx["aio/in-flight"] = str(await add(tx, "aio/committing"))

    task = asyncio.create_task(relayed.aio.transact(marked))
    relay.lose_response(b"aio/in-flight", task.done)
    await until(lambda: db.get("aio/committing"))
    await cancel(task)
    assert relayed.get("aio/committing") == b"1"


@in_loop
async def test_writes_of_a_holder_are_fenced(db: Client) -> None:
    async with db.aio.lock("aio/fenced", ttl=600) as held:
        await held.proclaim("me")
        leader = await db.aio.leader("aio/fenced")
        assert leader and leader[:3] == (held.key, b"me", held.token)
        with pytest.raises(sinew.Timeout):
            await db.aio.lock("aio/fenced", timeout=0)
        lost = asyncio.create_task(held.lost.wait())
        await db.aio.delete(held.key)
        for write in (held.options(timeout=60).put("aio/plan", ""), add(held, "aio/plan")):
            with pytest.raises(sinew.FenceLost):
                await write
        assert not lost.done()
    await lost


@in_loop
async def test_waiters_starve_nothing_and_leave_nothing(server: Cluster, db: Client) -> None:
    async def follow() -> None:
        async for _ in db.aio.watch("aio/silent"):
            pass

    async def linger(tx: AsyncTransaction) -> None:
        await add(tx, "aio/busy")
        await asyncio.Event().wait()

    async with db.aio.lock("aio/queue", ttl=600) as held:
        waits = [wait for _ in range(4) for wait in (db.aio.lock("aio/queue"), follow(), db.aio.transact(linger))]
        tasks = [asyncio.create_task(wait) for wait in waits]
        await until(lambda: db.count("aio/queue/") == 5)
        leases = {f"{entry.lease:016x}" for entry in db.list("aio/queue/")}
        assert leases <= set(server.cli("lease", "list").split())
        assert await add(held, "aio/busy") == 1
        await asyncio.gather(*map(cancel, tasks))
        assert [entry.key for entry in db.list("aio/queue/")] == [held.key]
    assert leases.isdisjoint(server.cli("lease", "list").split())


@pytest.mark.parametrize("cancellations", [1, 2])
@in_loop
async def test_lock_acquired_during_cancellation_is_released(db: Client, cancellations: int) -> None:
    task = asyncio.create_task(db.aio.lock("aio/raced", ttl=600))
    await asyncio.sleep(0)
    # This blocks the loop, so that the task cannot receive its lock.
    wait_until(lambda: db.leader("aio/raced"))
    for _ in range(cancellations):
        task.cancel()
        await asyncio.sleep(0)
    await asyncio.wait([task])
    assert task.cancelled()
    assert db.leader("aio/raced") is None


@in_loop
async def test_loop_runs_while_blocking_functions_fill_the_pool(db: Client) -> None:
    resume = threading.Event()
    busy = [asyncio.create_task(db.aio.transact(lambda _: resume.wait(TIMEOUT_SECONDS))) for _ in range(2)]
    write = asyncio.create_task(db.aio.transact(Transaction.put, "aio/queued", ""))
    await asyncio.sleep(0)
    with pytest.raises(sinew.Unavailable, match="could not start") as raised:
        await db.aio.options(timeout=0.05).transact(Transaction.put, "aio/queued", "")
    assert raised.value.outcome is sinew.Outcome.NOT_APPLIED
    assert await add(db.aio, "aio/beside") == 1
    await cancel(write)
    resume.set()
    await asyncio.gather(*busy)
    _pool._pools.popitem()[1].shutdown()
    assert db.get("aio/queued") is None


@in_loop
async def test_cancelled_wait_loses_no_event(db: Client) -> None:
    async with db.aio.watch("aio/news/", prefix=True) as watch:
        waiting = asyncio.create_task(watch.poll(None))
        assert await watch.poll(0.01) is None
        revision = db.put("aio/news/a", "1")
        assert watch._core.ready().wait(TIMEOUT_SECONDS)
        await cancel(waiting)
        assert await anext(watch) == (b"aio/news/a", b"1", revision)
    assert [event async for event in watch] == []


@in_loop
async def test_break_closes_a_watch(db: Client) -> None:
    opening = db.aio.watch("aio/break", start_revision=db.put("aio/break", ""))
    async for _ in opening:
        break
    await until(lambda: not opening._resource._core.is_open())


@in_loop
async def test_registration_and_notifications(db: Client) -> None:
    async with db.aio.cache("aio/members/") as cache, db.aio.observe("aio/leader") as leaders:
        changes = cache.changes()
        assert await anext(changes) == {}
        assert await anext(leaders) is None
        registration = await db.aio.register("aio/members/a", "up")
        held = await db.aio.lock("aio/leader")
        assert await anext(changes) == {b"aio/members/a": b"up"}
        assert await anext(leaders) == db.entry(held.key)
        await asyncio.gather(registration.aclose(), held.aclose())
        await cache.reached(db.put("aio/members/b", ""))
        assert await anext(changes) == {b"aio/members/b": b""}
        assert await anext(leaders) is None
        with pytest.raises(sinew.Timeout):
            await cache.reached(2**60, 0.01)
    assert [state async for state in changes] == []
