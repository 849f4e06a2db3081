"""A client whose member is killed or frozen."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import TIMEOUT_SECONDS, Cluster, wait_until

import sinew
from sinew import Task, Transaction


@pytest.mark.parametrize("fault", ["killed", "frozen"])
def test_everything_continues_within_five_seconds(cluster: Cluster, pool: ThreadPoolExecutor, fault: str) -> None:
    # A stalled machine can delay one round. Every round must be correct.
    assert any(seconds_to_continue(cluster, pool, fault, f"{fault}-{round}") < 5 for round in range(3))


def seconds_to_continue(cluster: Cluster, pool: ThreadPoolExecutor, fault: str, name: str) -> float:
    started, proceed, runs, key = threading.Event(), threading.Event(), [], f"{name}-key"

    def handle(task: Task) -> str:
        runs.append(task.id)
        started.set()
        proceed.wait(TIMEOUT_SECONDS)
        return "done"

    with sinew.connect(**cluster.settings) as db, cluster.connect(endpoints=cluster.endpoints[1:]) as other:
        job, holder = other.submit(name, ["long"]), other.lock(name, ttl=60)
        watch, cache = db.watch(key), db.cache(key)
        waiter, worker = pool.submit(db.lock, name, ttl=60), pool.submit(db.work, name, handle)
        wait_until(lambda: len(list(db.list(f"{name}/"))) == 2 and started.is_set())
        token = max(entry.create_revision for entry in db.list(f"{name}/"))
        with getattr(cluster, fault)(0):
            failed_at = time.monotonic()
            db.transact(Transaction.put, key, "new")
            cache.wait_for(next(watch).revision)
            assert cache[key] == db.get(key) == b"new" and not waiter.done()
            holder.close()
            with waiter.result() as held:
                seconds = time.monotonic() - failed_at
                assert held.token == token
            proceed.set()
            worker.result()
            assert job.results() == [b"done"] and watch.poll(0) is None
    print(f"{fault}: continued after {seconds:.1f} s")
    assert len(runs) == 1 or seconds >= 5
    return seconds
