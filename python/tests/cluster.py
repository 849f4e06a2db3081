"""Clusters of real processes, and their faults."""

import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Self

import sinew

PACKAGE = Path(__file__).parents[1]
INSTALLATION = Path(sinew.__file__).parents[1]
BINARY = os.environ.get("SINEW_TEST_BINARY", str(PACKAGE.parent / "target/debug/sinew"))
SERVE_UNPARTITIONED = [BINARY, "serve", "--unsafe-no-fsync", "--bcrypt-cost=4"]
SERVE = [*SERVE_UNPARTITIONED, "--partitions=4"]
# Only a failing test waits this long.
TIMEOUT_SECONDS = 60
USER = "shop:secret"


def _free_ports() -> Iterator[int]:
    """Reserves blocks of ports by a UDP socket, like tests/support/ports.rs."""
    reservations = []
    for block in range(31_900, 12_000, -100):
        reservations.append(socket.socket(type=socket.SOCK_DGRAM))
        with suppress(OSError):
            reservations[-1].bind(("127.0.0.1", block))
            for port in range(block, block + 100):
                socket.create_server(("127.0.0.1", port)).close()
                yield port


ADDRESSES = (f"127.0.0.1:{port}" for port in _free_ports())


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.05)


def run(*command: str | Path, **options: Any) -> str:
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, **options)
    assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
    return str(result.stdout)


@contextmanager
def paused(process: subprocess.Popen[bytes]) -> Iterator[None]:
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


class Cluster:
    """With `secure`, it requires TLS with a client certificate, and USER may use only shop/ and jobs."""

    def __init__(self, directory: Path, size: int = 1, command: Sequence[str] = SERVE, secure: bool = False) -> None:
        self.directory, self.command, self.secure = directory, list(command), secure
        self.endpoints, self.peers, self.monitors = ([next(ADDRESSES) for _ in range(size)] for _ in range(3))
        self.advertised_peers = self.peers
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.settings: dict[str, Any] = {"endpoints": ",".join(self.endpoints)}
        if secure:
            run(BINARY, "cert", tls := directory / "tls")
            self.command += [f"--cert-file={tls}/server.crt", f"--key-file={tls}/server.key"]
            self.command += [f"--trusted-ca-file={tls}/ca.crt", "--client-cert-auth"]
            self.settings |= {"cacert": f"{tls}/ca.crt", "cert": f"{tls}/client.crt", "key": f"{tls}/client.key"}

    def __enter__(self) -> Self:
        try:
            self._start()
            if self.secure:
                self._add_users()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for member in list(self.processes):
            self._kill(member)

    def connect(self, **settings: Any) -> sinew.Client:
        """By default, the client uses the first member, and does not mistake an overloaded one for a frozen one."""
        defaults: dict[str, Any] = {**self.settings, "failover": TIMEOUT_SECONDS, "spread": False}
        return sinew.connect(**defaults | settings)

    def environment(self, **settings: str) -> dict[str, str]:
        variables = {f"SINEW_{name.upper()}": value for name, value in (self.settings | settings).items()}
        return {**os.environ, "PYTHONPATH": str(INSTALLATION), **variables}

    def cli(self, *arguments: str, **options: Any) -> str:
        return run(BINARY, *arguments, env=self.environment(command_timeout="30s", dial_timeout="30s"), **options)

    def post(self, path: str, **request: object) -> Any:
        """Calls the JSON gateway of the first member."""
        with closing(HTTPConnection(self.endpoints[0], timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("POST", path, json.dumps(request))
            response = connection.getresponse()
            assert response.status == 200, response.read()
            return json.load(response)

    def started_calls(self, *methods: str) -> int:
        """How many calls of these gRPC methods the first member has received."""
        return self.grpc_total("grpc_server_started_total", *methods)

    def grpc_total(self, metric: str, *methods: str) -> int:
        """The sum of the first member's metrics with this prefix, for these gRPC methods."""
        with closing(HTTPConnection(self.monitors[0], timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
        found = [line for line in lines if line.startswith(metric)]
        return sum(int(line.split()[-1]) for line in found for name in methods if f'grpc_method="{name}"' in line)

    def identity(self, member: int) -> list[str]:
        """The flags that `serve` and `snapshot restore` share."""
        members = ",".join(f"m{number}=http://{peer}" for number, peer in enumerate(self.advertised_peers))
        flags = [f"--name=m{member}", f"--data-dir={self.directory}/m{member}", f"--initial-cluster={members}"]
        return [*flags, f"--initial-advertise-peer-urls=http://{self.advertised_peers[member]}"]

    def compact(self) -> None:
        """Compacts past the latest write. An election can fail an attempt."""

        def attempt() -> bool:
            db.transact(sinew.Transaction.put, "compaction", "")
            return subprocess.run([BINARY, "compaction", str(db.revision)], env=self.environment()).returncode == 0

        with self.connect() as db:
            wait_until(attempt)

    @contextmanager
    def killed(self, member: int) -> Iterator[None]:
        self._kill(member)
        try:
            yield
        finally:
            self._start()

    @contextmanager
    def frozen(self, member: int) -> Iterator[None]:
        try:
            with paused(self.processes[member]):
                yield
        finally:
            self._start()

    def _kill(self, member: int) -> None:
        with self.processes.pop(member) as process:
            process.kill()

    def _start(self) -> None:
        """Starts the missing members, and waits until all are healthy."""
        for member in set(range(len(self.peers))) - self.processes.keys():
            url, peer = f"http{'s' * self.secure}://{self.endpoints[member]}", f"http://{self.peers[member]}"
            flags = self.identity(member)
            flags += [f"--listen-client-urls={url},unix{'s' * self.secure}://localhost:{member}"]
            flags += [f"--advertise-client-urls={url}", f"--listen-peer-urls={peer}"]
            flags += [f"--listen-metrics-urls=http://{self.monitors[member]}"]
            with (self.directory / f"m{member}.log").open("a") as log:
                self.processes[member] = subprocess.Popen(
                    [*self.command, *flags], cwd=self.directory, stdout=log, stderr=log
                )
        wait_until(lambda: all(map(self._is_healthy, self.processes)))

    def _is_healthy(self, member: int) -> bool:
        assert self.processes[member].poll() is None, (self.directory / f"m{member}.log").read_text()
        connection = HTTPConnection(self.monitors[member], timeout=TIMEOUT_SECONDS)
        try:
            connection.request("GET", "/health")
            return connection.getresponse().status == 200
        except OSError:
            return False
        finally:
            connection.close()

    def _add_users(self) -> None:
        grants = [f"role grant-permission shop readwrite --prefix {prefix}" for prefix in ("shop/", "sinew-jobs/")]
        for command in [
            "user add root:root",
            f"user add {USER}",
            "role add shop",
            *grants,
            "user grant-role shop shop",
        ]:
            self.cli(*command.split())
        self.cli("auth", "enable")
        self.settings["user"] = "root:root"
