"""Lost requests and responses, and the outcomes that errors report."""

import threading
import time
from collections.abc import Callable

import pytest
from cluster import TIMEOUT_SECONDS, Cluster, wait_until
from relay import Relay

import sinew
from sinew import Client, Outcome, Transaction


def append(tx: Transaction, key: str) -> None:
    tx[key] = (tx.get(key) or b"") + b"MARK"


def test_plain_write_is_not_repeated(db: Client, relayed: Client, relay: Relay) -> None:
    relay.lose_response(b"MARK", lambda: db.get("plain"))
    with pytest.raises(sinew.Unavailable) as raised:
        relayed.put("plain", "MARK")
    assert raised.value.outcome is Outcome.UNKNOWN
    assert (entry := relayed.entry("plain")) and entry.version == 1


def test_write_without_a_connection_is_not_applied(relayed: Client, relay: Relay) -> None:
    relay.cut()

    def is_disconnected() -> bool:
        with pytest.raises(sinew.Unavailable) as raised:
            relayed.options(timeout=0.2).put("unsent", "")
        return raised.value.outcome is Outcome.NOT_APPLIED

    wait_until(is_disconnected)
    relay.is_cut = False
    relayed.put("unsent", "")
    assert (entry := relayed.entry("unsent")) and entry.version == 1


def test_commit_is_settled_after_its_lock_is_lost(db: Client, relayed: Client, relay: Relay) -> None:
    with relayed.lock("settled-lock") as held:
        relay.lose_response(b"MARK", lambda: db.get("settled"), then=lambda: db.delete(held.key))
        held.transact(append, "settled")
    assert db.get("settled") == b"MARK"


def test_late_commit_fails_after_its_retry(db: Client, relayed: Client, relay: Relay) -> None:
    has_arrived = threading.Event()

    def delay(forward: Callable[[], None], disconnect: Callable[[], None]) -> None:
        disconnect()
        wait_until(lambda: db.get("late"))
        forward()
        time.sleep(0.3)
        has_arrived.set()

    relay.faults[b"MARK"] = delay
    # The query loses its response too, and must then recognize its own record.
    relay.lose_response(b"not done", lambda: list(db.list("late-records/")))
    relayed.options(records="late-records/").transact(Transaction.put, "late", "MARK")
    assert has_arrived.wait(TIMEOUT_SECONDS)
    assert (entry := db.entry("late")) and entry.version == 1


def test_outcome_is_unknown_once_the_record_is_gone(db: Client, relayed: Client, relay: Relay, server: Cluster) -> None:
    def revoke() -> None:
        server.cli("lease", "revoke", f"{next(db.list('gone-records/')).lease:x}")

    relay.lose_response(b"MARK", lambda: db.get("gone"), then=revoke)
    with pytest.raises(sinew.Unavailable) as raised:
        relayed.options(records="gone-records/").transact(append, "gone")
    assert raised.value.outcome is Outcome.UNKNOWN and db.get("gone") == b"MARK"


def test_settled_commit_is_not_reported_as_confirmed_by_all(db: Client, relayed: Client, relay: Relay) -> None:
    relay.lose_response(b"MARK", lambda: db.get("unconfirmed"))
    with pytest.raises(sinew.Error) as raised:
        relayed.options(ack="all").transact(append, "unconfirmed")
    assert (raised.value.outcome, raised.value.code) == (Outcome.APPLIED, "unconfirmed")
