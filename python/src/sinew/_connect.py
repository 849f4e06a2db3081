"""Creates a client from arguments, and from the environment variables of the command-line tool."""

import os
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import quote

from ._client import Client
from ._connection import Connection, after
from ._dialer import Dialer
from ._endpoint import Certificates, Target
from ._errors import Denied, Unavailable
from ._options import Options
from ._transaction import Transactions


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
) -> Client:
    """Connects to the first reachable endpoint, and authenticates.

    Omitted arguments come from SINEW_ENDPOINTS, SINEW_CACERT and so on. `timeout` limits each call with its retries. A
    member that is silent for `failover` seconds is abandoned.
    """
    options = Options(timeout, fences=_fences())
    if endpoints is None:
        endpoints = _variable("ENDPOINTS") or "127.0.0.1:2379"
    urls = [url.strip() for url in (endpoints.split(",") if isinstance(endpoints, str) else endpoints)]
    if not urls:
        raise ValueError("at least one endpoint is required")
    files = [cacert or _variable("CACERT"), key or _variable("KEY"), cert or _variable("CERT")]
    if bool(files[1]) != bool(files[2]):
        raise ValueError("cert and key must be given together")
    tls = Certificates(files)
    targets = [_parse(url, any(files)) for url in urls]
    credentials = _credentials(user or _variable("USER"), password)
    members = [Target(address, tls if is_secure else None) for address, is_secure in targets]
    connection = Connection(Dialer(members, failover), credentials)
    try:
        connection.open(after(timeout))
    except BaseException as error:
        connection.close()
        if isinstance(error, Unavailable) and len(members) > 1 and timeout <= failover:
            error.message += f"; to skip an unresponsive member, set failover ({failover} s) below timeout"
        if isinstance(error, Denied) and any(text.endswith(("\r", "\n")) for text in credentials or ()):
            error.message += "; the user name or password ends with a line break"
        raise
    return Client(Transactions(connection), options)


def _variable(name: str) -> str | None:
    return os.environ.get(f"SINEW_{name}") or os.environ.get(f"ETCDCTL_{name}")


def _parse(url: str, has_certificates: bool) -> tuple[str, bool]:
    """The address of an endpoint, and whether it uses TLS."""
    scheme, _, path = url.partition(":")
    if scheme in ("unix", "unixs") and (path := path.removeprefix("//")):
        return f"unix:{quote(path)}", scheme == "unixs"
    scheme, _, address = url.removesuffix("/").rpartition("://")
    host, _, port = address.rpartition(":")
    if scheme not in ("", "http", "https") or not host or not port.isdecimal():
        raise ValueError(f"invalid endpoint {url!r}: expected [http[s]://]HOST:PORT or unix[s]://PATH")
    return address, scheme == "https" or (has_certificates and not scheme)


def _credentials(user: str | None, password: str | None) -> tuple[str, str] | None:
    if not user:
        return None
    if (password := _variable("PASSWORD") if password is None else password) is not None:
        return user, password
    name, separator, password = user.partition(":")
    if not separator:
        raise ValueError(f"the user {user!r} needs a password")
    return name, password


def _fences() -> tuple[tuple[bytes, int], ...]:
    """The fence that `sinew lock` and `sinew job work` set for their commands."""
    if not (fence := _variable("FENCE")):
        return ()
    key, _, token = fence.rpartition("=")
    if not key or not token.isdecimal():
        raise ValueError(f"invalid SINEW_FENCE {fence!r}: expected KEY=TOKEN")
    return ((os.fsencode(key), int(token)),)
