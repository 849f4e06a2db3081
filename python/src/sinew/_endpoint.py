"""The channel to one member, and the features that the member has."""

from collections.abc import Sequence
from typing import TypeAlias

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


class Endpoint:
    def __init__(self, address: str, credentials: grpc.ChannelCredentials | None, failover_seconds: float) -> None:
        third_ms = max(int(failover_seconds * 1000 / 3), 100)
        options: list[tuple[str, int | str]] = [
            # Pings detect a frozen member. By default they stop after two, and wait a minute for their response.
            ("grpc.keepalive_time_ms", third_ms),
            ("grpc.keepalive_timeout_ms", 2 * third_ms),
            ("grpc.http2.ping_timeout_ms", 2 * third_ms),
            ("grpc.http2.max_pings_without_data", 0),
            # Despite its name, this is the timeout for connecting.
            ("grpc.min_reconnect_backoff_ms", 3 * third_ms),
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
        self.address = address
        self.channel = (
            grpc.secure_channel(address, credentials, options)
            if credentials
            else grpc.insecure_channel(address, options)
        )
        self.methods = methods(self.channel)
        self.features: dict[str, bool] = {}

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
