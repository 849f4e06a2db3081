"""Clusters of etcd and of Sinew that start from restored data, for the migration scripts.

The environment names the programs (REFERENCE is etcd, with its tools next to it, and SINEW is Sinew), an empty
directory (DATA) and free ports (PORTS, comma separated).
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from gateway import Store
from transcript import TIMEOUT_SECONDS, same, wait_for

SINEW = os.environ["SINEW"]
PROGRAMS = Path(os.environ["REFERENCE"]).parent
DATA = Path(os.environ["DATA"])
PORTS = iter(os.environ["PORTS"].split(","))
ROOT_PASSWORD = "migration"
ROOT = f"root:{ROOT_PASSWORD}"


def run(*command: str | Path, exit_code: int = 0) -> str:
    """Runs a command to its end, and returns its output."""
    result = subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT_SECONDS
    )
    if result.returncode != exit_code:
        sys.exit(f"FAIL {' '.join(map(str, command))}: exit code {result.returncode}\n{result.stdout}")
    return result.stdout


def is_healthy(endpoint: str, process: subprocess.Popen[bytes]) -> bool:
    same(f"the exit code of the member at {endpoint}", None, process.poll())
    connection = HTTPConnection(endpoint, timeout=TIMEOUT_SECONDS)
    try:
        connection.request("GET", "/health")
        return connection.getresponse().status == 200
    except (OSError, HTTPException):
        return False
    finally:
        connection.close()


class Cluster:
    """The addresses and directories of a cluster."""

    def __init__(self, name: str, size: int) -> None:
        self.names = [f"{name}{index}" for index in range(size)]
        self.clients = [f"127.0.0.1:{next(PORTS)}" for _ in self.names]
        self.peers = [f"http://127.0.0.1:{next(PORTS)}" for _ in self.names]
        self.endpoints = ",".join(self.clients)

    def member_flags(self, index: int) -> list[str]:
        """The flags that restoring and serving have in common."""
        members = ",".join(f"{name}={peer}" for name, peer in zip(self.names, self.peers, strict=True))
        return [
            f"--name={self.names[index]}",
            f"--data-dir={DATA / self.names[index]}",
            f"--initial-cluster={members}",
            f"--initial-advertise-peer-urls={self.peers[index]}",
        ]

    def restore(self, program: str | Path, source: Path, *flags: str) -> None:
        for index in range(len(self.names)):
            run(program, "snapshot", "restore", source, *self.member_flags(index), *flags)

    def root(self, index: int = 0) -> Store:
        return Store(self.clients[index]).authenticate("root", ROOT_PASSWORD)

    def flags(self) -> list[str]:
        """The flags with which etcdctl and sinew call this cluster as root."""
        timeouts = [f"--{name}-timeout={TIMEOUT_SECONDS}s" for name in ("dial", "command")]
        return [f"--endpoints={self.endpoints}", f"--user={ROOT}", *timeouts]

    @contextmanager
    def serving(self, *program: str | Path) -> Iterator[None]:
        """Runs the members, and prints the end of their logs after a failure."""
        processes = []
        try:
            for index, name in enumerate(self.names):
                url = f"http://{self.clients[index]}"
                listen = [f"--listen-client-urls={url}", f"--listen-peer-urls={self.peers[index]}"]
                flags = [*self.member_flags(index), *listen, f"--advertise-client-urls={url}", "--bcrypt-cost=4"]
                with (DATA / f"{name}.log").open("w") as log:
                    processes.append(subprocess.Popen([*program, *flags], stdout=log, stderr=log))
            wait_for(f"{self.names} to start", lambda: all(map(is_healthy, self.clients, processes)))
            yield
        except BaseException:
            for name in self.names[: len(processes)]:
                print(f"--- {name}\n{(DATA / f'{name}.log').read_text()[-3000:]}", file=sys.stderr)
            raise
        finally:
            # A single member stops gracefully, so that its data directory can be imported.
            for process in processes:
                process.send_signal(signal.SIGTERM if len(processes) == 1 else signal.SIGKILL)
            for process in processes:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(TIMEOUT_SECONDS)
                process.kill()
