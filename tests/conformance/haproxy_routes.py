"""HAProxy with the configuration in deploy/ sends each reader to a node that can serve it, and repeats no write.

Arguments: the directory with HAProxy's files, its configuration, the sinew binary, etcdctl, a data directory for the
edge, and, comma separated, the members' endpoints, their process IDs and three free ports.
"""

import json
import os
import platform
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path

import websocket

from gateway import Json, Store, encode, pair
from relay import Relay
from transcript import TIMEOUT_SECONDS, same, wait_for

HOME, CONFIGURATION, SINEW, ETCDCTL, EDGE_DATA = map(Path, sys.argv[1:6])
MEMBERS = sys.argv[6].split(",")
MEMBER_PIDS = [int(pid) for pid in sys.argv[7].split(",")]
PROXY, READS, EDGE = (f"127.0.0.1:{port}" for port in sys.argv[8].split(","))
KEY = "color"


@contextmanager
def running(*command: str | Path, **environment: str) -> Iterator[None]:
    with subprocess.Popen(command, env={**os.environ, **environment}) as process:
        try:
            yield
        finally:
            process.kill()


@contextmanager
def haproxy(members: list[str]) -> Iterator[None]:
    addresses = {f"SINEW_MEMBER_{number}": member for number, member in enumerate(members, 1)}
    addresses.update(SINEW_LISTEN=PROXY, SINEW_LISTEN_READS=READS, SINEW_EDGE_1=EDGE)
    libraries = str(HOME / f"usr/lib/{platform.machine()}-linux-gnu")
    with running(HOME / "usr/sbin/haproxy", "-q", "-f", CONFIGURATION, LD_LIBRARY_PATH=libraries, **addresses):
        yield


def call(path: str, body: Json, level: str | None = None) -> tuple[int, str, str]:
    """Calls the port for reads. Returns the status, the server that HAProxy chose, and the body."""
    connection = HTTPConnection(READS, timeout=TIMEOUT_SECONDS)
    try:
        connection.request("POST", f"/v3/{path}", json.dumps(body), {"Sinew-Consistency": level} if level else {})
        response = connection.getresponse()
        return response.status, response.getheader("sinew-served-by", ""), response.read().decode()
    except ConnectionRefusedError:
        return 0, "", ""
    finally:
        connection.close()


def read(level: str | None) -> tuple[int, str, str]:
    return call("kv/range", {"key": encode(KEY)}, level)


def expect_reads(level: str | None, server: str, value: str) -> None:
    """Waits until ten reads in a row return `value` from a server whose name starts with `server`."""

    def succeeds() -> bool:
        status, chosen, body = read(level)
        return status == HTTPStatus.OK and chosen.startswith(server) and encode(value) in body

    wait_for(f"{server} to serve reads at level {level}", lambda: all(succeeds() for _ in range(10)))


def expect_no_server(level: str | None) -> None:
    unavailable = (HTTPStatus.SERVICE_UNAVAILABLE, "")
    wait_for(f"HAProxy to refuse reads at level {level}", lambda: read(level)[:2] == unavailable)


def grpc(endpoint: str, *arguments: str) -> str:
    """Runs a client command at an endpoint, and returns its output, or nothing if it fails."""
    command = [str(SINEW), *arguments, f"--endpoints={endpoint}", "--command-timeout=30s"]
    result = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_SECONDS)
    return result.stdout if result.returncode == 0 else ""


def check_lost_response(relay: Relay) -> None:
    """Go's gRPC library sends a call again if a proxy reports it as refused, whatever the application does."""
    key, member = "written-once", Store(MEMBERS[0])

    def version() -> int:
        return int(member.call("kv/range", {"key": encode(key)}).get("kvs", [{}])[0].get("version", 0))

    def put(endpoint: str) -> subprocess.CompletedProcess[str]:
        command = [str(ETCDCTL), "put", key, "", f"--endpoints={endpoint}", "--dial-timeout=30s"]
        return subprocess.run(
            [*command, "--command-timeout=30s"], capture_output=True, text=True, timeout=TIMEOUT_SECONDS
        )

    relay.lose_response(key.encode(), lambda: version() > 0)
    results = []

    def is_sent() -> bool:
        results.append(put(PROXY))
        return relay.fault is None

    # Until the health checks pass, the write may not reach a member.
    wait_for("the write to reach a member", is_sent)
    wait_for("the write to be applied", version)
    same("the version of a key whose response was lost", 1, version())
    same("the output of that write", "", results[-1].stdout)

    refusal = "serves only ranges and watches"
    same("a write over gRPC at the port for reads is refused", True, refusal in put(READS).stderr)
    status, _, body = call("kv/put", pair(key, ""), "eventual")
    same("a JSON write at the port for reads", (HTTPStatus.NOT_IMPLEMENTED, True), (status, refusal in body))
    same("the version after the refused writes", 1, version())


def check_websocket(endpoint: str) -> None:
    def is_created() -> bool:
        with closing(websocket.WebSocket()) as socket, suppress(websocket.WebSocketException, ConnectionError):
            url = f"ws://{endpoint}/v3/watch"
            socket.connect(url, timeout=TIMEOUT_SECONDS, http_no_proxy=["*"])  # type: ignore[no-untyped-call]
            socket.send(json.dumps({"create_request": {"key": encode(KEY)}}))
            return '"created":true' in str(socket.recv())
        return False

    wait_for(f"a watch over WebSocket at {endpoint}", is_created)


def check_routes() -> None:
    Store(PROXY).call("kv/put", pair(KEY, "red"))
    check_websocket(PROXY)
    check_websocket(READS)
    # Without an edge, the members serve every level.
    for level in [None, "strong", "bounded=5s", "eventual"]:
        expect_reads(level, "member", "red")

    flags = [f"--upstream={','.join(MEMBERS)}", f"--data-dir={EDGE_DATA}", f"--listen-client-urls=http://{EDGE}"]
    with running(SINEW, "edge", *flags):
        for level in ["eventual", "bounded=5s", "session=2"]:
            expect_reads(level, "edge", "red")
        expect_reads("strong", "member", "red")

        os.kill(MEMBER_PIDS[0], signal.SIGKILL)
        expect_reads(None, "member", "red")
        wait_for("a write over gRPC", lambda: grpc(PROXY, "put", KEY, "blue"))
        expect_reads("eventual", "edge", "blue")

        # The last member is alive, but has no leader.
        os.kill(MEMBER_PIDS[1], signal.SIGKILL)
        expect_no_server("strong")
        expect_no_server("bounded=1s")
        expect_reads("eventual", "edge", "blue")
        same("an eventual read over gRPC", f"{KEY}\nblue\n", grpc(READS, "get", KEY, "--consistency=eventual"))
    expect_reads("eventual", "member-3", "blue")


def main() -> None:
    relay = Relay(MEMBERS[0])
    with haproxy([relay.endpoint] * len(MEMBERS)):
        check_lost_response(relay)
    with haproxy(MEMBERS):
        check_routes()


if __name__ == "__main__":
    main()
