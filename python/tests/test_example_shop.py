"""The example shop: its own tests, and its books after members and workers are killed."""

import asyncio
import os
import runpy
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

from cluster import BINARY, PACKAGE, TIMEOUT_SECONDS, Cluster, run, wait_until

SHOP = PACKAGE.parent / "examples/python/orders/shop.py"
CUSTOMERS = ["ann", "bob", "eve"]


def test_its_tests_pass_with_the_test_kit(tmp_path: Path) -> None:
    environment = os.environ | {"SINEW_BINARY": BINARY, "SINEW_USER": "other:cluster", "TMPDIR": str(tmp_path)}
    assert "3 passed" in run(sys.executable, "-m", "pytest", "-p", "no:cacheprovider", cwd=SHOP.parent, env=environment)
    assert not list(tmp_path.glob("sinew-demo-*"))


def test_its_books_are_exact_under_kills(tmp_path: Path) -> None:
    def start_worker() -> subprocess.Popen[bytes]:
        worker = stack.enter_context(subprocess.Popen([sys.executable, SHOP, "work"], env=cluster.environment()))
        stack.callback(worker.kill)
        return worker

    def buy(count: int) -> None:
        for _ in range(count):
            order = str(len(paid))
            customer = CUSTOMERS[len(paid) % len(CUSTOMERS)]
            asyncio.run(db.aio.transact(shop.order, order, customer))
            asyncio.run(db.aio.transact(shop.pay, order))
            paid[order] = customer

    def values(prefix: str) -> dict[str, str]:
        return {entry.key.decode().removeprefix(prefix): entry.value.decode() for entry in db.list(prefix)}

    with Cluster(tmp_path, 3) as cluster, cluster.connect(timeout=TIMEOUT_SECONDS) as db, ExitStack() as stack:
        shop = asyncio.run(runpy.run_path(str(SHOP))["Shop"].open(db.aio))
        parcels = db.queue("parcels")
        paid: dict[str, str] = {}
        workers = [start_worker(), start_worker()]
        asyncio.run(db.aio.transact(shop.order, "unpaid", "ann"))
        for member in range(3):
            # The parcels are deferred, and then all start while a worker and a member die.
            db.put("store/carrier-closed", "yes")
            buy(12)
            wait_until(lambda: any(task.started for task in parcels.tasks("delayed")))
            db.delete("store/carrier-closed")
            parcels.retry_all("delayed")
            workers.pop(0).kill()
            with cluster.killed(member):
                workers.append(start_worker())
                buy(6)
        totals = Counter(paid.values())
        mails = {f"shipped-{name}": f"parcels on their way: {count}" for name, count in totals.items()}
        wait_until(lambda: values("store/sent/mail/") == mails and values("store/reports/"))
        assert values("store/parcels/") == {name: str(count) for name, count in totals.items()}
        assert values("store/shipped/").keys() == paid.keys()
        assert {entry.version for prefix in ("shipped", "reports") for entry in db.list(f"store/{prefix}/")} == {1}
        assert [task.id for task in db.queue("mail").tasks("delayed")] == ["reminder-unpaid"]
        expected = "parcels: 0 ready, 2 workers\n"
        wait_until(lambda: run(sys.executable, SHOP, "status", env=cluster.environment()).startswith(expected))
        for worker in workers:
            worker.terminate()
        assert [worker.wait(TIMEOUT_SECONDS) for worker in workers] == [0, 0]
