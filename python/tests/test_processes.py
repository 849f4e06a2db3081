"""Forks, gevent, and the threads of objects that are no longer referenced."""

import gc
import importlib.util
import sys
import threading

import pytest
from cluster import Cluster, run, wait_until

from sinew import Client

# As under `gunicorn --preload`, the objects exist before the fork, and the child leaves by `sys.exit`.
PRELOADED = """
import os, signal, sys

def patch(moment):
    if sys.argv[1] == moment:
        from gevent import monkey
        monkey.patch_all()

patch("gevent-in-parent")
import sinew

key = f"preloaded/{sys.argv[1]}"
db = sinew.connect(failover=60, timeout=20)
cache, watch = db.cache(key), db.watch(key)
cache.wait_for(db.put(key, "before"))
assert next(watch).value == b"before"
with db.lock(f"lock-{key}", ttl=60) as held:
    if not (child := os.fork()):
        signal.alarm(50)
        patch("gevent-in-child")
        db.put(key, "first")
        assert cache[key] == b"first", "the first read is stale"
        cache.wait_for(db.put(key, "second"))
        assert [next(watch).value, next(watch).value] == [b"first", b"second"]
        assert held.lost.is_set()
        with db.lock(f"own-{key}", ttl=60) as own:
            own.transact(sinew.Transaction.put, key, "third")
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0
    cache.wait_for(held.put(key, "after"))
    assert [next(watch).value for _ in range(4)] == [b"first", b"second", b"third", b"after"]
"""


@pytest.mark.parametrize("mode", ["threads", "gevent-in-parent", "gevent-in-child"])
def test_child_inherits_clients_caches_and_watches_but_no_lock(server: Cluster, mode: str) -> None:
    if mode != "threads" and not importlib.util.find_spec("gevent"):
        pytest.skip("gevent is not installed")
    run(sys.executable, "-c", PRELOADED, mode, env=server.environment())


def test_unreferenced_watch_and_cache_end_their_threads(db: Client, caplog: pytest.LogCaptureFixture) -> None:
    before = set(threading.enumerate())
    for _ in db.watch("dropped", start_revision=db.put("dropped", "")):
        break
    assert db.cache("dropped") == {b"dropped": b""}
    wait_until(lambda: set(threading.enumerate()) <= before)
    assert "a watch was closed" in caplog.text
    assert "a cache was closed" in caplog.text


def test_unreferenced_lock_warns_and_stays_held(db: Client, caplog: pytest.LogCaptureFixture) -> None:
    db.lock("released").close()
    db.lock("unreferenced", ttl=60)
    gc.collect()
    assert "'unreferenced' is no longer referenced" in caplog.text
    assert "'released'" not in caplog.text
    assert db.leader("unreferenced")
