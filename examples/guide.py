"""The Python code of docs/clients.md. Run it only against an empty test cluster: it compacts the history.

usage: python guide.py HOST:PORT
"""

import sys
import time
from collections.abc import Callable

import etcd3
import grpc


def connect(host: str, port: int) -> etcd3.Etcd3Client:
    return etcd3.client(host, port, timeout=30)


def keys(client: etcd3.Etcd3Client) -> None:
    client.put("app/greeting", "hello")
    for value, metadata in client.get_prefix("app/"):
        print(metadata.key.decode(), "=", value.decode())
    client.delete("app/greeting")


def update(client: etcd3.Etcd3Client, key: str, change: Callable[[bytes], bytes]) -> None:
    txn, succeeded = client.transactions, False
    while not succeeded:
        value, metadata = client.get(key)
        unchanged = txn.mod(key) == (metadata.mod_revision if metadata else 0)
        succeeded, _ = client.transaction([unchanged], [txn.put(key, change(value or b""))], [])


class Mirror:
    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.revision = 0  # 0 until the keys are listed

    def follow(self, client: etcd3.Etcd3Client, prefix: str, done: Callable[[], bool]) -> None:
        if self.revision == 0:
            listed = client.get_prefix_response(prefix)
            self.values, self.revision = {kv.key: kv.value for kv in listed.kvs}, listed.header.revision
        responses, cancel = client.watch_prefix_response(prefix, start_revision=self.revision + 1)
        try:
            while not done():
                for event in next(responses).events:
                    if isinstance(event, etcd3.events.DeleteEvent):
                        del self.values[event.key]
                    else:
                        self.values[event.key] = event.value
                    self.revision = event.mod_revision
        except etcd3.exceptions.RevisionCompactedError:
            self.revision = 0
            raise
        finally:
            cancel()


def register(client: etcd3.Etcd3Client, key: str, value: str, done: Callable[[], bool]) -> None:
    lease = client.lease(30)
    client.put(key, value, lease=lease)
    while lease.refresh()[0].TTL > 0:
        if done():
            lease.revoke()
            return
        time.sleep(10)
    raise RuntimeError("the lease was lost")


def put_once(client: etcd3.Etcd3Client, marker: str, key: str, value: str) -> None:
    txn = client.transactions
    for attempt in range(1, 6):
        try:
            client.transaction([txn.create(marker) == 0], [txn.put(marker, ""), txn.put(key, value)], [])
            return
        except (etcd3.exceptions.Etcd3Exception, grpc.RpcError):
            if attempt == 5:
                raise
            time.sleep(attempt)


def main(endpoint: str) -> None:
    """Prints the lines of output.txt."""
    host, port = endpoint.rsplit(":", 1)
    client, mirror = connect(host, int(port)), Mirror()

    def show(label: str, key: str) -> bool:
        print(f"{label}: {(client.get(key)[0] or b'absent').decode()}")
        return True

    def append(value: bytes) -> bytes:
        if not value:
            client.put("app/list", "theirs")  # A competing write.
        return value + b",ours"

    def follow_to(value: bytes) -> None:
        mirror.follow(client, "app/", lambda: mirror.values[b"app/step"] == value)

    keys(client)
    show("deleted", "app/greeting")

    update(client, "app/list", append)
    show("updated after a conflict", "app/list")

    client.put("app/step", "1")
    follow_to(b"1")
    print("keys listed:", len(mirror.values))
    client.delete("app/list")
    client.put("app/step", "2")
    follow_to(b"2")
    print("keys after resuming:", len(mirror.values))
    client.put("app/missed", "")
    client.compact(client.put("app/step", "3").header.revision)
    try:
        follow_to(b"3")
    except etcd3.exceptions.RevisionCompactedError:
        print("revision after a compaction:", mirror.revision)
    follow_to(b"3")
    print("keys listed again:", len(mirror.values))

    register(client, "app/worker", "ready", lambda: show("registered", "app/worker"))
    show("revoked", "app/worker")

    put_once(client, "app/request-1", "app/order", "placed")
    show("first attempt", "app/order")
    client.put("app/order", "shipped")
    put_once(client, "app/request-1", "app/order", "placed")
    show("late retry", "app/order")
    client.delete_prefix("app/")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
