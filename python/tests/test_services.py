"""Registrations and notifications. test_scenarios.py has the registration that outlasts an outage."""

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster import BINARY, SERVE_UNPARTITIONED, Cluster, run, wait_until
from relay import Relay

import sinew
from sinew import Client


def lease_of(db: Client, key: str) -> int:
    entry = db.entry(key)
    return entry.lease if entry else 0


def test_registration_returns_after_a_deletion_or_revocation(server: Cluster, db: Client) -> None:
    before = set(threading.enumerate())
    with db.register("registered/deleted", "up", ttl=600) as registration:
        assert registration.is_registered
        assert db.delete("registered/deleted") == 1
        wait_until(lambda: db.get("registered/deleted") == b"up")
        server.cli("lease", "revoke", f"{lease_of(db, 'registered/deleted'):x}")
        wait_until(lambda: db.get("registered/deleted") == b"up" and registration.is_registered)
    assert db.get("registered/deleted") is None
    assert not registration.is_registered
    wait_until(lambda: set(threading.enumerate()) <= before)


def test_registration_yields_to_a_successor(db: Client, caplog: pytest.LogCaptureFixture) -> None:
    old = db.register("registered/shared", "old", ttl=600)
    with db.register("registered/shared", "new", ttl=600):
        wait_until(lambda: "was replaced" in caplog.text)
        assert not old.is_registered
        assert db.get("registered/shared") == b"new"
    wait_until(lambda: db.get("registered/shared") == b"old")
    with db.register("registered/shared", "old", ttl=600):
        successor = db.entry("registered/shared")
        old.close()
        assert db.entry("registered/shared") == successor


def test_repeated_write_spares_a_successor(
    db: Client, relay: Relay, relayed: Client, caplog: pytest.LogCaptureFixture
) -> None:
    key = "registered/repeated"
    with relayed.register(key, "predecessor", ttl=600):
        relay.lose_response(b"predecessor", lambda: db.get(key), lambda: db.put(key, "successor"))
        db.delete(key)
        wait_until(lambda: "was replaced" in caplog.text)
    assert db.get(key) == b"successor"


def test_registration_of_a_deposed_holder_does_not_return(db: Client, caplog: pytest.LogCaptureFixture) -> None:
    with db.lock("registered/lock") as held:
        held.register("registered/fenced", "up")
    db.delete("registered/fenced")
    wait_until(lambda: "has ended: " in caplog.text)
    with pytest.raises(sinew.FenceLost):
        held.register("registered/fenced", "up")
    assert db.get("registered/fenced") is None


def test_changes_skip_to_the_latest_state(db: Client, pool: ThreadPoolExecutor) -> None:
    with db.cache("changes/") as cache:
        changes = cache.changes()
        assert next(changes) == {}
        for value in "123":
            cache.wait_for(db.put("changes/a", value))
        assert next(changes).pop(b"changes/a") == b"3"
        following = pool.submit(next, changes)
        cache.wait_for(db.put("changes/a", "3"))
        db.delete("changes/a")
        assert following.result() == {}
        rest = pool.submit(list, changes)
    assert rest.result() == []


def test_observer_reports_only_the_holder(db: Client, pool: ThreadPoolExecutor) -> None:
    leaders = (leader and leader.value for leader in db.observe("observed"))
    assert next(leaders) is None
    with db.lock("observed", value="a") as held:
        assert next(leaders) == b"a"
        following = pool.submit(next, leaders)
        # This contender sorts before the holder, but is behind it in the queue.
        db.put("observed/0", "c")
        held.proclaim("b")
        assert following.result() == b"b"
    assert next(leaders) == b"c"
    db.delete("observed/0")
    assert next(leaders) is None
    db.close()
    assert list(leaders) == []


def test_services_continue_after_a_restore(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, SERVE_UNPARTITIONED) as server, server.connect() as db:
        saved = db.register("members/saved", "", ttl=600)
        old_lease = lease_of(db, "members/saved")
        server.cli("snapshot", "save", str(tmp_path / "snapshot"))
        later = db.register("members/later", "", ttl=600)
        db.put("members/lost", "")
        with db.lock("leader"), db.observe("leader") as leaders, db.cache("members/") as members:
            assert next(leaders)
            with server.killed(0):
                shutil.rmtree(tmp_path / "m0")
                run(BINARY, "snapshot", "restore", tmp_path / "snapshot", *server.identity(0))
            assert next(leaders) is None
            assert {b"members/saved": b"", b"members/later": b""} in members.changes()
        wait_until(lambda: lease_of(db, "members/saved") != old_lease)
        saved.close()
        later.close()
        assert db.count("members/") == 0
