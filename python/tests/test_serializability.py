"""Random transactions against a model, each with a concurrent write. tests/library/serializability.rs is the same."""

import os
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Literal, NamedTuple

import pytest
from cluster import Cluster

from sinew import Client, Transaction
from sinew._reader import Reader

KEYS = [f"model-{directory}/{name}".encode() for directory in "ab" for name in ("", "1", "1\0", "2")]
ROUNDS = 200


class Step(NamedTuple):
    kind: Literal["get", "range", "put", "delete", "clear"]
    key: bytes
    other: bytes
    limit: int | None
    reverse: bool
    is_guarded: bool


@dataclass
class Model:
    """A transaction that runs alone."""

    state: dict[bytes, bytes]
    written: set[bytes] = field(default_factory=set)
    cleared: set[bytes] = field(default_factory=set)
    # The keys that any read has covered, those of guarded reads, and those among them whose stored state was visible.
    observed: set[bytes] = field(default_factory=set)
    covered: set[bytes] = field(default_factory=set)
    needed: set[bytes] = field(default_factory=set)

    def execute(self, step: Step) -> object:
        match step.kind:
            case "get":
                self.read(step, {step.key, step.other} - self.written)
                return [self.state.get(step.key), self.state.get(step.other)]
            case "range":
                pairs: list[tuple[bytes, bytes]] = []
                for key in sorted(KEYS, reverse=step.reverse):
                    if step.key <= key < step.other and len(pairs) != step.limit:
                        self.read(step, {key})
                        pairs += [(key, self.state[key])] if key in self.state else []
                return pairs
            case "put":
                self.state[step.key] = b"own"
                self.written.add(step.key)
            case "delete":
                self.state.pop(step.key, None)
                self.written.add(step.key)
            case "clear":
                self.state = {key: value for key, value in self.state.items() if not key.startswith(step.key)}
                self.cleared |= {key for key in KEYS if key.startswith(step.key)}
        return None

    def read(self, step: Step, keys: set[bytes]) -> None:
        self.observed |= keys - self.cleared
        if step.is_guarded:
            self.covered |= keys - self.cleared
            self.needed |= keys - self.cleared - self.written


def execute(tx: Transaction, step: Step) -> object:
    reader = tx if step.is_guarded else tx.snapshot
    match step.kind:
        case "get":
            return reader.get_many([step.key, step.other])
        case "range":
            return [entry[:2] for entry in reader.range(step.key, step.other, limit=step.limit, reverse=step.reverse)]
        case "put":
            tx[step.key] = "own"
        case "delete" | "clear":
            tx.delete(step.key, prefix=step.kind == "clear")
    return None


def random_step(random: Random) -> Step:
    return Step(
        random.choice(["get", "range", "range", "range", "put", "put", "delete", "clear"]),
        random.choice([KEYS[0], *KEYS]),
        random.choice([b"model-c", random.choice(KEYS)]),
        random.choice([None, 0, 1, 1, 2, 3]),
        random.random() < 0.5,
        random.random() < 0.75,
    )


def reset(tx: Transaction, state: dict[bytes, bytes]) -> None:
    for key in KEYS:
        if key in state:
            tx[key] = state[key]
        else:
            del tx[key]


def check_round(server: Cluster, db: Client, peer: Client, random: Random) -> None:
    state = {key: b"stored" for key in KEYS if random.random() < 0.6}
    steps = [random_step(random) for _ in range(random.randint(1, 7))]
    changed = random.choice(KEYS)
    deletes = changed in state and random.random() < 0.5
    changes_at = random.randrange(len(steps))
    compacts = random.random() < 0.25
    is_serializable = random.random() < 0.75
    case = f"{state=} {steps=} {changed=} {deletes=} {changes_at=} {compacts=} {is_serializable=}"
    attempts: list[Transaction] = []

    def function(tx: Transaction) -> list[object]:
        attempts.append(tx)
        tx["modelled"] = tx.get("modelled") or ""
        results = []
        for number, step in enumerate(steps):
            if number == changes_at and len(attempts) == 1:
                assert peer.delete(changed) if deletes else peer.put(changed, "concurrent")
                if compacts:
                    server.post("/v3/kv/compaction", revision=peer.revision)
            results.append(execute(tx, step))
        return results

    db.transact(reset, state)
    results = db.options(isolation="serializable" if is_serializable else "snapshot").transact(function)

    early = Model(dict(state))
    late = Model(state | {changed: b"concurrent"})
    if deletes:
        del late.state[changed]
    early_results = [early.execute(step) for step in steps]
    late_results = [late.execute(step) for step in steps]
    assert results in (early_results, late_results), f"the reads show no single revision: {case}"
    stored = db.list("model-", revision=attempts[-1].committed_revision)
    assert {entry.key: entry.value for entry in stored} == late.state, f"wrong writes: {case}"
    if is_serializable:
        for step, result, serial in zip(steps, results, late_results, strict=True):
            assert result == serial or not step.is_guarded, f"not serializable: {case}"
        required = early.needed
        allowed = early.covered
    else:
        allowed = early.written | early.cleared
        required = allowed - (early.cleared - early.needed) if deletes else allowed
    if len(attempts) == 1:
        assert compacts or changed not in required, f"a conflict was missed: {case}"
    else:
        assert changed in allowed or (compacts and changed in early.observed), f"a needless conflict: {case}"


def check(server: Cluster, rounds: int) -> None:
    random = Random(os.environ.get("SINEW_TEST_SEED", "1"))
    with server.connect() as db, server.connect() as peer:
        for _ in range(rounds):
            check_round(server, db, peer, random)


def test_random_transactions_are_serializable(server: Cluster) -> None:
    check(server, ROUNDS)


def test_random_transactions_are_serializable_in_etcd(tmp_path: Path) -> None:
    etcd = os.environ.get("SINEW_TEST_ETCD") or pytest.skip("SINEW_TEST_ETCD is not set")
    with Cluster(tmp_path, command=[etcd, "--unsafe-no-fsync"]) as server, server.connect() as db:
        check(server, ROUNDS // 3)
        # etcd accepts 128 operations in a request.
        assert db.transact(Transaction.get_many, [f"absent/{number}" for number in range(300)]) == [None] * 300


def test_check_finds_unguarded_ranges(server: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Transaction, "_scan", lambda tx, selection: Reader._scan(tx.snapshot, selection))
    with pytest.raises(AssertionError, match="not serializable|a conflict was missed"):
        check(server, 10 * ROUNDS)
