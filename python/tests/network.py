"""A cluster behind one address, with faults between its members. Every link is a relay."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest
from cluster import ADDRESSES, SERVE_UNPARTITIONED, Cluster
from relay import Relay

from sinew import Transaction

LAGGING_BYTES_PER_SECOND = 50_000


class RelayedCluster(Cluster):
    """Three members with one partition, so that the fault of a follower causes no election."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 3, SERVE_UNPARTITIONED)
        self._relays = [Relay(peer) for peer in self.peers]
        self.advertised_peers = [relay.endpoint for relay in self._relays]

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        for relay in self._relays:
            relay.close()

    def follower(self) -> int:
        status = json.loads(self.cli("endpoint", "status", "--write-out=json"))[0]["Status"]
        return 1 if status["leader"] == status["header"]["member_id"] else 0

    @contextmanager
    def cut_off(self, member: int) -> Iterator[None]:
        self._relays[member].cut()
        for relay in self._relays:
            # The handshake of a peer includes its client URL.
            relay.refused = self.endpoints[member].encode()
        try:
            yield
        finally:
            self._relays[member].is_cut = False
            for relay in self._relays:
                relay.refused = None

    @contextmanager
    def lagging(self, member: int) -> Iterator[None]:
        """The member falls 100 s behind. The entries are small, so that it keeps receiving some from its leader."""
        self._relays[member].bytes_per_second = LAGGING_BYTES_PER_SECOND
        try:
            with self.connect(endpoints=self.endpoints[member - 1]) as db:
                for _ in range(250):
                    db.transact(Transaction.put, "backlog", bytes(20_000))
            yield
        finally:
            self._relays[member].bytes_per_second = None


class Balancer(ExitStack):
    """Like a Kubernetes Service, it keeps open connections when it sends new ones elsewhere."""

    def __init__(self, target: str) -> None:
        super().__init__()
        self._relay = self.enter_context(closing(Relay(target)))
        self.endpoint = self._relay.endpoint
        self.wrapper: list[str] = []

    def offer(self, target: str) -> None:
        self._relay.target = target


class Name(ExitStack):
    """A name with three addresses, for a command that follows `wrapper`. Until `offer`, only the first one accepts."""

    def __init__(self, target: str, directory: Path) -> None:
        super().__init__()
        (directory / "hosts").write_text("".join(f"127.0.0.{host} sinew.test\n" for host in (1, 2, 3)))
        (directory / "nsswitch.conf").write_text("hosts: files\n")
        script = 'for file in hosts nsswitch.conf; do mount --bind "$0/$file" "/etc/$file" || exit; done; exec "$@"'
        self.wrapper = ["env", "RESOLV_MULTI=on", "unshare", "--mount", "sh", "-c", script, str(directory)]
        if subprocess.run([*self.wrapper, "true"]).returncode:
            pytest.skip("needs permission to create a mount namespace")
        self._port = next(ADDRESSES).partition(":")[2]
        self.endpoint = f"sinew.test:{self._port}"
        self.relays: list[Relay] = []
        self._listen(1, target)

    def offer(self, target: str) -> None:
        self._listen(2, target)
        self._listen(3, target)

    def _listen(self, host: int, target: str) -> None:
        self.relays.append(self.enter_context(closing(Relay(target, f"127.0.0.{host}:{self._port}"))))
