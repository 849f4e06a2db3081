#!/usr/bin/env python3
"""Makes an archive of fixtures with a real etcd. Usage: make.py ETCD ETCDCTL OUT.tar.gz. See README.md."""

import base64
import json
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

Json = dict[str, Any]
PASSWORDS = {"root": "root-secret", "alice": "alice-secret", "certified": None}
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def b64(data: str | bytes) -> str:
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


def free_url() -> str:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"http://127.0.0.1:{probe.getsockname()[1]}"


class Etcd:
    """A cluster of one member, used through its JSON gateway."""

    def __init__(self, binary: str, data: Path) -> None:
        self.binary, self.data, self.url, self.peer = binary, data, free_url(), free_url()
        self.token = ""
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, *flags: str) -> None:
        self.token = ""
        self.process = subprocess.Popen(
            [
                self.binary,
                f"--data-dir={self.data}",
                "--bcrypt-cost=4",
                f"--listen-client-urls={self.url}",
                f"--advertise-client-urls={self.url}",
                f"--listen-peer-urls={self.peer}",
                f"--initial-advertise-peer-urls={self.peer}",
                f"--initial-cluster=default={self.peer}",
                *flags,
            ],
            stderr=subprocess.DEVNULL,
        )
        for _ in range(300):
            try:
                OPENER.open(f"{self.url}/health", timeout=10).close()
                return
            except OSError:
                time.sleep(0.1)
        raise RuntimeError("etcd did not start")

    def stop(self, how: signal.Signals) -> None:
        if self.process:
            self.process.send_signal(how)
            self.process.wait()

    def open(self, path: str, body: Json) -> Any:
        headers = {"Authorization": self.token} if self.token else {}
        return OPENER.open(urllib.request.Request(f"{self.url}/v3/{path}", json.dumps(body).encode(), headers))

    def call(self, path: str, **body: Any) -> Json:
        with self.open(path, body) as response:
            result: Json = json.load(response)
        return result

    def rejected(self, path: str, **body: Any) -> None:
        try:
            self.call(path, **body)
        except urllib.error.HTTPError:
            return
        raise RuntimeError(f"{path} {body} was accepted")

    def put(self, key: str | bytes, value: str | bytes, lease: int = 0) -> int:
        return int(self.call("kv/put", key=b64(key), value=b64(value), lease=lease)["header"]["revision"])

    def authenticate(self, user: str) -> None:
        self.token = ""
        self.token = self.call("auth/authenticate", name=user, password=PASSWORDS[user])["token"]

    def copy(self, target: Path) -> None:
        """Copies the data directory without most of the zeros that the log is preallocated with."""
        shutil.copytree(self.data, target, ignore=shutil.ignore_patterns("*.tmp"))
        for log in target.glob("member/wal/*.wal"):
            log.write_bytes(log.read_bytes().rstrip(b"\0") + bytes(1024))


def write_keys(etcd: Etcd) -> int:
    """Returns the compaction floor."""
    for lease, ttl in [(100, 3600), (200, 7200), (300, 3600)]:
        etcd.call("lease/grant", ID=lease, TTL=ttl)
    for version in range(3):
        etcd.put("/old/overwritten", f"version {version + 1}")
    etcd.put("/old/deleted", "gone")
    etcd.call("kv/deleterange", key=b64("/old/deleted"))
    etcd.put("/old/leased", "kept", 100)
    floor = etcd.put("/old/at-floor", "kept")
    etcd.put("/old/overwritten", "version 4")
    for number in range(120):
        etcd.put(f"/app/{number % 100:03}", f"value {number}")
    etcd.put("/large", bytes(number % 251 for number in range(20_000)))
    etcd.put(b"\0binary\xff", b"\0\xff")
    etcd.put("/empty", "")
    etcd.put("/leased", "kept", 200)
    etcd.put("/revoked/a", "gone", 300)
    etcd.put("/revoked/b", "gone", 300)
    etcd.call("lease/revoke", ID=300)
    etcd.call(
        "kv/txn",
        success=[
            {"request_put": {"key": b64("/txn/z"), "value": b64("first")}},
            {"request_delete_range": {"key": b64("/app/010"), "range_end": b64("/app/015")}},
            {"request_put": {"key": b64("/txn/a"), "value": b64("last")}},
        ],
    )
    etcd.put("/app/010", "created again")
    etcd.call("kv/deleterange", key=b64("/app/099"))
    return floor


def write_users(etcd: Etcd) -> None:
    for role in ["root", "app", "unused"]:
        etcd.call("auth/role/add", name=role)
    for kind, key, end in [("READWRITE", "/app/", "/app0"), ("READ", "/large", ""), ("WRITE", "/txn/", "\0")]:
        etcd.call("auth/role/grant", name="app", perm={"permType": kind, "key": b64(key), "range_end": b64(end)})
    for user, password in PASSWORDS.items():
        etcd.call("auth/user/add", name=user, password=password or "", options={"no_password": password is None})
        etcd.call("auth/user/grant", user=user, role="root" if user == "root" else "app")


def send_requests_without_effect(etcd: Etcd) -> None:
    """etcd 3.4 logs these, but does not advance the index in its database."""
    etcd.authenticate("alice")
    etcd.rejected("kv/put", key=b64("/forbidden"))
    etcd.rejected("auth/role/add", name="forbidden")
    etcd.authenticate("root")
    etcd.call(
        "kv/txn",
        compare=[{"key": b64("/large"), "target": "CREATE", "create_revision": 0}],
        success=[{"request_put": {"key": b64("/large")}}],
        failure=[{"request_range": {"key": b64("/empty")}}],
    )
    etcd.call("kv/deleterange", key=b64("/revoked/"), range_end=b64("/revoked0"))
    etcd.rejected("kv/put", key=b64("/no-lease"), lease=300)
    etcd.rejected("auth/user/add", name="alice", password="other")
    etcd.call("lease/revoke", ID=etcd.call("lease/grant", TTL=3600)["ID"])


def pair(kv: Json) -> Json:
    numbers = {name: int(kv.get(name, 0)) for name in ["create_revision", "mod_revision", "version", "lease"]}
    return {"key": kv["key"], "value": kv.get("value", ""), **numbers}


def contents(etcd: Etcd, floor: int) -> Json:
    """The contents as etcd's API reports them."""
    everything = {"key": b64("\0"), "range_end": b64("\0")}
    current = etcd.call("kv/range", **everything)
    revision = int(current["header"]["revision"])
    at_floor = etcd.call("kv/range", revision=floor, sort_target="MOD", sort_order="ASCEND", **everything)
    events = [{"type": "PUT", **pair(kv)} for kv in at_floor["kvs"]]
    with etcd.open("watch", {"create_request": {"start_revision": floor + 1, **everything}}) as stream:
        while events[-1]["mod_revision"] < revision:
            received = json.loads(stream.readline())["result"].get("events", [])
            events += [{"type": event.get("type", "PUT"), **pair(event["kv"])} for event in received]
    leases = sorted(int(lease["ID"]) for lease in etcd.call("lease/leases")["leases"])
    return {
        "revision": revision,
        "floor": floor,
        "events": events,
        "keys": [pair(kv) for kv in current["kvs"]],
        "leases": [
            {"id": lease, "ttl": int(etcd.call("lease/timetolive", ID=lease)["grantedTTL"])} for lease in leases
        ],
        "auth_enabled": True,
        "users": {
            user: {"password": PASSWORDS[user], "roles": etcd.call("auth/user/get", name=user)["roles"]}
            for user in etcd.call("auth/user/list")["users"]
        },
        "roles": {
            role: [
                {"type": each.get("permType", "READ"), "key": each["key"], "range_end": each.get("range_end", "")}
                for each in ([] if role == "root" else etcd.call("auth/role/get", role=role).get("perm", []))
            ]
            for role in etcd.call("auth/role/list")["roles"]
        },
    }


def make(etcd: Etcd, etcdctl: str, out: Path) -> None:
    etcd.start()
    floor = write_keys(etcd)
    write_users(etcd)
    etcd.call("kv/compaction", revision=floor, physical=True)
    etcd.call("lease/grant", ID=400, TTL=1800)
    etcd.call("auth/enable")
    send_requests_without_effect(etcd)
    expected = contents(etcd, floor)
    snapshot = [etcdctl, f"--endpoints={etcd.url}", f"--user=root:{PASSWORDS['root']}", "snapshot"]
    subprocess.run([*snapshot, "save", out / "snapshot.db"], check=True, capture_output=True)
    status = subprocess.run([*snapshot, "status", "-w", "json", out / "snapshot.db"], check=True, capture_output=True)
    (out / "expected.json").write_text(json.dumps({**expected, "status": json.loads(status.stdout)}, indent=1))
    time.sleep(1)  # etcd commits its database every 100 ms.
    etcd.stop(signal.SIGKILL)
    etcd.copy(out / "killed-idle")

    etcd.start()
    send_requests_without_effect(etcd)
    etcd.stop(signal.SIGTERM)
    etcd.copy(out / "stopped")

    etcd.start("--backend-batch-interval=1h")
    etcd.authenticate("root")
    etcd.put("/only-in-the-log", "acknowledged")
    etcd.stop(signal.SIGKILL)
    etcd.copy(out / "killed-lagging")

    shutil.rmtree(etcd.data)
    etcd.start("--enable-v2", "--snapshot-count=5")
    OPENER.open(urllib.request.Request(f"{etcd.url}/v2/keys/old", b"value=left", method="PUT")).close()
    for number in range(20):
        etcd.put("/new", str(number))
    etcd.stop(signal.SIGTERM)
    etcd.copy(out / "with-v2")


def main(binary: str, etcdctl: str, archive: str) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        etcd, out = Etcd(binary, Path(scratch, "data")), Path(scratch, "out")
        out.mkdir()
        try:
            make(etcd, etcdctl, out)
        finally:
            etcd.stop(signal.SIGKILL)
        with tarfile.open(archive, "w:gz", format=tarfile.USTAR_FORMAT) as tar:
            for path in sorted(out.iterdir()):
                tar.add(path, path.name)


if __name__ == "__main__":
    main(*sys.argv[1:])
