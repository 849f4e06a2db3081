"""Compares the client's CPU time with that of etcd-client-py, on a member that it starts: python benchmark.py

Short rounds alternate between the clients, so that both meet the same noise. Each figure is a median over the rounds.
"""

import asyncio
import logging
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import etcd_client
from cluster import BINARY, Cluster

import sinew

ROUNDS = 9
VALUE = bytes(256)
Step = Callable[[], Awaitable[object]]


class Case(NamedTuple):
    name: str
    ours: Step
    theirs: Step
    calls: int = 300
    coroutines: int = 1


async def cpu_microseconds(step: Step, case: Case) -> float:
    async def repeat() -> None:
        for _ in range(case.calls):
            await step()

    started = time.process_time()
    await asyncio.gather(*(repeat() for _ in range(case.coroutines)))
    return (time.process_time() - started) / (case.calls * case.coroutines) * 1e6


def blocking(call: Callable[[], object]) -> Step:
    async def step() -> None:
        call()

    return step


def transaction(db: sinew.Client, other: Any, count: int) -> Case:
    """Reads one key, and writes `count` keys if that is unchanged."""

    async def ours(tx: sinew.AsyncTransaction) -> None:
        await tx.get(b"key")
        for key in keys:
            tx[key] = VALUE

    async def theirs() -> None:
        unchanged = etcd_client.Compare.value(b"key", etcd_client.CompareOp.EQUAL, bytes(await other.get(b"key")))
        puts = [etcd_client.TxnOp.put(key, VALUE) for key in keys]
        await other.txn(etcd_client.Txn().when([unchanged]).and_then(puts))

    keys = [b"written/%d" % number for number in range(count)]
    return Case(f"transaction with {count} puts", lambda: db.aio.transact(ours), theirs, 50)


def listing(db: sinew.Client, other: Any, count: int) -> Case:
    async def ours() -> None:
        assert len([entry async for entry in db.aio.list(prefix)]) == count

    async def theirs() -> None:
        assert len(await other.get_prefix(prefix)) == count

    def fill(tx: sinew.Transaction, start: int) -> None:
        for number in range(start, min(start + 1000, count)):
            tx[prefix + b"%d" % number] = VALUE

    prefix = b"listed-%d/" % count
    for start in range(0, count, 1000):
        db.transact(fill, start)
    return Case(f"list of {count} keys", ours, theirs, max(1000 // count, 2))


async def watching(server: Cluster, db: sinew.Client, other: Any, count: int) -> Case:
    """Receives the events of one transaction, which a command sends."""

    def receiver(prefix: str, events: Any) -> Step:
        async def step() -> None:
            puts = "".join(f"put {prefix}{number} {'v' * len(VALUE)}\n" for number in range(count))
            command = await asyncio.create_subprocess_exec(
                BINARY, "txn", "begin", env=server.environment(), stdin=pipe, stdout=pipe, stderr=pipe
            )
            await command.communicate(f"{puts}commit\n".encode())
            for _ in range(count):
                await anext(events)

        return step

    pipe = asyncio.subprocess.PIPE
    ours = await db.aio.watch(f"ours-{count}/", prefix=True)
    is_ready = etcd_client.CondVar()
    theirs = aiter(other.watch_prefix(f"theirs-{count}/".encode(), ready_event=is_ready))
    first = asyncio.ensure_future(anext(theirs))
    await is_ready.wait()
    db.put(f"theirs-{count}/", "")
    await first
    return Case(f"{count} events", receiver(f"ours-{count}/", ours), receiver(f"theirs-{count}/", theirs), 2)


async def single_events(db: sinew.Client, other: Any) -> Case:
    async def put_and_receive(key: bytes, put: Callable[[bytes, bytes], Awaitable[object]], events: Any) -> None:
        await asyncio.gather(anext(events), put(key, VALUE))

    ours = await db.aio.watch(b"ours")
    is_ready = etcd_client.CondVar()
    theirs = aiter(other.watch(b"theirs", ready_event=is_ready))
    first = asyncio.ensure_future(anext(theirs))
    await is_ready.wait()
    db.put(b"theirs", "")
    await first
    return Case(
        "put and its event",
        lambda: put_and_receive(b"ours", db.aio.put, ours),
        lambda: put_and_receive(b"theirs", other.put, theirs),
        100,
    )


async def compare(server: Cluster, db: sinew.Client) -> None:
    db.put(b"key", VALUE)
    async with etcd_client.Client([f"http://{server.endpoints[0]}"]).connect() as other:
        aio = db.aio
        for case in [
            Case("get, blocking", blocking(lambda: db.get(b"key")), lambda: other.get(b"key")),
            Case("get", lambda: aio.get(b"key"), lambda: other.get(b"key")),
            Case("get, 64 coroutines", lambda: aio.get(b"key"), lambda: other.get(b"key"), 30, 64),
            Case("put", lambda: aio.put(b"key", VALUE), lambda: other.put(b"key", VALUE)),
            transaction(db, other, 1),
            transaction(db, other, 100),
            listing(db, other, 10),
            listing(db, other, 10_000),
            await single_events(db, other),
            await watching(server, db, other, 2000),
        ]:
            rounds = [[await cpu_microseconds(step, case) for step in (case.ours, case.theirs)] for _ in range(ROUNDS)]
            ratio = median(ours / theirs for ours, theirs in rounds)
            ours, theirs = map(median, zip(*rounds, strict=True))
            print(f"{case.name}: {ours:.0f} us, etcd-client-py {theirs:.0f} us, {ratio:.2f}x")


if __name__ == "__main__":
    # The watches last until the end.
    logging.disable(logging.WARNING)
    command = [BINARY, "serve", "--unsafe-no-fsync"]
    with tempfile.TemporaryDirectory() as data, Cluster(Path(data), 1, command) as server, server.connect() as db:
        asyncio.run(compare(server, db))
