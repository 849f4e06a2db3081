"""Jobs and workers."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from cluster import TIMEOUT_SECONDS, Cluster, wait_until
from relay import Relay

import sinew
from sinew import Client, Task


def test_worker_claims_only_what_it_can_run(db: Client, pool: ThreadPoolExecutor) -> None:
    payloads = [b"%d" % number * 60_000 for number in range(8)]
    job, proceed, stop, started = db.submit("claims", payloads, tries=1), threading.Event(), threading.Event(), []

    def handle(task: Task) -> bytes:
        started.append(task.number)
        proceed.wait(TIMEOUT_SECONDS)
        return task.payload

    worker = pool.submit(db.work, "claims", handle, parallel=2, stop=stop)
    wait_until(lambda: len(started) == 2)
    with pytest.raises(sinew.Timeout):
        job.wait(0.3)
    assert job.progress().running == 2
    stop.set()
    proceed.set()
    worker.result()
    assert db.submit("claims", payloads, tries=1).progress().committed == 2
    db.work("claims", handle)
    assert job.results() == payloads and sorted(started) == list(range(8))


def test_failures_affect_only_their_tasks(db: Client) -> None:
    def handle(task: Task) -> bytes:
        task.tx[b"effects/" + task.payload] = str(task.attempt)
        if task.payload == b"permanent":
            raise sinew.PermanentFailure(f"in attempt {task.attempt}")
        if task.payload == b"flaky" and task.attempt == 1:
            sys.exit("once")
        return bytes(3_000_000) if task.payload == b"large" else b"ok"

    job = db.submit("failures", ["permanent", "flaky", "large"], pause=0)
    db.work("failures", handle)
    with pytest.raises(sinew.JobFailed, match="2 failed.*in attempt 1"):
        job.results()
    assert job.committed() == {1: b"ok"} and "exceed" in job.errors()[2]
    assert [entry[:2] for entry in db.list("effects/")] == [(b"effects/flaky", b"2")]
    job.retry()
    db.work("failures", lambda task: None)
    assert job.results() == [b"", b"ok", b""]


def test_conflict_repeats_the_task(db: Client) -> None:
    def handle(task: Task) -> None:
        task.tx[task.target] = (task.tx.get(task.target) or b"") + b"+"
        if db.get(task.target) is None:
            db.put(task.target, "other")

    db.submit("conflict", [sinew.NewTask(target="target")], pause=0)
    db.work("conflict", handle)
    assert db.get("target") == b"other+"


def test_fence_applies_to_tasks(db: Client) -> None:
    job = db.submit("fenced", ["a"], tries=1)
    with pytest.raises(sinew.FenceLost):
        db.options(fence=("missing", 5)).work("fenced", lambda task: task.tx.put("fenced-task", ""))
    assert job.progress().initial == 1 and db.get("fenced-task") is None


def test_cancellation_stops_a_running_task(db: Client) -> None:
    job, stopped = db.submit("cancelled", ["a"]), []
    job.pause()
    assert job.progress().state == "paused"
    job.resume()

    def handle(task: Task) -> None:
        job.cancel("enough")
        stopped.append(task.stop.wait(TIMEOUT_SECONDS))

    db.work("cancelled", handle)
    assert stopped == [True] and job.wait().reason == "enough"
    job.remove()
    with pytest.raises(sinew.Error, match="no-such-job"):
        db.work("no-such-job", handle)


@pytest.mark.parametrize("lost", ["report", "outcome"])
def test_lost_message_does_not_repeat_the_task(db: Client, relayed: Client, relay: Relay, lost: str) -> None:
    job = db.submit(lost, ["a"], tries=1)
    if lost == "report":
        relay.faults[b"MARK"] = lambda forward, disconnect: disconnect()
    else:
        relay.lose_response(b"MARK", job.committed)
    relayed.work(lost, lambda task: b"MARK")
    assert job.results() == [b"MARK"]


def test_string_is_not_a_list_of_tasks(db: Client) -> None:
    with pytest.raises(TypeError):
        db.submit("letters", "abc")


def test_short_wait_keeps_the_member_and_returns_an_ended_job(server: Cluster, relay: Relay) -> None:
    with server.connect(endpoints=f"{relay.endpoint},{server.endpoints[0]}") as db:
        job = db.submit("waited", ["a"])
        with pytest.raises(sinew.Timeout):
            job.wait(0.2)
        # This occurs only if the client still uses the relay.
        relay.faults[b"MARK"] = lambda forward, disconnect: disconnect()
        db.get("MARK")
        job.cancel()
        assert job.wait() == job.wait(0)


def test_wrong_handler_fails_at_once(db: Client) -> None:
    async def coroutine(task: Task) -> None: ...

    def number(task: Task) -> Any:
        return 5

    job = db.submit("wrong", ["a"], pause=0)
    untyped: Any = coroutine
    with pytest.raises(TypeError, match="plain function"):
        db.work("wrong", untyped)
    db.work("wrong", number)
    assert "result of a handler" in job.errors()[0] and job.wait().repeated_after_error == 0


def test_after_any_takes_jobs(db: Client) -> None:
    first = db.submit("first", ["a"])
    second = db.submit("second", ["a"], after_any=["first"])
    assert second.progress().state == "waiting"
    first.cancel()
    wait_until(lambda: second.progress().state == "open")


def test_unknown_setting_is_explained(db: Client) -> None:
    settings: Any = {"retries": 3}
    with pytest.raises(ValueError, match="no setting retries: use tries"):
        db.submit("unknown", ["a"], **settings)


def test_large_payload_names_no_flag(db: Client) -> None:
    with pytest.raises(sinew.Error, match="store it elsewhere") as raised:
        db.submit("large", [bytes(1_200_000)])
    assert "--" not in str(raised.value)
