"""Mistakes that the defaults prevent: escaped writes, forgotten IDs, and names that contain each other."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from cluster import Cluster, wait_until
from relay import Relay

import sinew
from sinew import Client, Transaction


def writes(db: Client, name: str) -> list[Callable[[Client], object]]:
    """Every kind of write, for a client on the connection of `db`."""
    queue = db.queue(name)
    queue.add(db, "", id="task")
    db.submit(f"{name}-job", [""])
    return [
        lambda client: client.put(name, ""),
        lambda client: client.delete(name),
        lambda client: client.transact(Transaction.put, name, ""),
        lambda client: client.register(name, ""),
        lambda client: queue.add(client, ""),
        lambda client: client.submit(f"{name}-new", [""]),
        lambda client: client.job(f"{name}-job").cancel(),
        lambda client: client.job(f"{name}-job").pause(),
        lambda client: sinew.Queue(client._handle, name, sinew.BYTES).pause(),
        lambda client: sinew.Queue(client._handle, name, sinew.BYTES).task("task").cancel(),
    ]


def check_unchanged(db: Client, name: str) -> None:
    assert db.get(name) is None
    assert db.queue(name).backlog().ready == 1
    assert db.job(f"{name}-job").progress().state == "open"
    with pytest.raises(sinew.Error) as raised:
        db.job(f"{name}-new").progress()
    assert raised.value.status == "NOT_FOUND"


def test_every_write_of_a_holder_and_its_block_is_fenced(db: Client, peer: Client) -> None:
    calls = writes(db, "escaped")
    calls.append(lambda client: client.queue("escaped", tries=9))
    with db.lock("escaped-lock", ttl=600) as held:
        peer.delete(held.key)
        for call in calls:
            for client in held, db, db.options(timeout=60):
                with pytest.raises(sinew.FenceLost):
                    call(client)
        db.lease().revoke()
    check_unchanged(db, "escaped")
    db.put("escaped", "after the block")


def test_block_fences_only_its_thread_and_connection(db: Client, peer: Client, pool: ThreadPoolExecutor) -> None:
    with db.lock("outer-lock", ttl=600) as outer, db.lock("inner-lock", ttl=600) as inner:
        db.put("scoped", "")
        peer.delete(outer.key)
        for client in db, inner:
            with pytest.raises(sinew.FenceLost):
                client.put("scoped", "")
        peer.put("scoped", "")
        pool.submit(db.put, "scoped", "").result()


def test_async_block_fences_only_its_task(db: Client, peer: Client) -> None:
    async def lead() -> None:
        async with db.aio.lock("async-lock", ttl=600) as held:
            peer.delete(held.key)
            for write in db.aio.put("led", ""), db.aio.transact(Transaction.put, "led", ""):
                with pytest.raises(sinew.FenceLost):
                    await write
            await asyncio.create_task(db.aio.put("led", "another task"))
        await db.aio.put("led", "after the block")

    asyncio.run(lead())


def test_all_inherited_fences_apply(server: Cluster, db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    with ExitStack() as stack:
        locks = [stack.enter_context(db.lock(name, ttl=600)) for name in ("first=lock", "second-lock")]
        monkeypatch.setenv("SINEW_FENCE", "\n".join(f"{held.key.decode()}={held.token}" for held in locks))
        command = stack.enter_context(server.connect())
        command.put("inheriting", "")
        locks[0].close()
        with pytest.raises(sinew.FenceLost):
            command.put("inheriting", "")


def test_function_cannot_write_beside_its_transaction(db: Client, peer: Client) -> None:
    for write in writes(db, "beside"):
        with pytest.raises(RuntimeError, match="nested"):
            db.transact(lambda _, write: write(db), write)
    check_unchanged(db, "beside")
    db.transact(lambda tx: db.queue("beside").add(tx, db.transact(Transaction.get, "beside") or ""))
    db.transact(lambda _: peer.put("beside", "deliberate"))


def test_ids_are_kept_unless_they_have_a_retention(db: Client) -> None:
    db.transact(Transaction.set_id, "kept")
    db.transact(Transaction.set_id, "expiring", retention=600)
    assert db.outcome("kept-marker") is db.outcome("expiring-marker", retention=600) is None
    for name, has_lease in ("kept", False), ("expiring", True):
        assert [bool(record.lease) for record in db.list(f"sinew-txn/{name}")] == [has_lease] * 2


def test_nested_names_are_distinct(db: Client) -> None:
    db.transact(sinew.Counter("hits/blog").add, 1)
    db.transact(sinew.Counter("hits/blog/first").add, 100)
    assert sinew.Counter("hits/blog").value(db) == db.transact(sinew.Counter("hits/blog").value) == 1
    db.put("scheduler/config", "")
    with db.lock("scheduler/eu"), db.observe("scheduler") as leaders:
        assert db.leader("scheduler") is next(leaders) is None
        with db.lock("scheduler", timeout=0) as held:
            assert db.leader("scheduler") == next(leaders) == db.entry(held.key)


def test_conflict_names_a_changed_key(db: Client, peer: Client) -> None:
    def copy(tx: Transaction) -> None:
        tx["copied"] = tx.get_many(["calm", "contended"])[1] or ""
        peer.put("contended", "")

    with pytest.raises(sinew.Conflict, match="contended") as raised:
        db.options(timeout=2).transact(copy)
    assert "calm" not in raised.value.message


def test_clients_spread_over_their_endpoints(server: Cluster) -> None:
    def is_used(relay: Relay) -> bool:
        before = relay.forwarded_bytes
        for client in clients:
            client.get("spread")
        return relay.forwarded_bytes - before > 10_000

    with ExitStack() as stack:
        relays = [stack.enter_context(closing(Relay(server.endpoints[0]))) for _ in range(2)]
        endpoints = [relay.endpoint for relay in relays]
        clients = [stack.enter_context(server.connect(endpoints=endpoints, spread=True)) for _ in range(30)]
        clients[0].put("spread", bytes(10_000))
        wait_until(lambda: all(map(is_used, relays)))
        relays[1].cut()
        assert not is_used(relays[1])
        relays[1].is_cut = False
        wait_until(lambda: is_used(relays[1]))
