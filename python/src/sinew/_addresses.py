"""The addresses of a host name, in the order in which to try them. By itself, grpcio always prefers the same one."""

import ipaddress
import logging
import socket
import threading

log = logging.getLogger("sinew")


class Addresses:
    def __init__(self, address: str) -> None:
        self._address = address
        host, _, self._port = address.rpartition(":")
        self._name = None if address.startswith("unix:") or _is_literal(host) else host
        self._resolved: list[str] = []
        # The addresses that have failed, with the latest last.
        self._failed: list[str] = []
        self._preferred: str | None = None
        self._lookup: threading.Thread | None = None

    def resolve(self, timeout: float) -> None:
        """Looks the name up again. If that fails or takes too long, the previous addresses stay in use."""
        if self._name is None:
            return
        lookup = self._lookup
        if not (lookup and lookup.is_alive()):
            # `getaddrinfo` has no timeout.
            lookup = threading.Thread(target=self._look_up, name="sinew lookup", daemon=True)
            lookup.start()
            self._lookup = lookup
        lookup.join(timeout)

    def next_uri(self) -> str:
        """The target of a new channel. Without any address, grpcio resolves the name, and reports why that fails."""
        resolved = self._resolved
        if not resolved:
            return self._address
        self._failed = [host for host in self._failed if host in resolved]
        hosts = [host for host in resolved if host not in self._failed] + self._failed
        self._preferred = hosts[0]
        if not any(":" in host for host in hosts):
            return "ipv4:" + ",".join(f"{host}:{self._port}" for host in hosts)
        # A list has one family, but grpcio connects to a mapped address even without IPv6.
        mapped = [host if ":" in host else f"::ffff:{host}" for host in hosts]
        return "ipv6:" + ",".join(f"[{host}]:{self._port}" for host in mapped)

    def on_failure(self) -> None:
        if self._preferred:
            self._failed = [*(host for host in self._failed if host != self._preferred), self._preferred]

    def _look_up(self) -> None:
        try:
            found = socket.getaddrinfo(self._name, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            log.info("cannot resolve %s: %s", self._name, error)
            return
        self._resolved = list(dict.fromkeys(str(address[0]) for *_, address in found))


def _is_literal(host: str) -> bool:
    try:
        ipaddress.IPv4Address(host)
    except ValueError:
        return ":" in host
    return True
