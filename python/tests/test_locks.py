"""Locks, elections and fences."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster import BINARY, SERVE_UNPARTITIONED, TIMEOUT_SECONDS, Cluster, run, wait_until
from relay import Relay

import sinew
from sinew import Client, Transaction


def test_contenders_are_served_in_order(db: Client, pool: ThreadPoolExecutor) -> None:
    with db.lock("queue", value="first") as first:
        second = pool.submit(db.lock, "queue", value="second")
        wait_until(lambda: len(list(db.list("queue/"))) == 2)
        third = pool.submit(db.lock, "queue")
        wait_until(lambda: len(list(db.list("queue/"))) == 3)
        first.proclaim("new")
        assert (leader := db.leader("queue")) and leader.value == b"new" and not second.done()
    with second.result() as held:
        assert held.token > first.token and not third.done()
        assert (leader := db.leader("queue")) and leader.value == b"second"
    third.result().close()
    assert db.leader("queue") is None


def test_deposed_holder_cannot_write(db: Client) -> None:
    with db.lock(b"deposed=\xff", ttl=4) as held:
        held.put("fenced", "1")
        db.delete(held.key)
        for write in (
            lambda: held.put("fenced", "2"),
            lambda: held.delete("fenced"),
            lambda: held.options(timeout=10).transact(Transaction.put, "fenced", "2"),
        ):
            with pytest.raises(sinew.FenceLost):
                write()
        assert held.lost.wait(TIMEOUT_SECONDS) and held.get("fenced") == b"1"


def test_removed_contender_does_not_acquire(db: Client, pool: ThreadPoolExecutor) -> None:
    with db.lock("removed"):
        waiter = pool.submit(db.lock, "removed")
        wait_until(lambda: len(list(db.list("removed/"))) == 2)
        db.delete("removed/", prefix=True)
        assert isinstance(waiter.exception(), sinew.LeaseLost)


def test_contender_without_a_lease_is_reported(db: Client, caplog: pytest.LogCaptureFixture) -> None:
    db.put("crowded/1", "")
    with pytest.raises(sinew.Timeout, match="crowded/1.* has no lease"):
        db.lock("crowded", timeout=0)
    wait_until(lambda: "has no lease" in caplog.text)


def test_wait_that_ends_in_an_outage_is_unavailable(
    db: Client, relayed: Client, relay: Relay, pool: ThreadPoolExecutor
) -> None:
    with db.lock("outage"):
        with pytest.raises(sinew.Timeout):
            relayed.lock("outage", timeout=3)
        waiter = pool.submit(relayed.lock, "outage", timeout=5, ttl=600)
        wait_until(lambda: db.count("outage/") == 2 or waiter.done())
        relay.cut()
        assert isinstance(waiter.exception(TIMEOUT_SECONDS), sinew.Unavailable)


def test_close_in_a_new_history_frees_only_its_own_lock(tmp_path: Path) -> None:
    with Cluster(tmp_path, command=SERVE_UNPARTITIONED) as server, server.connect() as db:
        with db.lock("restored", ttl=300), db.lock("reused", ttl=300) as reused:
            server.cli("snapshot", "save", str(tmp_path / "snapshot"))
            with server.killed(0):
                shutil.rmtree(tmp_path / "m0")
                run(BINARY, "snapshot", "restore", tmp_path / "snapshot", *server.identity(0))
            with server.connect() as another:
                [restored] = another.list("reused/")
                another.delete(reused.key)
                another.put(reused.key, "another client", lease=restored.lease)
        assert db.leader("restored") is None
        assert db.get(reused.key) == b"another client"


def test_lost_response_keeps_the_token(db: Client, relayed: Client, relay: Relay) -> None:
    relay.lose_response(b"MARK", lambda: db.leader("rejoined"), then=lambda: db.put("elsewhere", ""))
    with relayed.lock("rejoined", value="MARK") as held:
        assert [entry.create_revision for entry in db.list("rejoined/")] == [held.token]


def test_command_line_shares_the_queue(db: Client, server: Cluster, pool: ThreadPoolExecutor, tmp_path: Path) -> None:
    with db.lock("nightly"):
        script = "touch held; until test -e done; do sleep .05; done"
        command = pool.submit(server.cli, "lock", "nightly", "--", "sh", "-c", script, cwd=tmp_path)
        wait_until(lambda: len(list(db.list("nightly/"))) == 2)
        assert not (tmp_path / "held").exists()
    wait_until((tmp_path / "held").exists)
    with pytest.raises(sinew.Timeout):
        db.lock("nightly", timeout=0)
    (tmp_path / "done").touch()
    command.result()
    assert db.leader("nightly") is None


def test_fence_is_inherited_from_the_environment(server: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SINEW_FENCE", "missing=5")
    with server.connect() as db, pytest.raises(sinew.FenceLost):
        db.put("inherited", "")
