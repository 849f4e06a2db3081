"""Compares queues with RQ and Celery, on the servers that `cargo xtask bench queues` has started for it.

The workers import this module too. Each system stores its results, and otherwise has its default settings. The systems
take turns, so that all meet the same noise.
"""

import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib.metadata import version
from pathlib import Path
from statistics import median
from typing import Any, Protocol, TypeAlias

MODULE = Path(__file__).stem
REDIS_URL = os.environ["BENCHMARK_REDIS_URL"]
TASKS = 2000
# Enough to last for a round.
SINEW_TASKS = 100_000
TASKS_PER_TRANSACTION = 50
CONCURRENCIES = (1, 4)
# Only threads are cheap enough for this many.
MANY_THREADS = 64
LATENCY_SAMPLES = 50
POLL_INTERVAL_SECONDS = 0.05
WARMUP_SECONDS_MAX = 1
TIMEOUT_SECONDS = 60

Result: TypeAlias = Callable[[], Any]


class System(Protocol):
    """A new, empty queue. Each imports only its own library, so that its workers start quickly."""

    tasks: int

    def fill(self) -> None: ...
    def add(self) -> Result: ...
    def completed(self) -> int: ...
    def workers(self, concurrency: int) -> list[list[str]]:
        """The arguments of the interpreter for each worker."""


def handler(*_: object) -> float:
    """On Linux, all processes share this clock."""
    return time.monotonic()


class Sinew:
    tasks = SINEW_TASKS

    def __init__(self, pool: str, name: str = "") -> None:
        import sinew

        self.pool = pool
        self.name = name or f"benchmark-{time.time_ns()}"
        self.db = sinew.connect()
        self.queue = self.db.queue(self.name, codec=sinew.JSON)
        self.added = 0

    def fill(self) -> None:
        while self.added < self.tasks:
            self.db.transact(lambda tx: [self.queue.add(tx, None) for _ in range(TASKS_PER_TRANSACTION)])
            self.added += TASKS_PER_TRANSACTION

    def add(self) -> Result:
        self.added += 1
        return self.queue.add(self.db, None).result

    def completed(self) -> int:
        backlog = self.queue.backlog()
        return self.added - backlog.ready - backlog.delayed - backlog.running - backlog.failed

    def workers(self, concurrency: int) -> list[list[str]]:
        queue = f"Sinew({self.pool!r}, {self.name!r}).queue"
        return [["-c", f"from {MODULE} import *; {queue}.work(handler, {self.pool}={concurrency})"]]


class RQ:
    """Its default worker forks for each task, which `SimpleWorker` avoids."""

    tasks = TASKS

    def __init__(self) -> None:
        import rq

        self.queue = rq.Queue(connection=empty_redis(0))

    def fill(self) -> None:
        self.queue.enqueue_many([self.queue.prepare_data(f"{MODULE}.handler") for _ in range(TASKS)])

    def add(self) -> Result:
        job = self.queue.enqueue(f"{MODULE}.handler")
        return lambda: job.return_value(refresh=True)

    def completed(self) -> int:
        return int(self.queue.finished_job_registry.get_job_count(cleanup=False))

    def workers(self, concurrency: int) -> list[list[str]]:
        flags = ["--quiet", "--worker-class=rq.worker.SimpleWorker", f"--url={REDIS_URL}"]
        return [["-m", "rq.cli", "worker", *flags]] * concurrency


class Celery:
    tasks = TASKS

    def __init__(self) -> None:
        self.results = empty_redis(1)
        self.app = celery_app()
        # A producer with a backend would subscribe to each result, which burdens Redis.
        self.producer = celery_app(backend=None)

    def fill(self) -> None:
        # Celery has no batches, and this part is not measured.
        self.results.config_set("appendfsync", "no")
        for _ in range(TASKS):
            self.add()
        self.results.config_set("appendfsync", "always")

    def add(self) -> Result:
        task_id = self.producer.send_task("handler").id
        return lambda: self.app.backend.get_result(task_id)

    def completed(self) -> int:
        return int(self.results.dbsize())

    def workers(self, concurrency: int) -> list[list[str]]:
        flags = [f"--concurrency={concurrency}", "--without-mingle", "--without-gossip", "--without-heartbeat"]
        return [["-c", f"from {MODULE} import *; celery_app().worker_main(['worker', *{flags}])"]]


SYSTEMS: dict[str, Callable[[], System]] = {
    "Sinew, threads": lambda: Sinew("parallel"),
    "Sinew, processes": lambda: Sinew("processes"),
    "RQ, SimpleWorker": RQ,
    "Celery, prefork": Celery,
}


def empty_redis(database: int) -> Any:
    import redis

    client = redis.Redis.from_url(f"{REDIS_URL}/{database}")
    client.flushall()
    assert client.config_get("append*").items() >= {"appendonly": "yes", "appendfsync": "always"}.items()
    return client


def celery_app(backend: str | None = f"{REDIS_URL}/1") -> Any:
    import celery

    app = celery.Celery(broker=f"{REDIS_URL}/0", backend=backend)
    app.task(name="handler", shared=False)(handler)
    return app


@contextmanager
def working(system: System, concurrency: int) -> Iterator[None]:
    workers = []
    try:
        with open("workers.log", "a") as log:
            for arguments in system.workers(concurrency):
                command = [sys.executable, *arguments]
                workers.append(subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True))
        yield
        assert all(worker.poll() is None for worker in workers), "a worker has exited: see workers.log"
    finally:
        for worker in workers:
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)
            worker.wait()


def poll(system: System, count: int, seconds: float) -> int:
    """The number of completed tasks, once it has reached `count` or the time has passed."""
    deadline = time.monotonic() + seconds
    while True:
        time.sleep(POLL_INTERVAL_SECONDS)
        completed = system.completed()
        if completed >= count or time.monotonic() >= deadline:
            return completed


def wait_for(system: System, count: int) -> None:
    completed = poll(system, count, TIMEOUT_SECONDS)
    assert completed >= count, f"only {completed} of {count} tasks were completed: see workers.log"


def rate(system: System, concurrency: int, seconds: float) -> float:
    """Completed tasks per second, after a warm-up and before the backlog runs out."""
    system.fill()
    with working(system, concurrency):
        wait_for(system, 1)
        first = poll(system, system.tasks // 10, WARMUP_SECONDS_MAX)
        started = time.monotonic()
        last = poll(system, system.tasks * 9 // 10, seconds)
        return (last - first) / (time.monotonic() - started)


def latencies_ms(system: System) -> list[float]:
    """The times from the call that adds a task to the start of its handler, with an idle worker."""
    added = []
    with working(system, 1):
        system.add()
        wait_for(system, 1)
        for _ in range(LATENCY_SAMPLES):
            # A fixed interval could be in step with a timer of the server.
            time.sleep(random.uniform(0.05, 0.15))
            added.append((time.monotonic(), system.add()))
        wait_for(system, 1 + LATENCY_SAMPLES)
    return [(result() - added_at) * 1000 for added_at, result in added]


def main(rounds: int, seconds: float) -> None:
    redis_version = empty_redis(0).info()["redis_version"]
    print(f"RQ {version('rq')} and Celery {version('celery')} on Redis {redis_version}\n", flush=True)
    rates: dict[tuple[str, int], list[float]] = {(name, count): [] for count in CONCURRENCIES for name in SYSTEMS}
    for number in range(rounds):
        for (name, count), samples in rates.items():
            samples.append(rate(SYSTEMS[name](), count, seconds))
            print(f"round {number + 1}, {name}, {count} at a time: {samples[-1]:.0f} tasks/s", file=sys.stderr)
    columns = ["workers", *(f"tasks/s, {count} at a time" for count in CONCURRENCIES), "start, p50 ms", "max ms"]
    print(f"| {' | '.join(columns)} |\n|{'---|' * len(columns)}")
    for name, create in SYSTEMS.items():
        cells = " | ".join(f"{median(rates[name, count]):,.0f}" for count in CONCURRENCIES)
        latencies = latencies_ms(create())
        print(f"| {name} | {cells} | {median(latencies):.1f} | {max(latencies):.1f} |", flush=True)
    many = median(rate(Sinew("parallel"), MANY_THREADS, seconds) for _ in range(rounds))
    print(f"\nSinew, {MANY_THREADS} threads: {many:,.0f} tasks/s")


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
