"""Watches and caches."""

import time

import pytest
from cluster import Cluster, wait_until
from relay import Relay

import sinew
from sinew import Client


def test_watch_resumes_without_gaps_or_duplicates(db: Client, relayed: Client, relay: Relay) -> None:
    db.put("watch/old", "")
    with relayed.watch("watch/", prefix=True) as watch:
        revision = db.put("watch/a", "1")
        assert next(watch) == (b"watch/a", b"1", revision)
        relay.cut()
        db.delete("watch/a")
        relay.is_cut = False
        assert next(watch) == (b"watch/a", None, db.revision)
        assert watch.poll(0) is None
    assert list(watch) == []


def test_slow_reader_misses_nothing(db: Client) -> None:
    with db.watch("backlog") as watch:
        revisions = [db.put("backlog", "") for _ in range(600)]
        assert [next(watch).revision for _ in revisions] == revisions


def test_compaction_ends_a_watch_and_reloads_a_cache(
    db: Client, relayed: Client, relay: Relay, server: Cluster
) -> None:
    db.put("cached/old", "1")
    with relayed.cache("cached/") as cache, relayed.watch("cached/new") as watch:
        relay.cut()
        db.delete("cached/old")
        revision = db.put("cached/new", "2")
        server.compact()
        with pytest.raises(sinew.Timeout):
            cache.wait_for(revision, 1.5)
        assert cache.age > 1 and cache["cached/old"] == b"1"
        relay.is_cut, restored_at = False, time.monotonic()
        cache.wait_for(revision)
        assert cache.age < time.monotonic() - restored_at
        assert cache == {b"cached/new": b"2"}
        with pytest.raises(sinew.Compacted):
            next(watch)


def test_large_cache_follows_and_stays_current_while_idle(db: Client) -> None:
    for number in range(50):
        db.put(f"large/{number}", bytes(100_000))
    with db.cache("large/") as cache:
        assert len(cache) == 50
        db.delete("large/", prefix=True)
        started = time.monotonic()
        cache.wait_for(db.put("elsewhere", ""))
        assert not cache
        wait_until(lambda: time.monotonic() - started > cache.age)


def test_closing_the_client_ends_its_streams(db: Client) -> None:
    watch, cache = db.watch("closing"), db.cache("closing")
    db.close()
    assert list(watch) == []
    for call in (lambda: cache.wait_for(2**62), lambda: cache.get("closing"), lambda: db.put("closing", "")):
        with pytest.raises(sinew.Closed, match="not applied"):
            call()
