"""The client that runs the steps `python` of `cargo xtask bench`, on this library or on etcd-client-py.

usage: benchmark.py sinew|etcd HOST:PORT,... KEYS

Its input and output are those of `tests/conformance/etcd_client/src/bin/load`. A wrong response ends it.
"""

import asyncio
import json
import sys
import threading
from collections import defaultdict
from typing import Any

import etcd_client

import sinew

VALUE = bytes(256)
PAYLOAD = bytes(100)
STRIDE = 7919
# The parameters of a step. Those that it omits are 1.
Step = defaultdict[str, int]


def key(nth: int) -> bytes:
    return b"bench/%026d" % (nth * STRIDE % int(sys.argv[3]))


def prefix(step: Step) -> bytes:
    """The prefix of the first `span` keys, which must be a power of ten."""
    return key(0)[: 1 - len(str(step["span"]))]


class Ours:
    def __init__(self, db: sinew.Client) -> None:
        self.db = db
        self.queue = db.queue("python")

    async def get(self, step: Step, nth: int) -> None:
        assert (self.db.get(key(nth)) if "blocking" in step else await self.db.aio.get(key(nth))) is not None

    async def put(self, step: Step, nth: int) -> None:
        assert await self.db.aio.put(key(nth), VALUE) > 0

    async def list(self, step: Step, nth: int) -> None:
        assert len([entry async for entry in self.db.aio.list(prefix(step))]) == step["span"]

    async def cas(self, step: Step, nth: int) -> None:
        async def swap(tx: sinew.AsyncTransaction) -> None:
            assert await tx.get(key(nth)) is not None
            for at in range(step["width"]):
                tx[key(nth + at)] = VALUE

        await self.db.aio.transact(swap)

    async def watch(self, step: Step, nth: int) -> None:
        self.events = await self.db.aio.watch(b"bench/", prefix=True)

    async def receive(self, step: Step, nth: int) -> None:
        assert (await anext(self.events)).key.startswith(b"bench/")

    async def add(self, step: Step, nth: int) -> None:
        assert self.queue.add(self.db, PAYLOAD).id

    async def work(self, step: Step, nth: int) -> None:
        """Runs a worker with 64 slots until it has run `width` tasks."""
        stop = threading.Event()
        started: set[str] = set()

        def handle(task: sinew.Task) -> None:
            started.add(task.id)
            if len(started) == step["width"]:
                stop.set()

        self.queue.work(handle, parallel=64, stop=stop)
        assert not any(self.queue.backlog())


class Theirs:
    def __init__(self, client: Any) -> None:
        self.client = client

    async def get(self, step: Step, nth: int) -> None:
        assert await self.client.get(key(nth)) is not None

    async def put(self, step: Step, nth: int) -> None:
        await self.client.put(key(nth), VALUE)

    async def list(self, step: Step, nth: int) -> None:
        assert len(await self.client.get_prefix(prefix(step))) == step["span"]

    async def cas(self, step: Step, nth: int) -> None:
        value = bytes(await self.client.get(key(nth)))
        unchanged = etcd_client.Compare.value(key(nth), etcd_client.CompareOp.EQUAL, value)
        puts = [etcd_client.TxnOp.put(key(nth + at), VALUE) for at in range(step["width"])]
        assert (await self.client.txn(etcd_client.Txn().when([unchanged]).and_then(puts))).succeeded()

    async def watch(self, step: Step, nth: int) -> None:
        is_ready = etcd_client.CondVar()
        self.events = aiter(self.client.watch_prefix(b"bench/", ready_event=is_ready))
        # The library creates the watch only while it waits for an event.
        first = asyncio.ensure_future(anext(self.events))
        await is_ready.wait()
        await self.client.put(key(0), VALUE)
        await first

    async def receive(self, step: Step, nth: int) -> None:
        assert bytes((await anext(self.events)).key).startswith(b"bench/")


async def repeat(operation: Any, step: Step, first: int) -> None:
    for nth in range(first, step["count"], step["clients"]):
        await operation(step, nth)


async def serve(library: Ours | Theirs) -> None:
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, *parameters = line.split()
        pairs = (parameter.partition("=") for parameter in parameters)
        step: Step = defaultdict(lambda: 1, {parameter: int(value or 1) for parameter, _, value in pairs})
        operation = getattr(library, "get" if name == "connect" else name)
        await asyncio.gather(*(repeat(operation, step, first) for first in range(step["clients"])))
        print(json.dumps({"operations": step["width" if name == "work" else "count"]}), flush=True)


async def main(library: str, endpoints: str) -> None:
    if library == "sinew":
        with sinew.connect(endpoints) as db:
            await serve(Ours(db))
    else:
        async with etcd_client.Client([f"http://{endpoints.split(',')[0]}"]).connect() as client:
            await serve(Theirs(client))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2]))
