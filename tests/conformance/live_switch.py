"""Switches writing clients from etcd to Sinew with `sinew migrate`, and checks that no acknowledged write is lost.

See servers.py for the environment. The clients' pause is printed but not checked, because it depends on the machine.
To measure it, set SINEW_TEST_BINARY to an optimized build.
"""

import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from gateway import FAILED_PRECONDITION, TRANSIENT, CallError, Json, Store, encode, pair, prefix
from servers import DATA, PROGRAMS, ROOT, ROOT_PASSWORD, SINEW, Cluster, run
from transcript import TIMEOUT_SECONDS, same, wait_for

WRITERS = 4
# At most 800 writes per second in total, which a debug build can follow on a busy machine.
WRITE_INTERVAL_SECONDS = 0.005
WRITES_PER_PHASE = 50
LEASE = 7


@dataclass(frozen=True)
class Write:
    """An acknowledged change of one key. A delete has no value."""

    revision: int
    key: str
    value: str | None


class Writer:
    """A client that remembers a revision across the switch: each of its transactions is a compare-and-swap."""

    def __init__(self, name: str, store: Store) -> None:
        self.name = name
        self.store = store
        # Held during a write, and by the operator during the switch.
        self.lock = threading.Lock()
        self.acknowledged: list[Write] = []
        self.times: list[float] = []

    def run(self, stop: threading.Event) -> None:
        counter = encode(f"counters/{self.name}")
        revision: int | None = 0
        number = 0
        while not stop.wait(WRITE_INTERVAL_SECONDS):
            number += 1
            puts = [pair(f"counters/{self.name}", str(number)), pair(f"{self.name}/{number}", "x" * 200)]
            operations: list[Json] = [{"request_put": put} for put in puts]
            # One transaction in three deletes the key of its predecessor.
            deleted = encode(f"{self.name}/{number - 1}")
            if number % 3 == 0:
                operations.append({"request_delete_range": {"key": deleted}})
            unchanged = [] if revision is None else [{"key": counter, "target": "MOD", "mod_revision": revision}]
            with self.lock:
                try:
                    response = self.store.call_once("kv/txn", {"compare": unchanged, "success": operations})
                except CallError as error:
                    if error.code not in TRANSIENT:
                        raise
                    # The outcome is unknown, and so is the counter's revision.
                    revision = None
                    continue
                same(f"the compare-and-swap of {self.name} at revision {revision}", True, response.get("succeeded"))
                revision = int(response["header"]["revision"])
                self.acknowledged += [Write(revision, put["key"], put["value"]) for put in puts]
                if response["responses"][-1].get("response_delete_range", {}).get("deleted"):
                    self.acknowledged.append(Write(revision, deleted, None))
                self.times.append(time.monotonic())


class Load:
    """The writers and their threads."""

    def __init__(self, writers: list[Writer], threads: list[Future[None]]) -> None:
        self.writers = writers
        self.threads = threads

    def advance(self) -> None:
        """Waits for further writes of every writer."""
        goals = [len(writer.times) + WRITES_PER_PHASE for writer in self.writers]

        def reached() -> bool:
            for thread in self.threads:
                if thread.done():
                    thread.result()
            return all(len(writer.times) >= goal for writer, goal in zip(self.writers, goals, strict=True))

        wait_for("the writers", reached)

    @contextmanager
    def paused(self) -> Iterator[None]:
        with ExitStack() as stack:
            for writer in self.writers:
                stack.enter_context(writer.lock)
            yield


@contextmanager
def writing(writers: list[Writer]) -> Iterator[Load]:
    stop = threading.Event()
    with ThreadPoolExecutor(len(writers)) as executor:
        threads = [executor.submit(writer.run, stop) for writer in writers]
        try:
            yield Load(writers, threads)
        finally:
            stop.set()
    for thread in threads:
        thread.result()


@contextmanager
def following(command: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    log = DATA / "migrate.log"
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            yield process
        except BaseException:
            print(f"--- sinew migrate\n{log.read_text()[-3000:]}")
            raise
        finally:
            process.kill()


def catch_up(source: Store, target: Store, follower: subprocess.Popen[bytes]) -> None:
    """Waits until the target has a key that is written now."""
    marker = pair("marker", str(time.monotonic()))
    source.call("kv/put", marker)

    def arrived() -> bool:
        same("the exit code of sinew migrate", None, follower.poll())
        pairs = target.call("kv/range", {"key": marker["key"]}).get("kvs", [])
        return [each["value"] for each in pairs] == [marker["value"]]

    wait_for("the standby to catch up", arrived)


def refuses_writes(store: Store) -> bool:
    try:
        store.call("kv/put", pair("early", "1"))
    except CallError as error:
        return error.code == FAILED_PRECONDITION
    return False


def switch(source: Cluster, target: Cluster, load: Load) -> float:
    """Follows the source and moves the writers to the target. Returns the time at which they were paused."""
    etcd = source.root()
    # A watch reports neither of these, and the snapshot is older.
    etcd.call("lease/grant", {"ID": LEASE, "TTL": 3600})
    etcd.add_user("late", "secret", [prefix("leased")])
    etcd.call("kv/put", pair("leased", "1", lease=LEASE))
    same("the standby refuses writes", True, refuses_writes(target.root()))
    migrate = [SINEW, "migrate", *target.flags(), f"--from={source.endpoints}", f"--from-user={ROOT}"]
    with following(migrate) as interrupted:
        catch_up(etcd, target.root(), interrupted)
    load.advance()
    with following(migrate) as follower:
        catch_up(etcd, target.root(), follower)
        load.advance()
        catch_up(etcd, target.root(), follower)
        with load.paused():
            paused_at = time.monotonic()
            run(*migrate, "--finish")
            for index, writer in enumerate(load.writers):
                writer.store = target.root(index % len(target.clients))
        same("the exit code of the follower", 0, follower.wait(TIMEOUT_SECONDS))
    return paused_at


def check(source: Cluster, target: Cluster, writers: list[Writer]) -> int:
    """Looks for every acknowledged write in the target's history, and returns their number."""
    store = target.root()
    acknowledged = {write for writer in writers for write in writer.acknowledged}
    # A planted loss: a client that keeps writing to etcd after the switch.
    stray = pair("stray", "1")
    planted = Write(int(source.root().call("kv/put", stray)["header"]["revision"]), stray["key"], stray["value"])
    changed = (event["kv"] for event in store.events(1, max(write.revision for write in acknowledged)))
    history = {Write(int(each["mod_revision"]), each["key"], each.get("value")) for each in changed}
    same("lost writes", [planted], [write for write in (planted, *acknowledged) if write not in history][:10])
    late = Store(store.endpoint).authenticate("late", "secret")
    same("the key's lease", str(LEASE), late.call("kv/range", {"key": encode("leased")})["kvs"][0]["lease"])
    same("the lease's keys", [encode("leased")], store.call("lease/timetolive", {"ID": LEASE, "keys": True})["keys"])
    return len(acknowledged)


def main() -> None:
    source, target = Cluster("source", 1), Cluster("target", 3)
    with source.serving(PROGRAMS / "etcd"):
        store = Store(source.endpoints)
        store.add_user("root", ROOT_PASSWORD, [])
        store.call("auth/enable")
        writers = [Writer(f"writer{index}", source.root()) for index in range(WRITERS)]
        with ExitStack() as servers:
            with writing(writers) as load:
                load.advance()
                run(PROGRAMS / "etcdctl", *source.flags(), "snapshot", "save", DATA / "etcd.db")
                target.restore(SINEW, DATA / "etcd.db", "--standby", "--partitions=4")
                servers.enter_context(target.serving(SINEW, "serve"))
                paused_at = switch(source, target, load)
                load.advance()
            count = check(source, target, writers)
    pause = max(
        min(at for at in writer.times if at > paused_at) - max(at for at in writer.times if at <= paused_at)
        for writer in writers
    )
    print(f"    all {count} acknowledged changes have their revisions; the longest pause of a client was {pause:.2f} s")


if __name__ == "__main__":
    main()
