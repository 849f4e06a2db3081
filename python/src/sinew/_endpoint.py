"""One connection to a member, and what is known about that member. `_dialer` decides when to replace it."""

import functools
import importlib
import logging
import math
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from time import monotonic
from typing import Any, Literal, NamedTuple, TypeAlias

import grpc

from ._errors import StaleToken, Unavailable, from_call
from ._proto import methods, pb

Metadata: TypeAlias = Sequence[tuple[str, str | bytes]]

FENCE = "sinew-fence-bin"
CONSISTENCY = "sinew-consistency"
COMMIT = "sinew-commit"
ACK = "sinew-ack"
# The options that a server could ignore unnoticed.
FEATURES = {FENCE: "fences", CONSISTENCY: "consistency levels", COMMIT: "commit protocols", ACK: "the option ack"}
STREAM_WINDOW_BYTES = 4 * 1024 * 1024

log = logging.getLogger("sinew")


class Certificates:
    """The files of the CA, the key and the certificate. Each new connection reads them again."""

    def __init__(self, files: Sequence[str | Path | None]) -> None:
        # The process may change its directory later.
        self._paths = [Path(file).absolute() if file else None for file in files]
        self._contents = [path.read_bytes() if path else None for path in self._paths]

    def load(self) -> grpc.ChannelCredentials:
        for index, path in enumerate(self._paths):
            # The file may have been temporary or a pipe, or the process may have dropped its privileges.
            try:
                if path and path.is_file():
                    self._contents[index] = path.read_bytes() or self._contents[index]
            except OSError as error:
                log.info("using the previous contents of %s: %s", path, error)
        return grpc.ssl_channel_credentials(*self._contents)


class Target(NamedTuple):
    address: str
    certificates: Certificates | None


class Endpoint:
    def __init__(self, target: Target, uri: str, connect_seconds: float, silence_seconds_max: float) -> None:
        if (monkey := sys.modules.get("gevent.monkey")) and monkey.is_module_patched("threading"):
            _support_gevent()
        address = target.address
        third_ms = max(int(silence_seconds_max * 1000 / 3), 100)
        options: list[tuple[str, int | str]] = [
            # Pings detect a frozen member. By default they stop after two, and wait a minute for their response.
            ("grpc.keepalive_time_ms", third_ms),
            ("grpc.keepalive_timeout_ms", 2 * third_ms),
            ("grpc.http2.ping_timeout_ms", 2 * third_ms),
            ("grpc.http2.max_pings_without_data", 0),
            # The pings that size the window would time out behind a large response, so the window is fixed.
            ("grpc.http2.bdp_probe", 0),
            ("grpc.http2.lookahead_bytes", STREAM_WINDOW_BYTES),
            # Despite its name, this is the timeout for connecting.
            ("grpc.min_reconnect_backoff_ms", max(int(connect_seconds * 1000), 300)),
            ("grpc.initial_reconnect_backoff_ms", 100),
            ("grpc.max_reconnect_backoff_ms", 1000),
            # Otherwise a new client would inherit the backoff of another.
            ("grpc.use_local_subchannel_pool", 1),
            # A retry policy from DNS could repeat writes, and transparent retries spin on a port that requires TLS.
            ("grpc.enable_retries", 0),
            ("grpc.enable_http_proxy", 0),
            ("grpc.max_receive_message_length", -1),
        ]
        if address.startswith("unix:"):
            # gRPC would send the escaped path, which is not a valid host. The certificate must have this name too.
            options.append(("grpc.default_authority", "localhost"))
        elif uri != address:
            # The certificate must still have the name, rather than one of its addresses.
            options.append(("grpc.default_authority", address))
        self.address = address
        self._channel = (
            grpc.secure_channel(uri, target.certificates.load(), options)
            if target.certificates
            else grpc.insecure_channel(uri, options)
        )
        _count_for_gevent("decrement")
        self._core = _core_of(self._channel)
        self.methods = methods(self._channel)
        self.features: dict[str, bool] = {}
        # The timeout of the small reads that check the member.
        self.probe_seconds = max(silence_seconds_max, 1)
        # Held while one thread authenticates or checks the history for all.
        self.preparing = threading.Lock()
        self.opened_at = monotonic()
        self.used_at = self.opened_at
        self._has_responded = False
        # The start of the first attempt that has timed out since the last response.
        self.silent_since = math.inf
        self.history_checked_at: float | None = None
        self.has_failed = False

    def close(self) -> None:
        _count_for_gevent("increment")
        self._channel.close()

    def is_disconnected(self, *, if_unknown: bool) -> bool:
        if not self._has_responded:
            return False
        if self._core is None:
            return if_unknown
        return bool(self._core.check_connectivity_state(False) != grpc.ChannelConnectivity.READY.value[0])

    def on_response(self) -> None:
        self._has_responded = True
        self.silent_since = math.inf

    def on_failure(self) -> None:
        self.has_failed = True
        # Until the endpoint is replaced, grpcio may connect it to another server.
        self.features.clear()
        self.history_checked_at = None

    def supports(self, key: str, token: Metadata, timeout: float | None) -> bool:
        """Whether the member reads this metadata key, as shown by its rejecting an invalid value."""
        if (supported := self.features.get(key)) is not None:
            return supported
        metadata: list[tuple[str, str | bytes]] = [*token, (key, b"?" if key == FENCE else "?")]
        if key in (COMMIT, ACK):
            # An empty transaction counts as a write only if it has a fence.
            metadata.append((FENCE, b"probe=1"))
        try:
            self.methods["KV/Txn"](pb.TxnRequest(), timeout, metadata)
            supported = False
        except grpc.RpcError as failure:
            if isinstance(from_call(self.address, failure), Unavailable | StaleToken):
                raise
            supported = failure.code() == grpc.StatusCode.INVALID_ARGUMENT
        self.features[key] = supported
        return supported


def _core_of(channel: Any) -> Any:
    """The private object that has the state of a new channel, below any interceptors; None if grpcio has changed it.

    The public `subscribe` polls in a thread, so it reports too late.
    """
    while channel is not None and not hasattr(channel, "check_connectivity_state"):
        channel = getattr(channel, "_channel", None)
    try:
        state = channel.check_connectivity_state(False)
    except (AttributeError, TypeError) as error:
        log.debug("cannot read the state of a connection, so an idle one is replaced: %s", error)
        return None
    return channel if state == grpc.ChannelConnectivity.IDLE.value[0] else None


@functools.cache
def _support_gevent() -> None:
    """Without this, a thread that waits in grpcio blocks all greenlets."""
    importlib.import_module("grpc.experimental.gevent").init_gevent()


def _count_for_gevent(change: Literal["increment", "decrement"]) -> None:
    """Undoes grpcio's count of open channels.

    While that is positive, a thread waits for callbacks, which this package does not use. A forked child would wait for
    that thread forever when it exits. The functions are private: unless both exist, the count is left alone.
    """
    core = sys.modules.get("grpc._cython.cygrpc")
    names = ("g_gevent_activated", "gevent_increment_channel_count", "gevent_decrement_channel_count")
    if all(getattr(core, name, None) for name in names):
        getattr(core, f"gevent_{change}_channel_count")()
