"""A participant of test_shared_bank.py: python bank.py ROOT NAME JOB [--no-settle]

SINEW_ENDPOINTS, SINEW_CACERT, SINEW_CERT, SINEW_KEY and SINEW_USER (NAME:PASSWORD) configure it. All keys below are
under ROOT, and the records are in txn/. It does three things at once, and flushes each line of output:

- It transfers 1 between two of account-0/balance to account-7/balance. The same transaction appends "applied;" to
  ledger/NAME-N. It then prints "transfer NAME-N". After an unknown outcome it repeats the transfer, as a naive program
  would.
- It acquires the lock "lock", and puts its token into a new key under writes/ until the fence fails, even if it knows
  that the lock is lost. It then prints "deposed TOKEN", and contends again.
- It works for JOB. A task appends "applied;" to tasks/PAYLOAD, adds 1 to the counter count/, and returns its payload.

It exits with 0 once its standard input is closed and the job has ended.
"""

import os
import random
import sys
import threading
import time
import uuid
from contextlib import suppress

import sinew

PAUSE_SECONDS = 0.05
TASK_SECONDS = 0.3

root, name, job = sys.argv[1:4]
db = sinew.connect(timeout=60).options(records=f"{root}txn/", settle="--no-settle" not in sys.argv)
stop = threading.Event()


def report(line: str) -> None:
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


def append(tx: sinew.Transaction, key: str) -> None:
    tx[root + key] = (tx.get(root + key) or b"") + b"applied;"


@db.transactional()
def transfer(tx: sinew.Transaction, id: str) -> None:
    for account, amount in zip(random.sample(range(8), 2), (-1, 1), strict=True):
        key = f"{root}account-{account}/balance"
        tx[key] = str(int(tx.get(key) or 0) + amount)
    append(tx, f"ledger/{id}")


def bank() -> None:
    number = 0
    while not stop.wait(PAUSE_SECONDS):
        with suppress(sinew.Unavailable):
            transfer(f"{name}-{number}")
            report(f"transfer {name}-{number}")
            number += 1


def lead() -> None:
    while not stop.is_set():
        with suppress(sinew.LeaseLost), db.lock(f"{root}lock", value=name) as held:
            try:
                while not stop.wait(PAUSE_SECONDS):
                    with suppress(sinew.Unavailable):
                        held.put(f"{root}writes/{uuid.uuid4().hex}", str(held.token))
            except sinew.FenceLost:
                report(f"deposed {held.token}")


def handle(task: sinew.Task) -> bytes:
    time.sleep(TASK_SECONDS)
    append(task.tx, f"tasks/{task.payload.decode()}")
    sinew.Counter(f"{root}count/").add(task.tx)
    return task.payload


def abort(failure: threading.ExceptHookArgs) -> None:
    threading.__excepthook__(failure)
    os._exit(1)


threading.excepthook = abort
threads = [threading.Thread(target=target) for target in (bank, lead, lambda: db.work(job, handle, parallel=2))]
for thread in threads:
    thread.start()
sys.stdin.read()
stop.set()
for thread in threads:
    thread.join()
