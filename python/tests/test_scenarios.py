"""The failures that a long-running service meets. Every scenario runs against the Python and the Rust library.

A scenario sends commands such as `cache c/` to a driver in each language, and a failure has a verdict for each.
participant/driver.py lists the commands; the Rust driver is in the example `participant` of sinew_client.

The run prints each failover time: from the offer of a healthy member until a read, the cache and the watch have a new
value. That time depends on the machine, so only the general timeout limits it. The name with several addresses exists
in a mount namespace, which needs root.
"""

import shutil
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from cluster import BINARY, SERVE_UNPARTITIONED, TIMEOUT_SECONDS, USER, Cluster, paused, run, wait_until
from drivers import Driver, connected
from network import Balancer, Name, RelayedCluster
from relay import Relay

from sinew import Client, Transaction

Recorder = Callable[[str, object], None]


def wait_for_confirmation(driver: Driver) -> None:
    started = time.monotonic()
    wait_until(lambda: time.monotonic() - started > float(driver.call("age")))


@pytest.mark.parametrize(
    ("fault", "address"),
    [
        ("frozen", "name"),
        ("cut_off", "balancer"),
        ("lagging", "balancer"),
        pytest.param("frozen", "balancer", marks=pytest.mark.soak),
        pytest.param("cut_off", "name", marks=pytest.mark.soak),
        pytest.param("lagging", "name", marks=pytest.mark.soak),
    ],
)
def test_client_leaves_a_faulty_member_behind_one_address(
    tmp_path: Path, fault: str, address: str, record_property: Recorder
) -> None:
    def recover(driver: Driver) -> None:
        driver.expect({"get c/flag": "new"})
        driver.expect({"cached c/flag": "new", "event": "new"}, TIMEOUT_SECONDS)
        record_property(f"{driver.language} failover", f"{time.monotonic() - offered_at:.1f} s")

    with RelayedCluster(tmp_path) as cluster:
        member = cluster.follower()
        faulty = cluster.endpoints[member]
        healthy = cluster.endpoints[member - 1]
        front: Balancer | Name = Balancer(faulty) if address == "balancer" else Name(faulty, tmp_path)
        environment = cluster.environment(endpoints=front.endpoint)
        with front, cluster.connect(endpoints=healthy) as db, connected(environment, front.wrapper) as drivers:
            drivers.run("cache c/", "watch c/", "lock {} 60")
            db.transact(Transaction.put, "c/flag", "old")
            drivers.eventually({"cached c/flag": "old", "event": "old"})
            with getattr(cluster, fault)(member):
                db.transact(Transaction.put, "c/flag", "new")
                front.offer(healthy)
                offered_at = time.monotonic()
                drivers.each(recover)
                drivers.run("fenced put written 1")
                drivers.expect({"state": "held", "event": "pending"})


def test_cache_at_a_lagging_member_reports_its_age(tmp_path: Path) -> None:
    def check_age(driver: Driver) -> None:
        while (stale_seconds := time.monotonic() - written_at) < 4:
            # The age is read first: a value that is missing afterwards was also missing then.
            age = float(driver.call("age"))
            assert age >= stale_seconds or driver.call("cached c/flag") == "new"
            time.sleep(0.1)

    with RelayedCluster(tmp_path) as cluster:
        member = cluster.follower()
        with connected(cluster.environment(endpoints=cluster.endpoints[member])) as drivers:
            drivers.run("cache c/")
            with cluster.lagging(member), cluster.connect(endpoints=cluster.endpoints[member - 1]) as db:
                db.transact(Transaction.put, "c/flag", "new")
                written_at = time.monotonic()
                drivers.each(check_age)
            drivers.eventually({"cached c/flag": "new"})
            drivers.each(wait_for_confirmation)


def write_history(server: Cluster, name: str, revisions: int) -> int:
    with server.connect() as db:
        for _ in range(revisions - 2):
            db.put("elsewhere", "")
        db.put(f"shop/{name}", name)
        return db.put("shop/flag", name)


@pytest.mark.parametrize(
    ("cause", "revisions"),
    [
        ("founded", 20),
        ("restored", 20),
        ("reverted", 2),
        pytest.param("founded", 2, marks=pytest.mark.soak),
        pytest.param("reverted", 20, marks=pytest.mark.soak),
    ],
)
def test_client_notices_a_new_history(tmp_path: Path, cause: str, revisions: int) -> None:
    def start_history() -> None:
        with server.killed(0):
            shutil.rmtree(tmp_path / "m0")
            if cause == "restored":
                run(BINARY, "snapshot", "restore", tmp_path / "snapshot", *server.identity(0))
            elif cause == "reverted":
                shutil.copytree(tmp_path / "disk", tmp_path / "m0")

    # The users would not survive a new founding.
    server = Cluster(tmp_path, 1, SERVE_UNPARTITIONED, secure=cause == "restored")
    with server, closing(Relay(server.endpoints[0])) as relay:
        server.cli("snapshot", "save", str(tmp_path / "snapshot"))
        with server.killed(0):
            shutil.copytree(tmp_path / "m0", tmp_path / "disk")
        start_history()
        with connected(server.environment(endpoints=relay.endpoint, user=USER if server.secure else "")) as drivers:
            # With separate clients, the cache, the watch and the session must each notice it.
            drivers.run("cache shop/", "connect", "watch shop/flag", "connect")
            old_revision = write_history(server, "old", 20)
            drivers.eventually({"cached shop/flag": "old", "session get shop/flag": "old", "event": "old"})
            relay.cut()
            start_history()
            new_revision = write_history(server, "new", revisions)
            assert new_revision > old_revision if cause == "restored" else new_revision == old_revision - 20 + revisions
            relay.is_cut = False
            drivers.expect({"session get shop/flag": "new"})
            drivers.eventually({"cached shop/flag": "new", "event": "Compacted"})
            drivers.expect({"cached shop/old": "absent", "cached shop/new": "new"})
            drivers.run("watch shop/")
            server.cli("del", "shop/new")
            drivers.eventually({"cached shop/new": "absent", "event": "absent"})
            drivers.each(wait_for_confirmation)


def test_client_uses_a_renewed_certificate(tmp_path: Path) -> None:
    with Cluster(tmp_path, secure=True) as server, connected(server.environment(user=USER)) as drivers:
        drivers.run("cache shop/", "watch shop/")
        with server.killed(0):
            # A new authority invalidates the old certificate, without a wait for its expiry.
            shutil.rmtree(tmp_path / "tls")
            run(BINARY, "cert", tmp_path / "tls")
        server.cli("put", "shop/flag", "new")
        drivers.eventually({"get shop/flag": "new", "cached shop/flag": "new", "event": "new"})


def test_cache_and_lock_outlast_a_changed_role(tmp_path: Path) -> None:
    with Cluster(tmp_path, secure=True) as server, connected(server.environment(user=USER)) as drivers:
        drivers.run("cache shop/c/", "lock shop/{} 21")
        server.cli("role", "revoke-permission", "shop", "--prefix", "shop/")
        server.cli("put", "shop/c/flag", "new")
        drivers.eventually({"get shop/c/flag": "PermissionDenied"})
        # One renewal of the lock is due meanwhile.
        time.sleep(8)
        server.cli("role", "grant-permission", "shop", "readwrite", "--prefix", "shop/")
        drivers.eventually({"cached shop/c/flag": "new", "state": "held", "fenced put shop/written 1": "ok"})
        drivers.each(wait_for_confirmation)


def test_cache_and_lock_outlast_a_rate_limit(tmp_path: Path) -> None:
    with Cluster(tmp_path) as server, connected(server.environment()) as drivers:
        drivers.run("cache app/c/", "lock app/{} 12")
        server.cli("limit", "set", "reads", "--prefix=app/", "--reads-per-second=0")
        # The lock would expire if a refused read delayed the second renewal.
        time.sleep(17)
        drivers.expect({"state": "held"})
        server.cli("put", "app/c/flag", "new")
        server.cli("limit", "remove", "reads")
        drivers.eventually({"cached app/c/flag": "new", "fenced put app/written 1": "ok"})
        drivers.each(wait_for_confirmation)


def test_large_writes_cross_a_slow_link(server: Cluster, db: Client, relay: Relay, record_property: Recorder) -> None:
    def write(driver: Driver) -> None:
        result = driver.call("put slow/default 1000000")
        record_property(f"{driver.language} put with the default settings:", result)
        assert result == "ok" or "failover" in result, "the error does not name the setting"
        job = db.submit(f"slow-{driver.language}", [""], tries=1)
        driver.expect({"connect 60": "ok"}, TIMEOUT_SECONDS)
        driver.expect({"put slow/{} 1000000": "ok", "work slow-{} 1000000": "ok"})
        assert job.progress().committed == 1

    relay.bytes_per_second = 220_000
    with connected(server.environment(endpoints=relay.endpoint)) as drivers:
        drivers.each(write)


def test_large_task_crosses_a_slow_link(server: Cluster, db: Client, relay: Relay) -> None:
    def work(driver: Driver) -> None:
        job = db.submit(f"large-{driver.language}", [bytes(999_000)], tries=1)
        driver.expect({"work large-{} 1": "ok"})
        assert job.progress().committed == 1, job.errors()

    relay.bytes_per_second = 200_000
    with connected(server.environment(endpoints=relay.endpoint)) as drivers:
        drivers.each(work)


def test_paused_holder_knows_at_once_that_its_lock_is_lost(server: Cluster, db: Client) -> None:
    def pause(driver: Driver) -> None:
        with paused(driver.process):
            wait_until(lambda: not db.leader(f"paused-{driver.language}"))
            # The command races with the renewal, which is also due when the process continues.
            driver.send("state")
        assert driver.receive() == "lost"

    with connected(server.environment()) as drivers:
        drivers.run("lock paused-{} 3")
        drivers.each(pause)
        drivers.eventually({"fenced put paused 1": "FenceLost"})
        assert db.get("paused") is None


def test_registration_returns(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path) as server,
        closing(Relay(server.endpoints[0])) as relay,
        connected(server.environment(endpoints=relay.endpoint)) as drivers,
    ):
        drivers.run("register services/{} 2")
        relay.cut()
        with server.connect() as db:
            wait_until(lambda: not list(db.list("services/")))
        relay.is_cut = False
        drivers.eventually({"get services/{}": "up"})
        with server.killed(0):
            shutil.rmtree(tmp_path / "m0")
        drivers.eventually({"get services/{}": "up"})


def test_deposed_worker_leaves_its_tasks_to_a_successor(server: Cluster, db: Client) -> None:
    def work(driver: Driver) -> None:
        job = db.submit(f"successor-{driver.language}", map(str, range(5)), tries=1)
        assert db.delete(f"successor/{driver.language}/", prefix=True) == 1
        driver.expect({"fenced work successor-{} 1": "FenceLost"})
        driver.expect({"work successor-{} 2": "ok"})
        assert list(job.committed().values()) == [b"xx"] * 5, job.errors()

    with connected(server.environment()) as drivers:
        drivers.run("connect 60", "lock successor/{} 60")
        drivers.each(work)
