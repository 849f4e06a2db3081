"""Creates a client from arguments, and from the environment variables of the command-line tool."""

import os
from collections.abc import Sequence
from pathlib import Path

from ._blocking import finish
from ._client import Client
from ._connection import Connection, Handle, Settings
from ._options import Options


def connect(
    endpoints: str | Sequence[str] | None = None,
    *,
    cacert: str | Path | None = None,
    cert: str | Path | None = None,
    key: str | Path | None = None,
    user: str | None = None,
    password: str | None = None,
    timeout: float = 30,
    failover: float = 3,
    spread: bool = True,
) -> Client:
    """Connects to a reachable endpoint, and authenticates.

    Omitted arguments come from SINEW_ENDPOINTS, SINEW_CACERT and so on. `timeout` limits each call with its retries. A
    member that is silent for `failover` seconds is abandoned. Without `spread`, the endpoints are used in their order.
    """
    options = Options(timeout)
    if endpoints is None:
        endpoints = _variable("ENDPOINTS")
    elif not isinstance(endpoints, str):
        endpoints = ",".join(endpoints)
    user = user or _variable("USER")
    if password is None:
        password = _variable("PASSWORD")
    given = {
        "ENDPOINTS": endpoints,
        "CACERT": _file(cacert or _variable("CACERT")),
        "CERT": _file(cert or _variable("CERT")),
        "KEY": _file(key or _variable("KEY")),
        "USER": user,
        "PASSWORD": password if user else None,
        "FENCE": _variable("FENCE"),
    }
    variables = {name: value for name, value in given.items() if value is not None}
    connection = Connection(Settings(variables, timeout, failover, spread))
    try:
        finish(connection.core.establish())
    except BaseException:
        connection.core.close()
        raise
    return Client(Handle(connection, options))


def _variable(name: str) -> str | None:
    return os.environ.get(f"SINEW_{name}") or os.environ.get(f"ETCDCTL_{name}") or None


def _file(path: str | Path | None) -> str | None:
    """Each new connection reads the file again, perhaps after a change of the directory."""
    if path is None:
        return None
    with open(path, "rb"):
        return os.path.abspath(path)
