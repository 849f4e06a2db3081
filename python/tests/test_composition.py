"""The decorators, and transactions that call each other."""

import pytest

import sinew
from sinew import Client, Transaction


@sinew.transactional
def append(tx: Transaction, key: str, text: bytes) -> Transaction:
    tx[key] = (tx.get(key) or b"") + text
    return tx


def test_function_joins_a_transaction_or_runs_its_own(db: Client) -> None:
    @sinew.transactional
    def abort(tx: Transaction) -> None:
        assert append(tx, "composed", b"never").committed_revision

    revision = append(db, "composed", text=b"a").committed_revision
    assert [entry.mod_revision for entry in db.list("composed")] == [revision]
    with pytest.raises(RuntimeError, match="not committed"):
        abort(db)
    with db.lock("composing") as held:
        append(held, "composed", b"b")
    with pytest.raises(sinew.FenceLost):
        append(held, "composed", b"never")
    db.submit("composing", ["c"])
    db.work("composing", lambda task: append(task.tx, "composed", task.payload)["composed"])
    assert db.get("composed") == b"abc"
    with pytest.raises(TypeError, match="pass a client or a transaction"):
        append("composed", b"never")  # type: ignore[call-overload]


def test_methods_are_bound(db: Client) -> None:
    class Shop:
        key = "method"

        @db.transactional()
        def write(self, tx: Transaction, value: str) -> None:
            tx[self.key] = value

        @sinew.transactional
        def read(self, tx: Transaction) -> bytes:
            return tx[self.key]

    Shop().write("1")
    assert Shop().read(db) == Shop.read(Shop(), db) == b"1"


def test_decorator_needs_no_parentheses(db: Client) -> None:
    db.transactional(Transaction.put)("bare", "1")
    assert db.get("bare") == b"1"
