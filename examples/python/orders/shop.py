"""A shop whose background work is in three queues.

python shop.py work                   a worker: start any number of them, and kill them at any time
python shop.py order ORDER CUSTOMER   places an order, and reminds the customer in an hour
python shop.py pay ORDER              cancels that reminder, and ships the order
python shop.py status                 shows what needs attention
"""

import asyncio
import sys
from dataclasses import dataclass
from typing import Self

import sinew

STOCK = 100
HOUR = 3600


@dataclass
class Shop:
    parcels: sinew.AsyncQueue
    mail: sinew.AsyncQueue
    reports: sinew.AsyncQueue

    @classmethod
    async def open(cls, db: sinew.AsyncClient) -> Self:
        return cls(
            # The carrier takes four requests at a time, however many workers there are.
            parcels=await db.queue("parcels", codec=sinew.JSON, limit=4),
            mail=await db.queue("mail", codec=sinew.JSON),
            reports=await db.queue("reports", codec=sinew.JSON),
        )

    async def order(self, tx: sinew.AsyncTransaction, order: str, customer: str) -> None:
        if await tx.get(f"store/orders/{order}") is not None:
            return
        tx[f"store/orders/{order}"] = customer
        self.mail.add(tx, f"please pay for {order}", id=f"reminder-{order}", delay=HOUR)
        if await increment(tx, "store/sold") > STOCK:
            raise ValueError("out of stock")  # aborts the order and its reminder

    async def pay(self, tx: sinew.AsyncTransaction, order: str) -> None:
        customer = await tx.get(f"store/orders/{order}")
        if customer is None:
            raise ValueError(f"there is no order {order}")
        self.mail.cancel(tx, f"reminder-{order}")
        # The ID makes a repeated payment harmless, and the key ships one parcel at a time for each customer.
        self.parcels.add(tx, {"order": order, "customer": customer.decode()}, id=order, key=customer.decode())

    async def ship(self, task: sinew.AsyncTask[dict[str, str]]) -> None:
        # This can run more than once, so pass task.id to the carrier as an idempotency key.
        if await task.tx.get("store/carrier-closed") is not None:
            raise sinew.Later(1)
        order, customer = task.payload["order"], task.payload["customer"]
        task.tx[f"store/shipped/{order}"] = "yes"  # commits with the result, once
        count = await increment(task.tx, f"store/parcels/{customer}")
        # Several parcels in quick succession cause one mail.
        self.mail.add(task.tx, f"parcels on their way: {count}", id=f"shipped-{customer}", delay=1, replace=True)

    async def send(self, task: sinew.AsyncTask[str]) -> None:
        task.tx[f"store/sent/{task.id}"] = task.payload

    async def report(self, task: sinew.AsyncTask[None]) -> None:
        task.tx[f"store/{task.id}"] = await task.tx.snapshot.get("store/sold") or "0"

    async def work(self) -> None:
        await self.reports.schedule("sales", None, every=2)
        async with (
            self.parcels.worker(self.ship, parallel=8) as shipping,
            self.mail.worker(self.send, parallel=100),
            self.reports.worker(self.report),
        ):
            await shipping.wait()  # until SIGTERM; leaving the block finishes the running tasks

    async def status(self) -> None:
        for queue in self.parcels, self.mail, self.reports:
            backlog = await queue.backlog()
            print(f"{queue.name}: {backlog.ready} ready, {backlog.workers} workers")
            for state in "retrying", "failed":
                async for task in queue.tasks(state):
                    print(f"  {task.id} is {state} since {task.started} on {task.worker}: {task.error}")


async def increment(tx: sinew.AsyncTransaction, key: str) -> int:
    count = int(await tx.get(key) or 0) + 1
    tx[key] = str(count)
    return count


async def main(db: sinew.AsyncClient) -> None:
    shop = await Shop.open(db)
    match sys.argv[1:]:
        case ["work"]:
            await shop.work()
        case ["order", order, customer]:
            await db.transact(shop.order, order, customer)
        case ["pay", order]:
            await db.transact(shop.pay, order)
        case ["status"]:
            await shop.status()
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    with sinew.connect() as client:
        asyncio.run(main(client.aio))
