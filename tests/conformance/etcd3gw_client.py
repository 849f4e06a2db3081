"""Drives a running cluster with OpenStack's JSON clients: etcd3gw, and the coordination library tooz on top of it.

usage: etcd3gw_client.py ENDPOINTS (host:port, comma separated)
"""

import json
import queue
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlencode, urlsplit

import requests
from etcd3gw.client import Etcd3Client
from etcd3gw.exceptions import Etcd3Exception
from etcd3gw.types import Event
from etcd3gw.watch import Watcher
from tooz import coordination
from tooz.drivers.etcd3gw import Etcd3Driver

from gateway import comparable, encode, pair
from transcript import TIMEOUT_SECONDS, paused, same, security, show, wait_for

(CA, CERTIFICATE, KEY), (USER, PASSWORD) = security()
# No lease expires unless a test waits for it.
TTL_SECONDS = 600


def record(response: requests.Response, **options: object) -> None:
    """Writes every response but those of watches to the transcript."""
    path = urlsplit(response.url).path
    if options["stream"] or path == "/version":
        return
    # Lock values are random. A member responds about leases with its own revision, and the remaining TTL decreases.
    volatile = ("revision", "TTL") if "lease" in path else ("value",) if path.endswith("txn") else ()
    show(path, f"{response.status_code} {comparable(response.json(), volatile)}")


def prepare(client: Etcd3Client) -> Etcd3Client:
    # The environment's proxies and CA bundle would override the client's settings.
    client.session.trust_env = False
    if USER:
        response = client.post(client.get_url("/auth/authenticate"), json={"name": USER, "password": PASSWORD})
        client.session.headers["Authorization"] = response["token"]
    client.session.hooks["response"].append(record)
    return client


def connect(endpoint: str, api_path: str | None = None) -> Etcd3Client:
    host, port = endpoint.rsplit(":", 1)
    protocol = "https" if CA else "http"
    return prepare(Etcd3Client(host, int(port), protocol, CA, KEY, CERTIFICATE, TIMEOUT_SECONDS, api_path))


def coordinator(endpoint: str, member: bytes) -> Etcd3Driver:
    options = {"timeout": TTL_SECONDS, "ca_cert": CA, "cert_cert": CERTIFICATE, "cert_key": KEY}
    query = urlencode({name: value for name, value in options.items() if value})
    driver = coordination.get_coordinator(f"etcd3+{'https' if CA else 'http'}://{endpoint}?{query}", member)
    assert isinstance(driver, Etcd3Driver)
    prepare(driver.client)
    driver.start()
    return driver


def raises(name: str, expected: type[Exception], call: Callable[[], object]) -> Exception:
    try:
        result = call()
    except expected as error:
        show(name, type(error).__name__)
        return error
    sys.exit(f"FAIL {name}: expected {expected.__name__}, got {result!r}")


def keys(client: Etcd3Client, peer: Etcd3Client) -> None:
    same("the discovered path", "/v3/", client.api_path)
    same("create", True, client.create("gw/a", "3"))
    same("not twice", False, client.create("gw/a", "4"))
    client.put("gw/b", b"\x00\xff")
    client.put("gw/c", "")
    same("get on another member", [b"\x00\xff"], peer.get("gw/b"))
    same("empty value", [b""], client.get("gw/c"))
    same("missing key", [], client.get("gw/missing"))
    by_value = client.get_prefix("gw/", sort_order="descend", sort_target="value")
    same("sorted by value", [b"gw/a", b"gw/b", b"gw/c"], [metadata["key"] for _, metadata in by_value])
    same("all keys", 3, len(client.get_all()))
    same("replace", True, client.replace("gw/a", "3", "5"))
    same("replace a stale value", False, client.replace("gw/a", "3", "6"))
    same("delete", True, client.delete("gw/a"))
    same("delete a missing key", False, client.delete("gw/a"))
    same("delete a prefix", True, client.delete_prefix("gw/"))
    error = raises("empty key", Etcd3Exception, lambda: client.put("", "1"))
    assert isinstance(error, Etcd3Exception)
    same("its message", "etcdserver: key is not provided", json.loads(error.detail_text or "")["message"])
    leader = {"name": encode("gw/election")}
    raises("no leader", Etcd3Exception, lambda: client.post(client.get_url("/election/leader"), json=leader))
    members = client.members()
    with paused():
        same("the leader is a member", True, client.status()["leader"] in [member["ID"] for member in members])


def leases(client: Etcd3Client, peer: Etcd3Client) -> None:
    lease = client.lease(TTL_SECONDS)
    client.put("gw/leased", "1", lease)
    same("time to live", True, 0 < lease.ttl() <= TTL_SECONDS)
    same("attached keys", [b"gw/leased"], lease.keys())
    same("refresh", TTL_SECONDS, lease.refresh())
    lease.revoke()
    same("its key is deleted", [], peer.get("gw/leased"))
    same("refresh of a revoked lease", -1, lease.refresh())
    raises("revoking twice", Etcd3Exception, lease.revoke)
    with client.lock("gw", TTL_SECONDS) as lock:
        with paused():
            same("the lock is held", True, lock.is_acquired())
        same("it excludes others", False, peer.lock("gw", TTL_SECONDS).acquire())
        same("refresh of a lock", TTL_SECONDS, lock.refresh())
    same("the lock is released", False, lock.is_acquired())


def watches(client: Etcd3Client, peer: Etcd3Client) -> None:
    events: queue.Queue[Event] = queue.Queue()
    # The constructor does not wait until the watch has been created.
    now = int(client.transaction({})["header"]["revision"])
    watcher = Watcher(client, "gw/w/", events.put, range_end="gw/w0", start_revision=now + 1, prev_kv=True)
    peer.put("gw/w/a", "1")
    # The client parses chunk by chunk, so even a large message must be a single one.
    large = pair("gw/w/b", "x" * 200_000)
    peer.transaction({"success": [{"request_put": large}]})
    peer.delete("gw/w/a")
    seen = [events.get(timeout=TIMEOUT_SECONDS) for _ in range(3)]
    watcher.stop()
    summary = [(event.get("type"), event["kv"]["key"], len(event["kv"].get("value", ""))) for event in seen]
    same("events", [(None, b"gw/w/a", 1), (None, b"gw/w/b", 200_000), ("DELETE", b"gw/w/a", 0)], summary)
    start = int(seen[0]["kv"]["mod_revision"])
    deleted = peer.watch_once("gw/w/a", TIMEOUT_SECONDS, start_revision=start, filters=["NOPUT"], prev_kv=True)
    same("a past event", seen[2], deleted)


def groups(first: Etcd3Driver, second: Etcd3Driver) -> None:
    group = b"workers"
    raises("joining a missing group", coordination.GroupNotCreated, first.join_group(group).get)
    first.create_group(group).get()
    raises("creating it twice", coordination.GroupAlreadyExist, second.create_group(group).get)
    same("groups", [group], second.get_groups().get())
    first.join_group(group, {"cores": 2}).get()
    joined: list[bytes] = []
    first.watch_join_group(group, lambda event: joined.append(event.member_id))
    second.join_group(group).get()
    first.run_watchers()
    same("the join is reported", [b"second"], joined)
    same("members", {b"first", b"second"}, first.get_members(group).get())
    first.update_capabilities(group, {"cores": 4}).get()
    same("capabilities", {"cores": 4}, second.get_member_capabilities(group, b"first").get())
    first.heartbeat()
    raises("deleting a group with members", coordination.GroupNotEmpty, first.delete_group(group).get)
    first.leave_group(group).get()
    second.leave_group(group).get()
    first.delete_group(group).get()


def locks(first: Etcd3Driver, second: Etcd3Driver) -> None:
    held, wanted = first.get_lock(b"/lock"), second.get_lock(b"/lock")
    same("acquire", True, held.acquire(blocking=False))
    same("exclusion", False, wanted.acquire(blocking=False))
    same("heartbeat", True, held.heartbeat())
    # The number of attempts, and so of leases, depends on timing.
    with paused(), ThreadPoolExecutor() as executor:
        waiting = executor.submit(wanted.acquire, TIMEOUT_SECONDS)
        same("release", True, held.release())
        same("the waiter acquires the lock", True, waiting.result())
        same("the waiter releases it", True, wanted.release())
        # This holder sends no heartbeats, like a process that has crashed.
        abandoned = first.get_lock(b"/abandoned")

        def abandon() -> bool:
            try:
                return abandoned.acquire(blocking=False, timeout=2)
            except coordination.ToozError as error:
                print(f"    retrying, because the lease may have expired before its first use: {error!r}")
                return False

        wait_for("a lock with a short lease", abandon)
        same("an abandoned lock expires", True, second.get_lock(b"/abandoned").acquire(TIMEOUT_SECONDS))


def main() -> None:
    endpoints = sys.argv[1].split(",")
    client, peer = connect(endpoints[0]), connect(endpoints[1], "/v3beta/")
    keys(client, peer)
    leases(client, peer)
    watches(client, peer)
    first, second = coordinator(endpoints[1], b"first"), coordinator(endpoints[2], b"second")
    groups(first, second)
    locks(first, second)
    with paused():
        first.stop()
        second.stop()


if __name__ == "__main__":
    main()
