"""A participant of test_orders.py: python orders.py produce NAME, or python orders.py work

It is configured like bank.py. All keys below are under shop/queue/, and the queue is "orders".

- A producer places the orders NAME-0, NAME-1 and so on, until its standard input is closed. Each transaction adds a
  task whose payload is the order, appends "placed;" to orders/ORDER, and increments "sold", on which all producers
  conflict. Every fourth order then aborts, and every fifth task has a delay. It prints "placed ORDER TASK_ID" or
  "aborted ORDER".
- A worker runs one task at a time, and drains on SIGTERM. It prints "started ORDER", waits while the key "hold" exists,
  appends "shipped;" to results/ORDER, and returns the payload.
"""

import itertools
import sys
import time
from select import select

import sinew

ROOT = "shop/queue/"
PAUSE_SECONDS = 0.05
DELAY_SECONDS = 0.3

# The server keeps the records of these commits, while those of the Rust participant are keys.
db = sinew.connect(timeout=60)
queue = db.queue("orders")


class OutOfStock(Exception):
    pass


def append(tx: sinew.Transaction, key: str, text: bytes) -> None:
    tx[ROOT + key] = (tx.get(ROOT + key) or b"") + text


@db.transactional()
def place(tx: sinew.Transaction, order: str, number: int) -> str:
    task = queue.add(tx, order, delay=DELAY_SECONDS if number % 5 == 0 else 0)
    append(tx, f"orders/{order}", b"placed;")
    tx[f"{ROOT}sold"] = str(int(tx.get(f"{ROOT}sold") or 0) + 1)
    if number % 4 == 0:
        raise OutOfStock
    return task.id


def produce(name: str) -> None:
    for number in itertools.count():
        if select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
            return
        order = f"{name}-{number}"
        try:
            print(f"placed {order} {place(order, number)}", flush=True)
        except OutOfStock:
            print(f"aborted {order}", flush=True)


def ship(task: sinew.Task) -> str:
    order: str = task.payload.decode()
    print(f"started {order}", flush=True)
    while db.get(f"{ROOT}hold") is not None:
        time.sleep(PAUSE_SECONDS)
    append(task.tx, f"results/{order}", b"shipped;")
    return order


if sys.argv[1] == "produce":
    produce(sys.argv[2])
else:
    queue.work(ship)
