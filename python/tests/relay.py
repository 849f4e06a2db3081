"""A TCP relay that breaks a connection at a chosen request, refuses connections, or slows them down."""

import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from select import select

from cluster import wait_until

# Receives a function that forwards what the client has sent so far, and one that disconnects the client.
Fault = Callable[[Callable[[], None], Callable[[], None]], None]


def _forward_pending(client: socket.socket, server: socket.socket, pending: bytearray) -> None:
    # The client may have sent nothing more, or be disconnected.
    with suppress(OSError):
        pending += client.recv(65536, socket.MSG_DONTWAIT)
    server.sendall(pending)
    pending.clear()


def _address(endpoint: str) -> tuple[str, int]:
    host, _, port = endpoint.partition(":")
    return host, int(port)


class Relay:
    def __init__(self, target: str, endpoint: str = "127.0.0.1:0") -> None:
        # A change applies only to new connections.
        self.target = target
        self._listener = socket.create_server(_address(endpoint))
        self.endpoint = "{}:{}".format(*self._listener.getsockname())
        self.is_cut = False
        # Cuts only the connections whose first packet contains this.
        self.refused: bytes | None = None
        # The limit of each connection, for both directions together.
        self.bytes_per_second: int | None = None
        self.forwarded_bytes = 0
        # Each applies to the next request that contains its key.
        self.faults: dict[bytes, Fault] = {}
        threading.Thread(target=self._accept, daemon=True).start()

    def lose_response(
        self, marker: bytes, is_applied: Callable[[], object], then: Callable[[], object] = lambda: None
    ) -> None:
        def fault(forward: Callable[[], None], _: object) -> None:
            def has_arrived() -> object:
                # The end of the request may be in a later packet than its marker.
                forward()
                return is_applied()

            wait_until(has_arrived)
            then()

        self.faults[marker] = fault

    def cut(self) -> None:
        self.is_cut = True

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._forward, args=[self._listener.accept()[0]], daemon=True).start()

    def _cuts(self, first_packet: bytes) -> bool:
        refused = self.refused
        return self.is_cut or (refused is not None and refused in first_packet)

    def _receive(self, source: socket.socket) -> bytes:
        if (rate := self.bytes_per_second) is None:
            return source.recv(65536)
        # The sender must notice the limit, as on a real link.
        source.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        data = source.recv(rate // 20)
        time.sleep(len(data) / rate)
        return data

    def _forward(self, client: socket.socket) -> None:
        with suppress(ConnectionError), client, socket.create_connection(_address(self.target)) as server:
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            first_packet = b""
            while not self._cuts(first_packet):
                for source in select([client, server], [], [], 0.05)[0]:
                    data = self._receive(source)
                    first_packet = first_packet or data
                    if not data or self._cuts(first_packet):
                        return
                    for marker in list(self.faults):
                        if source is client and marker in data:
                            forward = partial(_forward_pending, client, server, bytearray(data))
                            return self.faults.pop(marker)(forward, client.close)
                    self.forwarded_bytes += len(data)
                    (server if source is client else client).sendall(data)
