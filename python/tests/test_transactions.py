"""Transactions and counters, while no response is lost."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
from cluster import Cluster

import sinew
from sinew import Client, Transaction


@pytest.mark.parametrize("change", ["put guarded/a 2", "put guarded/b 1", "del guarded/a", "put guarded-missing 1"])
def test_change_of_anything_read_causes_a_retry(db: Client, server: Cluster, change: str) -> None:
    db.delete("guarded", prefix=True)
    db.put("guarded/a", "1")
    seen = []

    def function(tx: Transaction) -> None:
        seen.append((tx.get("guarded-missing"), tx.list("guarded/")))
        if len(seen) == 1:
            server.cli(*change.split())
        assert tx.list("guarded/") == seen[-1][1]
        tx["attempts"] = str(len(seen))

    db.transact(function)
    assert db.get("attempts") == b"2" and seen[0] != seen[1]


@pytest.mark.parametrize(("change", "attempts"), [("put skew/a 2", 1), ("put skew/b 2", 2), ("del skew/b", 2)])
def test_snapshot_isolation_guards_only_written_keys(db: Client, server: Cluster, change: str, attempts: int) -> None:
    db.put("skew/a", "1")
    db.put("skew/b", "1")
    seen = []

    def function(tx: Transaction) -> None:
        tx["skew/b"] = "written"
        seen.append([entry.key for entry in tx.range("skew/a", "skew/b")])
        if len(seen) == 1:
            server.cli(*change.split())

    db.options(isolation="snapshot").transact(function)
    assert seen == [[b"skew/a"]] * attempts and db.get("skew/b") == b"written"


def test_own_writes_are_visible_and_an_exception_aborts(db: Client) -> None:
    db.put("own/a", "1")

    @db.transactional()
    def function(tx: Transaction) -> bytes:
        tx.delete("own/", prefix=True)
        tx["own/b"] = "2"
        assert tx.list("own/") == [sinew.KeyValue(b"own/b", b"2")]
        return tx["own/a"]

    with pytest.raises(KeyError):
        function()
    assert [entry.key for entry in db.list("own/")] == [b"own/a"]
    with pytest.raises(sinew.Closed):
        db.transact(lambda tx: tx).put("own/late", "")


def test_first_read_includes_earlier_writes_to_other_partitions(cluster: Cluster) -> None:
    with cluster.connect() as writer, cluster.connect(endpoints=cluster.endpoints[2]) as reader:
        for key in (f"recent-{number}/a" for number in range(8)):
            writer.transact(Transaction.put, key, "1")
            assert reader.transact(lambda tx, key: (tx.get("idle/a"), tx.get(key)), key) == (None, b"1")


def test_each_commit_protocol_commits_atomically(db: Client) -> None:
    for protocol in ("parallel", "two-phase", "three-phase"):
        db.options(commit=protocol).transact(fill, "protocol{}/a", 8, protocol)
        assert len({entry.mod_revision for entry in db.list("protocol")}) == 1
        assert [entry.value for entry in db.list("protocol")] == [protocol.encode()] * 8


def test_compacted_snapshot_is_retried_even_if_the_error_is_caught(db: Client, peer: Client, server: Cluster) -> None:
    attempts = []

    def function(tx: Transaction) -> int:
        attempts.append(tx.get("first"))
        if len(attempts) == 1:
            server.cli("compaction", str(peer.put("first", "changed")))
        with suppress(sinew.Error):
            tx.get("second")
        return len(attempts)

    assert db.transact(function) == 2


def test_endless_conflict_times_out(db: Client, peer: Client) -> None:
    def function(tx: Transaction) -> None:
        tx["contended"] = tx.get("contended") or b""
        peer.put("contended", "other")

    with pytest.raises(sinew.Conflict):
        db.options(timeout=2).transact(function)


def test_ids_are_shared_with_the_command_line(db: Client, server: Cluster) -> None:
    db.transact(Transaction.set_id, "order-1")
    revision = db.revision
    assert str(revision) in server.cli("txn", "outcome", "order-1") and db.outcome("order-1") == revision
    server.cli("txn", "begin", "--id=order-2", input="put order 2\ncommit\n")
    for id in ("order-1", "order-2"):
        with pytest.raises(sinew.AlreadyCommitted) as raised:
            db.transact(Transaction.set_id, id)
        assert raised.value.revision == db.outcome(id)
    assert db.outcome("order-3") is None
    with pytest.raises(sinew.Error, match="use another"):
        db.transact(Transaction.set_id, "order-3")


def test_revoked_lease_of_the_records_is_replaced(db: Client, server: Cluster) -> None:
    db = db.options(records="revoked/")
    db.transact(Transaction.put, "after-revoke", "1")
    server.cli("lease", "revoke", f"{next(db.list('revoked/')).lease:x}")
    db.transact(Transaction.put, "after-revoke", "2")
    assert db.get("after-revoke") == b"2"
    with pytest.raises(sinew.LeaseLost):
        db.transact(Transaction.put, "after-revoke", "3", lease=1)


def test_transaction_reads_ten_thousand_keys(db: Client) -> None:
    for part in range(10):
        db.transact(fill, f"many/{part}-{{}}", 1000, "1")
    db.transact(lambda tx: tx.put("sum", str(sum(int(entry.value) for entry in tx.list("many/")))))
    assert db.get("sum") == b"10000"


@pytest.mark.parametrize("connections", [1, 64])
def test_counter_does_not_conflict(db: Client, server: Cluster, pool: ThreadPoolExecutor, connections: int) -> None:
    counter, attempts = sinew.Counter(f"counter-{connections}/"), []

    def add(tx: Transaction) -> None:
        attempts.append(1)
        counter.add(tx)

    with ExitStack() as stack:
        clients = [stack.enter_context(server.connect()) for _ in range(connections)]
        list(pool.map(lambda number: clients[number % connections].transact(add), range(320)))
    assert counter.value(db) == db.transact(counter.value) == 320
    assert len(attempts) < 1.1 * 320


def test_counter_merges_the_keys_of_exited_writers(db: Client, server: Cluster) -> None:
    counter = sinew.Counter("folded/")
    db.transact(fill, "folded/{:016x}", 200, "1")
    writers = 0
    while db.count("folded/") >= 200:
        assert writers < 200
        writers += 1
        with server.connect() as client:
            client.transact(counter.add, -2)
    assert counter.value(db) == 200 - 2 * writers


def fill(tx: Transaction, pattern: str, count: int, value: str) -> None:
    for number in range(count):
        tx[pattern.format(number)] = value


def test_decorated_function_cannot_run_inside_a_transaction(db: Client) -> None:
    put = db.transactional()(Transaction.put)
    with pytest.raises(RuntimeError, match="nested"):
        db.transact(lambda _: put("nested", "inner"))
    assert db.get("nested") is None
    put("nested", "alone")


def test_counter_excludes_those_with_longer_names(db: Client) -> None:
    for name in ("hits1", "hits10"):
        db.transact(sinew.Counter(name).add)
    assert sinew.Counter("hits1").value(db) == sinew.Counter("hits1/").value(db) == 1
