"""A real server for tests. With pytest, use the fixtures `sinew_db` and `sinew_server` instead."""

from typing import Any, Self

from . import _core
from ._client import Client
from ._connect import connect

__all__ = ["Server"]


class Server:
    """An empty cluster of one member on a free port, which ends with `close` or with this process.

    It runs the program in the variable `SINEW_BINARY`, or else the `sinew` in `PATH`.
    """

    def __init__(self) -> None:
        self._core = _core.Server()
        self.endpoint = self._core.endpoint
        """Its address, for `sinew.connect` or the variable `ETCDCTL_ENDPOINTS`."""

    def connect(self, **options: Any) -> Client:
        """A client with the arguments of `sinew.connect`."""
        return connect(self.endpoint, **options)

    def close(self) -> None:
        """Stops the server, and deletes its data."""
        self._core.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
