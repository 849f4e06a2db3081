"""A TCP relay that loses the response to one write, as a member does that fails after it has forwarded the write."""

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from select import select

from transcript import POLL_INTERVAL_SECONDS

CHUNK_BYTES = 65536


class Relay:
    """Passes connections to `target`, until the script ends."""

    def __init__(self, target: str) -> None:
        host, port = target.split(":")
        self.target = (host, int(port))
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.fault: tuple[bytes, Callable[[], bool]] | None = None
        threading.Thread(target=self.accept, daemon=True).start()

    def lose_response(self, marker: bytes, is_applied: Callable[[], bool]) -> None:
        """Closes the connection of the next request that contains `marker`, as soon as that request is applied."""
        self.fault = (marker, is_applied)

    def accept(self) -> None:
        while True:
            threading.Thread(target=self.forward, args=[self.listener.accept()[0]], daemon=True).start()

    def forward(self, client: socket.socket) -> None:
        # Health checks reset their connections, and members are killed.
        with suppress(ConnectionError), client, socket.create_connection(self.target) as server:
            fault, requests = None, b""
            while fault is None or not fault[1]():
                for source in select([client] if fault else [client, server], [], [], POLL_INTERVAL_SECONDS)[0]:
                    if not (data := source.recv(CHUNK_BYTES)):
                        return
                    (server if source is client else client).sendall(data)
                    requests += data if source is client else b""
                    if self.fault and self.fault[0] in requests:
                        fault, self.fault = self.fault, None
                        break
