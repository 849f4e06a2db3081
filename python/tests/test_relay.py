"""The relay itself, whose faults the other tests rely on."""

import socket
import threading
from contextlib import closing

from cluster import TIMEOUT_SECONDS
from relay import Relay


def test_request_in_several_packets_loses_only_its_response() -> None:
    is_applied = threading.Event()
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        closing(Relay(f"127.0.0.1:{listener.getsockname()[1]}")) as relay,
        socket.create_connection(("127.0.0.1", int(relay.endpoint.split(":")[1])), TIMEOUT_SECONDS) as client,
        listener.accept()[0] as server,
    ):
        server.settimeout(TIMEOUT_SECONDS)
        relay.lose_response(b"MARK", is_applied.is_set)
        for packet in (b"MARK", b"end of the stream"):
            client.sendall(packet)
            assert server.recv(100) == packet
        server.sendall(b"response")
        is_applied.set()
        assert client.recv(100) == b""
