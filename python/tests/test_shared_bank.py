"""Processes share a bank, a lock and a job under faults. participant/bank.py specifies what each of them does.

While members are killed and paused, each transfer and task must be applied once, and no process may write after it has
lost the lock.
"""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from cluster import TIMEOUT_SECONDS, USER, Cluster, run, wait_until
from drivers import LANGUAGES, participant
from relay import Relay

import sinew
from sinew import Client, Transaction


class Bank(ExitStack):
    def __init__(self, db: Client, directory: Path, name: str, tasks: int) -> None:
        super().__init__()
        self.db, self.directory, self.root = db, directory, f"shop/{name}/"
        self.payloads = [b"%03d" % number for number in range(tasks)]
        self.job = db.submit(name, self.payloads, tries=100, pause=0.05)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        # The revision at which each token was deposed.
        self.deposed: dict[int, int] = {}

    def start(self, language: str, environment: dict[str, str], *flags: str) -> None:
        name = f"{language}{len(self.processes)}"
        command = [*participant(language, "bank"), self.root, name, self.job.name, *flags]
        with (self.directory / name).open("w") as output:
            process = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=output)
        self.processes[name] = self.enter_context(process)
        self.callback(process.kill)

    def reported(self, kind: str, *names: str) -> list[str]:
        assert not any(process.poll() for process in self.processes.values()), "a participant has failed"
        lines = [line for name in names or self.processes for line in (self.directory / name).read_text().splitlines()]
        return [line.removeprefix(f"{kind} ") for line in lines if line.startswith(kind)]

    def wait_for_transfers(self) -> None:
        before = {name: len(self.reported("transfer", name)) for name in self.processes}
        wait_until(lambda: all(len(self.reported("transfer", name)) > count + 3 for name, count in before.items()))

    def depose(self) -> None:
        """Deletes the key of a holder that is writing, and waits until its fence fails."""

        def delete_holder() -> bool:
            holder = self.db.leader(f"{self.root}lock")
            if not holder or b"%d" % holder.create_revision not in self.values("writes/").values():
                return False
            self.db.transact(Transaction.delete, holder.key)
            self.deposed[holder.create_revision] = self.db.revision
            return True

        wait_until(delete_holder)
        wait_until(lambda: self.deposed.keys() <= set(map(int, self.reported("deposed"))))

    def values(self, prefix: str) -> dict[bytes, bytes]:
        return {entry.key[len(self.root + prefix) :]: entry.value for entry in self.db.list(self.root + prefix)}

    def check(self) -> None:
        for process in self.processes.values():
            assert process.stdin
            process.stdin.close()
        assert not any(process.wait(2 * TIMEOUT_SECONDS) for process in self.processes.values())
        acknowledged = {id.encode(): b"applied;" for id in self.reported("transfer")}
        assert self.values("ledger/") == acknowledged, "a transfer was not applied exactly once"
        assert sum(map(int, self.values("account-").values())) == 0
        writes = sorted((entry.mod_revision, int(entry.value)) for entry in self.db.list(f"{self.root}writes/"))
        assert writes == sorted(writes, key=lambda write: write[1]), "a holder wrote after its successor"
        assert all(revision <= self.deposed.get(token, revision) for revision, token in writes)
        assert self.job.results() == self.payloads
        assert self.values("tasks/") == dict.fromkeys(self.payloads, b"applied;")
        assert sinew.Counter(f"{self.root}count/").value(self.db) == len(self.payloads)
        print(len(acknowledged), "transfers,", len(writes), "fenced writes,", self.job.progress())


@pytest.mark.soak
def test_everything_counts_once_under_faults(cluster: Cluster, tmp_path: Path) -> None:
    with cluster.connect(failover=3) as db, Bank(db, tmp_path, "bank", tasks=160) as bank:
        # A worker dies with a task.
        crash = "import os, sinew; sinew.connect().work('bank', lambda task: os._exit(0))"
        run(sys.executable, "-c", crash, env=cluster.environment(user=USER))
        for member, language in enumerate((LANGUAGES * 3)[:3]):
            endpoints = ",".join(cluster.endpoints[member:] + cluster.endpoints[:member])
            bank.start(language, cluster.environment(user=USER, endpoints=endpoints))
        bank.wait_for_transfers()
        # Clients move to the next member, so each fault hits those that the previous one has moved.
        for number, fault in enumerate([cluster.killed, cluster.frozen] * 2):
            with fault(number % 3):
                bank.wait_for_transfers()
                bank.depose()
            bank.wait_for_transfers()
            cluster.compact()
        bank.check()
        assert bank.job.progress().repeated_after_loss > 0
        assert "exactly once" in cluster.cli("job", "verify", "bank")


@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize("settle", [True, False])
def test_check_fails_only_without_settling(
    db: Client, server: Cluster, relay: Relay, tmp_path: Path, language: str, settle: bool
) -> None:
    with Bank(db, tmp_path, f"{language}-{settle}", tasks=1) as bank:
        # Only a transfer must match the marker.
        bank.job.pause()
        relay.lose_response(b"applied;", lambda: bank.values("ledger/"))
        bank.start(language, server.environment(endpoints=relay.endpoint), *([] if settle else ["--no-settle"]))
        bank.wait_for_transfers()
        bank.job.resume()
        if settle:
            bank.check()
        else:
            with pytest.raises(AssertionError, match="a transfer was not applied exactly once"):
                bank.check()
