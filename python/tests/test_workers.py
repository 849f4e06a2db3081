"""Workers as long-running services: they stop, follow schedules, and lose their locks, permissions or histories."""

import shutil
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from cluster import BINARY, SERVE_UNPARTITIONED, TIMEOUT_SECONDS, USER, Cluster, wait_until
from relay import Relay

import sinew
from sinew import Client, Task


def check_first_attempts(db: Client, name: str) -> None:
    db.work(name, lambda task: str(task.attempt), parallel=8)
    assert set(db.job(name).results()) == {b"1"}


@pytest.mark.parametrize("tries", [1, 2])
def test_deposed_worker_releases_a_task_that_may_run_again(db: Client, tries: int) -> None:
    def handle(task: Task) -> None:
        db.delete(held.key)

    job = db.submit(f"deposed-{tries}", ["a", "b"], tries=tries, pause=0)
    with db.lock(job.name) as held, pytest.raises(sinew.FenceLost):
        held.work(job.name, handle)
    if tries == 1:
        assert ["may have run" in error for error in job.errors().values()] == [True]
    else:
        check_first_attempts(db, job.name)


def test_forbidden_key_fails_its_task_but_a_forbidden_job_ends_the_worker(tmp_path: Path) -> None:
    def trespass(task: Task) -> None:
        if task.payload == b"read":
            task.tx.get("secret")
        elif task.payload == b"write":
            task.tx.put("secret", "")

    def revoke(task: Task) -> None:
        server.cli("role", "revoke-permission", "shop", "--prefix", "sinew-jobs/")

    with Cluster(tmp_path, secure=True) as server, server.connect() as root, server.connect(user=USER) as shop:
        job = root.submit("mixed", ["read", "write", "neither"], tries=2, pause=0)
        shop.work(job.name, trespass, parallel=3)
        assert ["permission denied" in error for error in job.errors().values()] == [True, True]
        assert job.progress().committed == 1
        root.submit("denied", ["a", "b"], pause=0)
        with pytest.raises(sinew.Denied):
            shop.work("denied", revoke)
        check_first_attempts(root, "denied")


def test_stopping_worker_releases_a_task_that_is_on_its_way(db: Client, server: Cluster) -> None:
    class Stop(threading.Event):
        def is_set(self) -> bool:
            if job.progress().running:
                self.set()
            return super().is_set()

    job = db.submit("underway", [bytes(200_000)], tries=1)
    with closing(Relay(server.endpoints[0])) as relay, server.connect(endpoints=relay.endpoint) as slow:
        relay.bytes_per_second = 400_000
        slow.work(job.name, lambda task: "unexpected", stop=Stop())
    check_first_attempts(db, job.name)


def test_interrupted_worker_reports_its_running_task(db: Client, caplog: pytest.LogCaptureFixture) -> None:
    def handle(task: Task) -> str:
        signal.pthread_kill(main, signal.SIGUSR1)
        wait_until(lambda: "interrupt again" in caplog.text or task.stop.is_set())
        return "finished"

    job = db.submit("interrupted", ["a", "b"])
    main = threading.get_ident()
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        db.work(job.name, handle)
    signal.signal(signal.SIGUSR1, previous)
    assert list(job.committed().values()) == [b"finished"]


def test_sigterm_ends_the_worker_of_a_job_after_its_running_task(db: Client, server: Cluster) -> None:
    program = """
import os, signal, time, sinew
def handle(task):
    os.kill(os.getpid(), signal.SIGTERM)
    while not task.draining:
        time.sleep(0.01)
sinew.connect().work("terminated", handle)
"""
    job = db.submit("terminated", ["a", "b"])
    worker = subprocess.run([sys.executable, "-c", program], env=server.environment(), check=False)
    assert worker.returncode == -signal.SIGTERM
    assert len(job.committed()) == 1


def test_worker_serves_a_schedule_until_it_is_removed(db: Client, server: Cluster, pool: ThreadPoolExecutor) -> None:
    server.cli("job", "schedule", "hourly", "--cron=@hourly", "--missed=all", "-f", "-", input="1")
    runs: list[Task] = []
    worker = pool.submit(db.work, "hourly", runs.append)
    db.put("sinew-jobs/-/cron/hourly/last", f'{{"time_ms":{int(time.time() - 2 * 3600) * 1000}}}')
    wait_until(lambda: len(runs) >= 2 or worker.done())
    assert not worker.done()
    server.cli("job", "schedule", "hourly", "--remove")
    worker.result(TIMEOUT_SECONDS)
    with pytest.raises(sinew.Error, match="no job"):
        db.work("hourly", runs.append)


def test_hanging_task_stops_no_other(
    db: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def hang_or_return(task: Task) -> None:
        if task.payload == b"hang":
            resume.wait(TIMEOUT_SECONDS)

    resume = threading.Event()
    monkeypatch.setattr("sinew._worker.Worker.STOP_GRACE_SECONDS", 0.1)
    try:
        job = db.submit("hanging", ["hang", "a", "b"], tries=1, timeout=1)
        db.work(job.name, hang_or_return)
        assert (len(job.committed()), len(job.errors())) == (2, 1)
        assert "in hang_or_return" in caplog.text

        monkeypatch.setattr("sinew._worker.HANGING_THREADS_MAX", 0)
        with pytest.raises(RuntimeError, match="have not returned"):
            db.work(db.submit("hanging-again", ["hang", "a"], tries=1, timeout=1).name, hang_or_return)
    finally:
        resume.set()


def test_result_of_a_lost_history_is_not_committed(tmp_path: Path, pool: ThreadPoolExecutor) -> None:
    def handle(task: Task) -> bytes:
        runs.append(task)
        if task.payload == b"old":
            wait_until(lambda: len(runs) == 2)
        else:
            relay.is_cut = False
            runs[0].stop.wait(TIMEOUT_SECONDS)
        return task.payload

    runs: list[Task] = []
    with (
        Cluster(tmp_path, command=SERVE_UNPARTITIONED) as server,
        closing(Relay(server.endpoints[0])) as relay,
        server.connect(endpoints=relay.endpoint) as old,
    ):
        old.submit("same", ["old"])
        worker = pool.submit(old.work, "same", handle)
        wait_until(lambda: runs)
        relay.cut()
        with server.killed(0):
            shutil.rmtree(tmp_path / "m0")
        with server.connect() as new:
            # The same steps give the new run the same token.
            job = new.submit("same", ["new"])
            new.work("same", handle)
            assert job.results() == [b"new"]
        worker.result(TIMEOUT_SECONDS)


def test_direct_worker_discards_the_run_of_a_lost_history(tmp_path: Path) -> None:
    started = tmp_path / "started"
    gate = tmp_path / "gate"
    script = f"touch {started}; until [ -e {gate} ]; do sleep 0.05; done; cat"
    command = [BINARY, "job", "work", "same", "--direct", "--", "sh", "-c", script]
    log = tmp_path / "worker.log"

    def handle(task: Task) -> bytes:
        gate.touch()
        relay.is_cut = False
        wait_until(lambda: "new history" in log.read_text() or job.progress().committed)
        return task.payload

    with Cluster(tmp_path, command=SERVE_UNPARTITIONED) as server, closing(Relay(server.endpoints[0])) as relay:
        with server.connect() as old:
            old.submit("same", ["old"])
        with log.open("w") as output:
            worker = subprocess.Popen(command, env=server.environment(endpoints=relay.endpoint), stderr=output)
        try:
            wait_until(started.exists)
            relay.cut()
            with server.killed(0):
                shutil.rmtree(tmp_path / "m0")
            with server.connect() as new:
                job = new.submit("same", ["new"])
                new.work("same", handle)
                assert job.results() == [b"new"]
            assert worker.wait(TIMEOUT_SECONDS) == 0, log.read_text()
        finally:
            worker.terminate()
            worker.wait()
