"""When a client changes its connection, and what it keeps. test_scenarios.py has the cases that Rust shares."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from subprocess import PIPE

import pytest
from cluster import BINARY, SERVE_UNPARTITIONED, TIMEOUT_SECONDS, Cluster, run, wait_until
from network import Name
from relay import Relay

import sinew
from sinew import Client


@pytest.fixture
def other(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, command=SERVE_UNPARTITIONED) as started:
        yield started


def test_short_timeout_keeps_the_member(server: Cluster, other: Cluster) -> None:
    # The endpoints belong to different clusters, so a read shows which one is in use.
    with server.connect(endpoints=other.endpoints + server.endpoints) as db:
        db.put("first-member", "yes")
        with pytest.raises(sinew.Timeout):
            db.submit("never", [""]).wait(0.2)
        assert db.get("first-member")
        with other.frozen(0), pytest.raises(sinew.Unavailable):
            db.options(timeout=0.1).get("first-member")
        assert db.get("first-member")


def test_series_of_short_timeouts_changes_the_member(server: Cluster, other: Cluster) -> None:
    def is_served() -> bool:
        with suppress(sinew.Unavailable):
            return db.options(timeout=0.3).get("missing") is None
        return False

    with server.connect(endpoints=other.endpoints + server.endpoints, failover=2) as db, other.frozen(0):
        wait_until(is_served)


def test_deleted_name_leads_to_no_other_cluster(server: Cluster, other: Cluster, tmp_path: Path) -> None:
    program = """
import sinew
db = sinew.connect(failover=60)
print(db.put("renamed", "own"), flush=True)
input()
for _ in range(3):
    try:
        db.options(timeout=1).put("renamed", "stray")
    except sinew.Unavailable:
        print("unavailable")
"""
    with Name(other.endpoints[0], tmp_path) as name:
        command = [*name.wrapper, sys.executable, "-c", program]
        environment = server.environment(endpoints=name.endpoint)
        with subprocess.Popen(command, env=environment, stdin=PIPE, stdout=PIPE, text=True) as client:
            assert client.stdout and client.stdout.readline()
            (tmp_path / "hosts").write_text("")
            name.relays[0].target = server.endpoints[0]
            with other.killed(0):
                output, _ = client.communicate("\n", TIMEOUT_SECONDS)
    assert output == "unavailable\n" * 3
    assert server.cli("get", "renamed") == ""


def test_clients_spread_over_the_addresses_of_a_name(server: Cluster, tmp_path: Path) -> None:
    program = """
import sinew
clients = [sinew.connect(failover=60) for _ in range(40)]
while True:
    for db in clients:
        db.put("spread-by-name", bytes(1000))
"""
    with Name(server.endpoints[0], tmp_path) as name:
        name.offer(server.endpoints[0])
        command = [*name.wrapper, sys.executable, "-c", program]
        with subprocess.Popen(command, env=server.environment(endpoints=name.endpoint)) as clients:
            try:
                # Connections and their checks take far less.
                wait_until(lambda: all(relay.forwarded_bytes > 200_000 for relay in name.relays))
            finally:
                clients.kill()


def test_certificate_is_checked_against_the_name(cluster: Cluster) -> None:
    cluster.connect(endpoints=f"localhost:{cluster.endpoints[0].partition(':')[2]}").close()
    relay = Relay(cluster.endpoints[0], "127.0.0.9:0")
    with closing(relay), pytest.raises(sinew.Unavailable, match="not for 127.0.0.9"):
        cluster.connect(endpoints=relay.endpoint)


def test_removed_certificate_stays_in_use(cluster: Cluster, tmp_path: Path) -> None:
    key = Path(shutil.copy(cluster.settings["key"], tmp_path))
    with closing(Relay(cluster.endpoints[0])) as relay, cluster.connect(endpoints=relay.endpoint, key=key) as db:
        key.unlink()
        relay.cut()
        with pytest.raises(sinew.Unavailable):
            db.options(timeout=0.2).get("missing")
        relay.is_cut = False
        assert db.get("missing") is None


def test_large_write_outlasts_the_failover_time(server: Cluster, relay: Relay) -> None:
    with server.connect(endpoints=relay.endpoint, failover=3) as db:
        relay.bytes_per_second = 150_000
        db.put("slow-link", bytes(600_000))


def test_cache_notices_a_reverted_disk(other: Cluster, tmp_path: Path) -> None:
    with other.killed(0):
        shutil.copytree(tmp_path / "m0", tmp_path / "disk")
    with closing(Relay(other.endpoints[0])) as relay, other.connect(endpoints=relay.endpoint) as db:
        db.put("flag", "bad")
        cache = db.cache("flag")
        relay.cut()
        with other.killed(0):
            shutil.rmtree(tmp_path / "m0")
            shutil.move(tmp_path / "disk", tmp_path / "m0")
        # The revision catches up before the client can notice.
        other.cli("put", "flag", "fixed")
        relay.is_cut = False
        assert db.get("flag") == b"fixed"
        cache.wait_for(db.put("flag too", ""))
        assert cache["flag"] == b"fixed"


def test_restore_ends_the_locks_and_leases_that_it_brings_back(other: Cluster, tmp_path: Path) -> None:
    with other.connect() as db, db.lock("restored", ttl=600) as held, db.lease(600) as lease:
        other.cli("snapshot", "save", str(tmp_path / "snapshot"))
        with other.killed(0):
            pass
        assert db.leader("restored")
        held.put("plan", "after a restart")
        with other.killed(0):
            shutil.rmtree(tmp_path / "m0")
            run(BINARY, "snapshot", "restore", tmp_path / "snapshot", *other.identity(0))
        assert db.leader("restored")
        with pytest.raises(sinew.FenceLost):
            held.put("plan", "after a restore")
        assert held.lost.is_set()
        assert lease.lost.is_set()


def test_timeout_of_a_lock_applies_in_an_outage(relayed: Client, relay: Relay, pool: ThreadPoolExecutor) -> None:
    client = relayed.options(timeout=3600)
    # The outage begins after the lease is granted, so the revocation fails too.
    relay.faults[b"MARK"] = lambda *_: relay.cut()
    while relay.faults:
        attempt = pool.submit(client.lock, "outage", value="MARK", timeout=1)
        assert isinstance(attempt.exception(TIMEOUT_SECONDS), sinew.Unavailable)
    assert isinstance(pool.submit(client.lock, "outage", timeout=1).exception(TIMEOUT_SECONDS), sinew.Unavailable)
