"""What transactions transfer and guard, and those that outlast their snapshot or their timeout."""

import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest
from cluster import BINARY, Cluster, run
from relay import Relay

import sinew
from sinew import Client, Transaction


def fill(tx: Transaction, prefix: str, numbers: range) -> None:
    for number in numbers:
        tx[f"{prefix}{number:06}"] = ""


def test_long_queue_is_taken_from_and_cleared(tmp_path: Path) -> None:
    def take(tx: Transaction, reverse: bool) -> bytes:
        (entry,) = tx.list("q/", limit=1, reverse=reverse)
        del tx[entry.key]
        return entry.key

    def clear(tx: Transaction) -> None:
        tx.delete("q/00", prefix=True)
        assert [entry.key for entry in tx.list("q/", limit=1)] == [b"q/010000"]

    with Cluster(tmp_path) as server, server.connect() as db:
        for start in range(0, 100_000, 5000):
            db.transact(fill, "q/", range(start, start + 5000))
        with pytest.raises(sinew.Error, match=r"needs 1700\d guards .* pass a limit"):
            db.transact(lambda tx: tx.delete(tx.range("q/", "q/017000")[0].key))
        with closing(Relay(server.endpoints[0])) as relay, server.connect(endpoints=relay.endpoint) as relayed:
            assert (relayed.transact(take, False), relayed.transact(take, True)) == (b"q/000000", b"q/099999")
            relayed.transact(clear)
            # One page of keys is larger.
            assert relay.forwarded_bytes < 10_000
        assert db.count("q/") == 89_999
        found = db.range("q/", "q/020000", limit=1500, reverse=True)
        assert [int(entry.key[2:]) for entry in found] == list(range(19_999, 18_499, -1))
        assert not list(db.range("q/010000", "")) and not list(db.list("q/", limit=0))
        with pytest.raises(ValueError, match="limit"):
            db.list("q/", limit=-1)


def test_many_keys_are_read_in_one_request(tmp_path: Path) -> None:
    with Cluster(tmp_path) as server, server.connect() as db:
        db.put("batch-7/", "1")
        before = server.started_calls("Range", "Txn")
        values = db.transact(Transaction.get_many, (f"batch-{number}/" for number in range(1000)))
        assert values == [b"1" if number == 7 else None for number in range(1000)]
        assert server.started_calls("Range", "Txn") == before + 1


def test_task_replaces_a_prefix_again_after_a_conflict(db: Client) -> None:
    attempts: list[int] = []

    def handler(task: sinew.Task) -> None:
        task.tx.delete("refilled/", prefix=True)
        fill(task.tx, "refilled/", range(50))
        attempts.append(task.attempt)
        if len(attempts) == 1:
            task.tx.get("refilling")
            db.put("refilled/000007-between", "")

    db.transact(fill, "refilled/", range(200))
    job = db.submit("refilling", ["a"], tries=2, pause=0.01)
    db.work("refilling", handler)
    assert job.results() == [b""] and len(list(db.list("refilled/"))) == 50
    assert attempts == [1, 1]


def test_deleted_prefix_may_contain_the_record(db: Client) -> None:
    db.put("enclosing/z", "")
    db.options(records="enclosing/txn/").transact(Transaction.delete, "enclosing/", prefix=True)
    assert db.get("enclosing/z") is None


def test_deleted_prefix_neither_hides_nor_removes_the_id(db: Client) -> None:
    def clear(tx: Transaction) -> None:
        tx.delete("named/", prefix=True)
        tx.set_id("once")
        tx.delete("named/", prefix=True)

    db.options(records="named/txn/").transact(clear)
    with pytest.raises(sinew.AlreadyCommitted):
        db.options(records="named/txn/").transact(clear)


def test_task_outlasts_a_compaction(db: Client, server: Cluster) -> None:
    counter = sinew.Counter("outlasting/")

    def handler(task: sinew.Task) -> bytes:
        value = task.tx[task.target]
        server.compact()
        counter.add(task.tx)
        return value

    db.put("outlasted", "1")
    job = db.submit("outlasting", [sinew.NewTask(b"", "outlasted")], tries=1)
    db.work("outlasting", handler)
    assert job.results() == [b"1"] and counter.value(db) == 1


@pytest.mark.parametrize("is_restored", [False, True])
def test_transaction_that_spans_a_new_history_runs_again(tmp_path: Path, is_restored: bool) -> None:
    seen: list[sinew.KeyValue] = []

    def start_history(value: str) -> None:
        with server.killed(0):
            shutil.rmtree(tmp_path / "m0")
            if is_restored:
                run(BINARY, "snapshot", "restore", tmp_path / "snapshot", *server.identity(0))
        server.cli("put", "original", value)

    def copy(tx: Transaction) -> None:
        tx["copy"] = tx["original"]
        seen.extend(tx.list("original"))
        if len(seen) == 1:
            start_history("new")
            # Otherwise the commit could be sent on the broken connection, and have an unknown outcome.
            db.get("original")

    with Cluster(tmp_path, command=[BINARY, "serve", "--unsafe-no-fsync"]) as server:
        server.cli("snapshot", "save", str(tmp_path / "snapshot"))
        start_history("old")
        with server.connect() as db:
            db.transact(copy)
            assert db.get("copy") == b"new"
            # A new founding repeats the revisions, so only the history ID shows the change.
            assert (seen[0].mod_revision == seen[1].mod_revision) != is_restored


def test_lost_commit_is_unavailable_after_the_timeout(relayed: Client, relay: Relay) -> None:
    def write_late(tx: Transaction) -> None:
        tx["silent"] = "never-arrives"
        # The time for further attempts is then over, while each request has its full timeout.
        time.sleep(timeout)

    timeout = 5
    relay.faults[b"never-arrives"] = lambda *_: None
    with pytest.raises(sinew.Unavailable) as raised:
        relayed.options(timeout=timeout).transact(write_late)
    assert raised.value.outcome is sinew.Outcome.NOT_APPLIED
