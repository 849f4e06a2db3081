"""A planned switch to a standby."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from cluster import BINARY, SERVE_UNPARTITIONED, TIMEOUT_SECONDS, Cluster, run, wait_until

import sinew


@pytest.fixture
def sites(tmp_path_factory: pytest.TempPathFactory, tmp_path: Path) -> Iterator[tuple[Cluster, Cluster]]:
    """A source in which `k` is `old`, and its standby."""
    new = Cluster(tmp_path_factory.mktemp("new"), command=SERVE_UNPARTITIONED)
    with Cluster(tmp_path) as old:
        old.cli("put", "k", "old")
        old.cli("snapshot", "save", str(tmp_path / "snapshot"))
        run(BINARY, "snapshot", "restore", tmp_path / "snapshot", "--standby", *new.identity(0))
        with new:
            yield old, new


def switch(old: Cluster, new: Cluster) -> int:
    """Changes `k` at the new site afterwards, and returns the revision of that change."""
    new.cli("migrate", "--from", old.endpoints[0], "--finish", "--fence-source")
    with new.connect() as db:
        return db.put("k", "new")


def is_fenced(call: Callable[[], object]) -> bool:
    try:
        call()
    except sinew.Error as error:
        assert (error.code, error.outcome) == ("fenced", sinew.Outcome.NOT_APPLIED), error
        return True
    return False


def test_clients_with_both_sites_move_to_the_new_one(sites: tuple[Cluster, Cluster]) -> None:
    old, new = sites
    with ExitStack() as stack:
        # Each client has its own connection, and so meets the fence with another kind of request.
        reader, writer, transactor, watcher, cacher, worker = (
            stack.enter_context(old.connect(endpoints=[*old.endpoints, *new.endpoints])) for _ in range(6)
        )
        transactor.transact(lambda tx: tx.put("t", "old"))
        worker.submit("job", ["task"])
        watch = stack.enter_context(watcher.watch("k"))
        cache = stack.enter_context(cacher.cache("k"))
        revision = switch(old, new)

        assert reader.get("k") == b"new"
        assert writer.put("w", "") > revision
        transactor.transact(lambda tx: tx.put("t", "new"))
        assert watch.poll(TIMEOUT_SECONDS) == (b"k", b"new", revision)
        cache.wait_for(revision, TIMEOUT_SECONDS)
        assert cache["k"] == b"new"
        worker.work("job", lambda task: task.tx.put("done", "yes"))
        assert (reader.get("t"), reader.get("done")) == (b"new", b"yes")


def test_clients_with_only_the_old_site_fail(sites: tuple[Cluster, Cluster]) -> None:
    old, new = sites
    with old.connect() as db, db.watch("k") as watch, db.cache("k") as cache:
        switch(old, new)
        assert is_fenced(lambda: db.get("k"))
        assert is_fenced(lambda: db.put("k", ""))
        assert is_fenced(lambda: watch.poll(TIMEOUT_SECONDS))
        wait_until(lambda: is_fenced(lambda: cache["k"]))
        assert db.options(consistency="eventual").get("k") == b"old"


def test_fence_without_a_commit_sends_no_client_to_the_standby(sites: tuple[Cluster, Cluster]) -> None:
    old, new = sites
    with old.connect(endpoints=[*old.endpoints, *new.endpoints]) as db:
        db.put("k", "not copied")
        old.post("/v3/sinew/replication/fence", standby=7)
        assert is_fenced(lambda: db.put("k", ""))
        assert db.get("k") == b"not copied"
