"""HAProxy with the configuration in deploy/ sends each kind of reader to a node that can serve it.

Arguments: the directory with HAProxy's files, its configuration, the sinew binary, a data directory for the edge, and,
comma separated, the members' endpoints, their process IDs and two free ports.
"""

import json
import os
import platform
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path

from gateway import Json, encode, pair
from transcript import TIMEOUT_SECONDS, same, wait_for

HOME, CONFIGURATION, SINEW, EDGE_DATA = map(Path, sys.argv[1:5])
MEMBERS = sys.argv[5].split(",")
MEMBER_PIDS = [int(pid) for pid in sys.argv[6].split(",")]
PROXY, EDGE = (f"127.0.0.1:{port}" for port in sys.argv[7].split(","))
KEY = "color"


@contextmanager
def running(*command: str | Path, **environment: str) -> Iterator[None]:
    with subprocess.Popen(command, env={**os.environ, **environment}) as process:
        try:
            yield
        finally:
            process.kill()


def call(path: str, body: Json, level: str | None = None) -> tuple[int, str, str]:
    """Returns the status, the server that HAProxy chose, and the body."""
    connection = HTTPConnection(PROXY, timeout=TIMEOUT_SECONDS)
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


def grpc(*arguments: str) -> str:
    """Runs a client command through the proxy, and returns its output, or nothing if it fails."""
    command = [str(SINEW), *arguments, f"--endpoints={PROXY}", "--command-timeout=30s"]
    result = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_SECONDS)
    return result.stdout if result.returncode == 0 else ""


def check_routes() -> None:
    wait_for("a write", lambda: call("kv/put", pair(KEY, "red"))[0] == HTTPStatus.OK)
    # Without an edge, the members serve every level.
    for level in [None, "strong", "bounded=5s", "eventual"]:
        expect_reads(level, "member", "red")

    flags = [f"--upstream={','.join(MEMBERS)}", f"--data-dir={EDGE_DATA}", f"--listen-client-urls=http://{EDGE}"]
    with running(SINEW, "edge", *flags):
        for level in ["eventual", "bounded=5s", "session=2"]:
            expect_reads(level, "edge", "red")
        expect_reads("strong", "member", "red")
        same("the server of a write that names a level", "member", call("kv/put", pair("a", ""), "eventual")[1][:6])

        os.kill(MEMBER_PIDS[0], signal.SIGKILL)
        expect_reads(None, "member", "red")
        wait_for("a write over gRPC", lambda: grpc("put", KEY, "blue"))
        expect_reads("eventual", "edge", "blue")

        # The last member is alive, but has no leader.
        os.kill(MEMBER_PIDS[1], signal.SIGKILL)
        expect_no_server("strong")
        expect_no_server("bounded=1s")
        expect_reads("eventual", "edge", "blue")
        same("an eventual read over gRPC", f"{KEY}\nblue\n", grpc("get", KEY, "--consistency=eventual"))
    expect_reads("eventual", "member-3", "blue")


def main() -> None:
    addresses = {f"SINEW_MEMBER_{number}": member for number, member in enumerate(MEMBERS, 1)}
    libraries = str(HOME / f"usr/lib/{platform.machine()}-linux-gnu")
    command = (HOME / "usr/sbin/haproxy", "-q", "-f", CONFIGURATION)
    with running(*command, SINEW_LISTEN=PROXY, SINEW_EDGE_1=EDGE, LD_LIBRARY_PATH=libraries, **addresses):
        check_routes()


if __name__ == "__main__":
    main()
