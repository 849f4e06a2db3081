"""Orders add tasks while members and workers are killed. participant/orders.py specifies what each process does.

Each committed order must have one result, and no aborted one may run.
"""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from cluster import TIMEOUT_SECONDS, USER, Cluster, wait_until
from drivers import LANGUAGES, participant

from sinew import Client, Transaction

ROOT = "shop/queue/"


class Shop(ExitStack):
    def __init__(self, cluster: Cluster, db: Client, directory: Path) -> None:
        super().__init__()
        self.cluster = cluster
        self.db = db
        self.directory = directory
        self.queue = db.queue("orders", tries=100, pause=0.05, lanes=2)
        self.names: list[str] = []
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, role: str) -> str:
        """Languages and members take turns."""
        number = len(self.names)
        language = LANGUAGES[number % len(LANGUAGES)]
        name = f"{language}{number}"
        command = [*participant(language, "orders"), role, *([name] if role == "produce" else [])]
        endpoints = self.cluster.endpoints[number % 3 :] + self.cluster.endpoints[: number % 3]
        environment = self.cluster.environment(user=USER, endpoints=",".join(endpoints))
        with (self.directory / name).open("w") as output:
            process = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=output)
        self.names.append(name)
        self.running[name] = self.enter_context(process)
        self.callback(process.kill)
        return name

    def reported(self, kind: str, *names: str) -> list[str]:
        assert all(process.poll() is None for process in self.running.values()), "a participant has exited"
        lines = [line for name in names or self.names for line in (self.directory / name).read_text().splitlines()]
        return [line.removeprefix(f"{kind} ") for line in lines if line.startswith(kind)]

    def values(self, prefix: str) -> dict[str, bytes]:
        return {entry.key.decode().removeprefix(ROOT + prefix): entry.value for entry in self.db.list(ROOT + prefix)}

    def wait_for_progress(self, producers: list[str]) -> None:
        placed = {name: len(self.reported("placed", name)) for name in producers}
        started = len(self.reported("started"))
        wait_until(lambda: all(len(self.reported("placed", name)) > count + 3 for name, count in placed.items()))
        wait_until(lambda: len(self.reported("started")) > started + 3)

    @contextmanager
    def tasks_held(self) -> Iterator[None]:
        self.db.transact(Transaction.put, f"{ROOT}hold", "yes")
        yield
        self.db.transact(Transaction.delete, f"{ROOT}hold")

    def add_workers(self, count: int) -> list[str]:
        """Returns once each has a task, which is certain only while tasks are held."""
        names = [self.start("work") for _ in range(count)]
        wait_until(lambda: all(self.reported("started", name) for name in names))
        return names

    def drain(self, workers: list[str]) -> None:
        for name in workers:
            self.running[name].terminate()
        for name in workers:
            assert self.running.pop(name).wait(TIMEOUT_SECONDS) == 0, name

    def stop_producer(self, name: str) -> None:
        process = self.running.pop(name)
        process.communicate(timeout=2 * TIMEOUT_SECONDS)
        assert process.returncode == 0, name

    def check(self) -> None:
        tasks = dict(line.split() for line in self.reported("placed"))
        for order, id in tasks.items():
            assert self.queue.task(id).result(timeout=TIMEOUT_SECONDS) == order.encode()
        backlog = self.queue.backlog()
        assert backlog.ready == backlog.delayed == backlog.running == backlog.failed == 0, "a task has no order"
        assert self.values("orders/") == dict.fromkeys(tasks, b"placed;")
        assert self.values("results/") == dict.fromkeys(tasks, b"shipped;")
        assert self.values("sold") == {"": b"%d" % len(tasks)}
        aborted = set(self.reported("aborted"))
        started = self.reported("started")
        assert aborted
        assert aborted.isdisjoint(started)
        assert len(started) > len(tasks), "no run was repeated"
        print(len(tasks), "orders,", len(aborted), "aborted,", len(started), "runs")


@pytest.mark.soak
def test_each_committed_order_has_one_result_under_faults(cluster: Cluster, tmp_path: Path) -> None:
    with cluster.connect(timeout=TIMEOUT_SECONDS) as db, Shop(cluster, db, tmp_path) as shop:
        first = shop.start("work")
        producers = [shop.start("produce") for _ in range(2)]
        shop.wait_for_progress(producers)
        with shop.tasks_held():
            # A worker of each language dies with a task.
            for name in shop.add_workers(2):
                shop.running.pop(name).kill()
            others = shop.add_workers(7)
        for member in range(3):
            with cluster.killed(member):
                shop.wait_for_progress(producers)
        shop.drain(others)
        shop.wait_for_progress(producers)
        for name in producers:
            shop.stop_producer(name)
        shop.check()
        shop.drain([first])
