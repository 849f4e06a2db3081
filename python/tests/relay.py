"""A TCP relay that breaks a connection at a chosen request, or refuses all connections."""

import socket
import threading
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


class Relay:
    def __init__(self, target: str) -> None:
        self._target = ("127.0.0.1", int(target.split(":")[1]))
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.is_cut = False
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

    def _forward(self, client: socket.socket) -> None:
        with suppress(ConnectionError), client, socket.create_connection(self._target) as server:
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while not self.is_cut:
                for source in select([client, server], [], [], 0.05)[0]:
                    if not (data := source.recv(65536)) or self.is_cut:
                        return
                    for marker in list(self.faults):
                        if source is client and marker in data:
                            forward = partial(_forward_pending, client, server, bytearray(data))
                            return self.faults.pop(marker)(forward, client.close)
                    (server if source is client else client).sendall(data)
