"""The records that the server keeps: where they are stored, and how they settle commits."""

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest
from cluster import BINARY, TIMEOUT_SECONDS, USER, Cluster, wait_until
from relay import Relay

import sinew
from sinew import Client, Transaction


@pytest.fixture(scope="module")
def ranges(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """USER may use only shop/, which is in another partition than sinew-txn/."""
    command = [BINARY, "serve", "--unsafe-no-fsync", "--bcrypt-cost=4"]
    with Cluster(tmp_path_factory.mktemp("ranges"), command=command) as started:
        started.cli("partition", "split", "--at=shop0")
        started._add_users()
        yield started


def write(db: Client, key: str, value: str = "") -> list[Transaction]:
    """Returns the attempts. They read nothing, so only their records prevent a duplicate."""
    attempts = []

    def function(tx: Transaction) -> None:
        attempts.append(tx)
        tx[key] = value

    db.transact(function)
    return attempts


def check_lost_response(db: Client, relayed: Client, relay: Relay, key: str, then: Callable[[], object]) -> None:
    relay.lose_response(b"MARK", lambda: db.get(key), then=then)
    (attempt,) = write(relayed, key, "MARK")
    assert not relay.faults
    assert (entry := db.entry(key)) and (entry.version, entry.mod_revision) == (1, attempt.committed_revision)


def check_late_commit(db: Client, relayed: Client, relay: Relay, key: str, then: Callable[[], object]) -> None:
    has_arrived = threading.Event()

    def delay(forward: Callable[[], None], disconnect: Callable[[], None]) -> None:
        disconnect()
        wait_until(lambda: db.get(key))
        then()
        before = latest_revision()
        forward()
        # In a partition, a refused commit takes a revision too.
        wait_until(lambda: latest_revision() > before)
        has_arrived.set()

    def latest_revision() -> int:
        db.get(key)
        return db.revision

    relay.faults[b"MARK"] = delay
    assert len(write(relayed, key, "MARK")) == 2
    assert has_arrived.wait(TIMEOUT_SECONDS)
    assert (entry := db.entry(key)) and entry.version == 1


@pytest.mark.parametrize("check", [check_lost_response, check_late_commit])
def test_restricted_user_commits_once_across_a_split_and_a_merge(ranges: Cluster, check: Callable[..., None]) -> None:
    def merge() -> None:
        shown = json.loads(ranges.cli("partition", "show", "shop/a", "shop/m", "-w", "json"))
        ranges.cli("partition", "merge", *(str(key["partition"]) for key in shown))

    with (
        closing(Relay(ranges.endpoints[0])) as relay,
        ranges.connect() as db,
        ranges.connect(endpoints=relay.endpoint, user=USER, timeout=TIMEOUT_SECONDS) as shop,
    ):
        check(db, shop, relay, f"shop/x/{check.__name__}", lambda: ranges.cli("partition", "split", "--at=shop/m"))
        assert len(write(shop, "shop/after-split")) == 1
        check(db, shop, relay, f"shop/y/{check.__name__}", merge)
        assert not list(db.list("sinew-txn/"))


@pytest.mark.parametrize("name", ["transaction", "task"])
def test_deleted_prefix_needs_write_permission_only_for_its_keys(ranges: Cluster, name: str) -> None:
    def replace(tx: Transaction) -> None:
        tx.delete(f"{name}/", prefix=True)
        tx[f"{name}/own/kept"] = "new"

    ranges.cli("role", "grant-permission", "shop", "read", "--prefix", f"{name}/")
    ranges.cli("role", "grant-permission", "shop", "write", "--prefix", f"{name}/own/")
    with ranges.connect() as root, ranges.connect(user=USER) as shop:
        db = shop.options(records="shop/txn/")
        db.put(f"{name}/own/kept", "old")
        db.put(f"{name}/own/deleted", "old")
        if name == "task":
            db.submit("replacing", [""], tries=1)
            db.work("replacing", lambda task: replace(task.tx))
        else:
            db.transact(replace)
        db.transact(Transaction.delete, f"{name}/empty/", prefix=True)
        root.put(f"{name}/foreign", "foreign")
        with pytest.raises(sinew.Denied):
            db.transact(replace)
        assert [entry.value for entry in db.list(f"{name}/")] == [b"foreign", b"new"]


def test_only_explicit_records_use_up_a_quota(ranges: Cluster) -> None:
    def is_refused() -> bool:
        try:
            write(db.options(records="shop/quota/txn/"), "shop/quota/n")
        except sinew.Error as error:
            assert "(limit small;" in str(error) and "record under shop/quota/txn/" in str(error)
            return True
        return False

    ranges.cli("limit", "set", "small", "--prefix=shop/quota/", "--keys=3")
    with ranges.connect(user=USER) as db:
        wait_until(is_refused)
        write(db, "shop/quota/n")
        db.transact(Transaction.delete, "shop/quota/n")
        db.transact(Transaction.delete, "shop/quota/", prefix=True)
        assert not list(db.list("shop/quota/"))
