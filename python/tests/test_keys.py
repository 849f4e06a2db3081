"""Keys, lists, read options and leases."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster import BINARY, SERVE, SERVE_UNPARTITIONED, TIMEOUT_SECONDS, Cluster, run, wait_until
from relay import Relay

import sinew
from sinew import Client


def test_put_get_and_delete(db: Client) -> None:
    first, second = db.put("keys/ä", "one"), db.put("keys/ä", b"")
    assert db.entry("keys/ä") == sinew.KeyValue("keys/ä".encode(), b"", first, second, 2, 0)
    assert (db.get("keys/ä"), db.get("keys/ä", revision=first)) == (b"", b"one")
    assert (db.delete("keys/"), db.delete("keys/", prefix=True), db.get("keys/ä")) == (0, 1, None)
    with pytest.raises(TypeError):
        db.put("keys/ä", None)  # type: ignore[arg-type]


def test_pages_have_one_revision(db: Client) -> None:
    def fill(tx: sinew.Transaction) -> None:
        for key in [*keys, b"pagf"]:
            tx[key] = ""

    keys = [b"page\xff" + number.to_bytes(2) for number in (*range(1003), 0xFFFF)]
    db.transact(fill)
    listed = db.list(b"page\xff")
    assert next(listed).key == keys[0]
    db.delete(keys[-1])
    assert [entry.key for entry in listed] == keys[1:]


def test_pages_shrink_to_the_response_limit(tmp_path: Path) -> None:
    with Cluster(tmp_path, command=[*SERVE, "--memory-limit=200MiB"]) as small, small.connect() as db:
        for number in range(50):
            db.put(f"big/{number}", bytes(100_000))
        assert len(list(db.list(""))) == 50


def test_options_reach_the_server(db: Client) -> None:
    revision = db.options(ack="all").put("levels", "a")
    for level in ("session", "eventual", "bounded=1s"):
        assert db.options(consistency=level).get("levels") == b"a"
    assert db.options(consistency="snapshot").get("levels", revision=revision) == b"a"
    with pytest.raises(sinew.Error, match="sinew-consistency"):
        db.options(consistency="wrong").get("levels")
    with pytest.raises(sinew.Error, match="sinew-commit"):
        db.options(commit="wrong").transact(lambda tx: tx.put("levels", "b"))  # type: ignore[arg-type]


def follow_briefly(source: Cluster, standby: Cluster) -> None:
    """Copies until the standby has recorded the history ID of its source."""
    command = [BINARY, "migrate", "--from", source.endpoints[0]]
    with subprocess.Popen(command, env=standby.environment()) as copying:
        try:
            wait_until(lambda: standby.post("/v3/sinew/replication/status").get("source_history_id"))
        finally:
            copying.kill()


def test_session_does_not_go_back(server: Cluster, relay: Relay, tmp_path: Path) -> None:
    standby = Cluster(tmp_path, command=SERVE_UNPARTITIONED)
    server.cli("snapshot", "save", str(tmp_path / "snapshot"))
    run(BINARY, "snapshot", "restore", tmp_path / "snapshot", "--standby", *standby.identity(0))
    with standby, server.connect(endpoints=[relay.endpoint, *standby.endpoints]) as client:
        follow_briefly(server, standby)
        for _ in range(20):
            client.put("session", "a")
        relay.cut()
        assert client.options(consistency="eventual").get("session") is None
        # The first failure must not start the session again.
        for _ in range(2):
            with pytest.raises(sinew.Error, match="future revision"):
                client.options(consistency="session").get("session")


def test_lease_lasts_while_it_can_be_renewed(db: Client, relayed: Client, relay: Relay) -> None:
    with db.lease(4) as renewed:
        db.put("leased/renewed", "", lease=renewed)
        isolated = relayed.lease(4)
        db.put("leased/isolated", "", lease=isolated)
        db.put("leased/detached", "", lease=(detached := db.lease(4)))
        detached.detach()
        relay.cut()
        assert isolated.lost.wait(TIMEOUT_SECONDS)
        wait_until(lambda: db.get("leased/isolated") is db.get("leased/detached") is None)
        assert db.get("leased/renewed") == b"" and not renewed.lost.is_set()
    assert db.get("leased/renewed") is None
    with pytest.raises(sinew.LeaseLost):
        db.put("leased/renewed", "", lease=renewed)


def test_throttled_write_is_retried(
    db: Client, server: Cluster, pool: ThreadPoolExecutor, caplog: pytest.LogCaptureFixture
) -> None:
    server.cli("limit", "set", "slow", "--prefix=slow/", "--writes-per-second=0")
    caplog.set_level("INFO", "sinew")
    write = pool.submit(db.put, "slow/a", "")
    wait_until(lambda: "too many requests" in caplog.text)
    server.cli("limit", "remove", "slow")
    assert write.result() == next(db.list("slow/")).create_revision
