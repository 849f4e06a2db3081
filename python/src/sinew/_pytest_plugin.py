"""The fixtures that pytest loads through the entry point of this package."""

import os
from collections.abc import Iterator

import pytest

from ._client import Client
from .testing import Server

CONNECTION_VARIABLES = ("ENDPOINTS", "CACERT", "CERT", "KEY", "USER", "PASSWORD", "FENCE")


@pytest.fixture
def sinew_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """A new Sinew server. During the test, `sinew.connect()` and the command `sinew` use it by default."""
    with Server() as server:
        # A developer's settings for another cluster must not apply.
        for name in list(os.environ):
            if name.startswith(("SINEW_", "ETCDCTL_")) and name.split("_", 1)[1] in CONNECTION_VARIABLES:
                monkeypatch.delenv(name)
        monkeypatch.setenv("SINEW_ENDPOINTS", server.endpoint)
        yield server


@pytest.fixture
def sinew_db(sinew_server: Server) -> Iterator[Client]:
    """A client of a new Sinew server."""
    with sinew_server.connect() as db:
        yield db
