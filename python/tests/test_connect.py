"""Addresses, TLS, users, and servers that lack a feature."""

import os
import socket
import time
from pathlib import Path

import pytest
from cluster import ADDRESSES, BINARY, USER, Cluster, run

import sinew
from sinew import Transaction


def test_wrong_settings_fail_with_their_cause(cluster: Cluster, tmp_path: Path) -> None:
    run(BINARY, "cert", tmp_path / "other")
    cases: list[tuple[dict[str, object], type[Exception], str]] = [
        ({"endpoints": next(ADDRESSES)}, sinew.Unavailable, "Connection refused"),
        ({"endpoints": "127.0.0.1"}, ValueError, "host:port"),
        ({"cacert": tmp_path / "other/ca.crt"}, sinew.Unavailable, "not signed by a trusted authority"),
        ({"cacert": tmp_path / "missing"}, FileNotFoundError, "missing"),
        ({"cert": None, "key": None}, sinew.Unavailable, "a client certificate"),
        ({"cacert": None, "cert": None, "key": None}, sinew.Unavailable, "requires TLS"),
        ({"user": "shop", "password": "wrong"}, sinew.Denied, "authentication failed"),
        ({"user": "shop", "password": "wrong\r"}, sinew.Denied, "ends with a line break"),
    ]
    for settings, kind, cause in cases:
        started = time.monotonic()
        with pytest.raises(kind, match=cause) as raised:
            cluster.connect(**settings)
        assert time.monotonic() - started < 10, raised.value


def test_outage_error_is_public_and_short() -> None:
    endpoints = [next(ADDRESSES), next(ADDRESSES)]
    with pytest.raises(sinew.Unavailable, match="Connection refused") as raised:
        sinew.connect(endpoints)
    assert raised.type is sinew.Unavailable and raised.value.status == "UNAVAILABLE"
    assert [str(raised.value).count(endpoint) for endpoint in endpoints] == [1, 1]


def test_timeout_that_prevents_failover_is_explained(server: Cluster) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(sinew.Unavailable, match="set failover"):
        server.connect(endpoints=[f"127.0.0.1:{silent.getsockname()[1]}", *server.endpoints], timeout=0.2)


def test_dead_endpoint_proxy_and_needless_user_are_ignored(server: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", f"http://{next(ADDRESSES)}")
    monkeypatch.setenv("no_proxy", "none")
    with server.connect(endpoints=[next(ADDRESSES), f"http://{server.endpoints[0]}"], user=USER) as db:
        assert db.get("missing") is None


def test_unix_sockets(server: Cluster, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    for each, scheme in (server, "unix"), (cluster, "unixs"):
        monkeypatch.chdir(each.directory)
        with each.connect(endpoints=f"{scheme}://localhost:0") as db:
            assert db.get("missing") is None


def test_restricted_user(cluster: Cluster) -> None:
    with cluster.connect(user=USER) as db:
        db.transact(Transaction.put, "shop/a", "1")
        with pytest.raises(sinew.Denied, match="sinew-txn/"):
            db.options(records="sinew-txn/").transact(Transaction.put, "shop/a", "1")
        with pytest.raises(sinew.Denied):
            next(db.watch("private", start_revision=db.revision + 1))
        db.options(records="shop/txn/", commit="two-phase").transact(Transaction.put, "shop/a", "1")
        revision = db.revision
        invalidate_token = ["user", "passwd", "shop", "--interactive=false"]
        cluster.cli(*invalidate_token, input="secret\n")
        assert db.options(consistency="session").get("shop/a") == b"1"
        cluster.cli(*invalidate_token, input="secret\n")
        assert next(db.watch("shop/a", start_revision=revision)).value == b"1"


def test_etcd_is_refused_only_for_what_it_lacks(tmp_path: Path) -> None:
    etcd = os.environ.get("SINEW_TEST_ETCD") or pytest.skip("SINEW_TEST_ETCD is not set")
    with Cluster(tmp_path, command=[etcd]) as server, server.connect() as db, db.cache("a") as cache:
        db.transact(Transaction.put, "a", "1")
        cache.wait_for(db.revision)
        for call in (
            lambda: db.lock("a"),
            lambda: db.options(fence=("a", 1)).put("a", "2"),
            lambda: db.options(ack="all").put("a", "2"),
            lambda: db.options(commit="two-phase").transact(Transaction.put, "a", "2"),
            lambda: db.options(consistency="session").get("a"),
            lambda: db.submit("a", ["a"]),
            lambda: db.work("a", lambda task: None),
        ):
            with pytest.raises(sinew.Unsupported, match="not applied"):
                call()
        assert [entry.value for entry in db.list("a")] == [cache["a"]] == [b"1"]
