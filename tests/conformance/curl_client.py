"""Calls every path of the JSON gateway with curl, and its streams also over WebSocket.

usage: curl_client.py ENDPOINTS (host:port, comma separated)

UNUSED_PORTS names two free ports for a member that never starts. The transcript has the HTTP status, the content type
and the body of each response.
"""

import base64
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass

import websocket

from gateway import Json, comparable, encode, pair, prefix
from transcript import TIMEOUT_SECONDS, paused, same, security, show, wait_for

(CA, CERTIFICATE, KEY), (USER, PASSWORD) = security()
# A member responds about leases with its own revision, which may lag, and the remaining TTL decreases.
LAGGING = ("revision",)
REMAINING = ("revision", "TTL")


@dataclass
class Response:
    status: int
    content_type: str
    text: str

    def json(self) -> Json:
        result: Json = json.loads(self.text)
        return result


class Curl:
    """Runs curl against one member."""

    def __init__(self, endpoint: str, token: str | None = None) -> None:
        self.endpoint = endpoint
        self.token = token

    def command(self, path: str, *flags: str) -> list[str]:
        command = ["curl", "-q", "-sS", "--noproxy", "*", "--max-time", str(TIMEOUT_SECONDS), *flags]
        if CA and CERTIFICATE and KEY:
            command += ["--cacert", CA, "--cert", CERTIFICATE, "--key", KEY]
        if self.token:
            command += ["-H", f"Authorization: {self.token}"]
        return [*command, f"{'https' if CA else 'http'}://{self.endpoint}{path}"]

    def send(self, path: str, body: Json | str | None, *flags: str) -> Response:
        """Without a body, the request is a GET."""
        data = [] if body is None else ["--data-binary", "@-"]
        command = self.command(path, "-w", r"\n%{http_code} %{content_type}", *data, *flags)
        text = json.dumps(body) if isinstance(body, dict) else body
        output = subprocess.run(command, input=text or "", stdout=subprocess.PIPE, text=True, check=True).stdout
        text, _, trailer = output.rpartition("\n")
        status, _, content_type = trailer.partition(" ")
        return Response(int(status), content_type, text)

    def call(self, name: str, path: str, body: Json | str, *flags: str, volatile: tuple[str, ...] = ()) -> Json:
        """Records a response, and returns its last message. A relative path is below /v3/."""
        path = path if path.startswith("/") else f"/v3/{path}"
        return record(f"{path}: {name}", self.send(path, body, *flags), volatile)

    def call_until_ok(self, name: str, path: str, body: Json) -> Json:
        def attempt() -> Response | None:
            response = self.send(f"/v3/{path}", body)
            return response if response.status == 200 else None

        return record(f"/v3/{path}: {name}", wait_for(f"{path} to succeed", attempt), LAGGING)

    def malformed(self, name: str, path: str, body: str) -> None:
        """The message is the JSON parser's own."""
        self.call(name, path, body, volatile=("error", "message"))

    def authenticated(self, name: str, password: str) -> "Curl":
        response = Curl(self.endpoint).call(name, "auth/authenticate", {"name": name, "password": password})
        return Curl(self.endpoint, response["token"])

    @contextmanager
    def stream(self, path: str, *requests: Json) -> Iterator[Iterator[Json]]:
        """The messages of an HTTP/1.1 stream. Each must be one line in a chunk of its own."""
        body = "\n".join(json.dumps(request) for request in requests)
        command = self.command(f"/v3/{path}", "--http1.1", "--no-buffer", "--raw", "--data-binary", body)
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:

            def messages() -> Iterator[Json]:
                assert process.stdout
                while size := int(process.stdout.readline(), 16):
                    chunk = process.stdout.read(size + 2)[:size]
                    # etcd sends the newline after a large message separately.
                    if chunk != b"\n":
                        same("newlines inside a message", 0, chunk[:-1].count(b"\n"))
                        yield json.loads(chunk)

            try:
                yield messages()
            finally:
                process.kill()

    def websocket(self, path: str) -> "closing[websocket.WebSocket]":
        """Browsers cannot set headers, so the token is sent as a subprotocol."""
        socket = websocket.WebSocket(sslopt={"ca_certs": CA, "certfile": CERTIFICATE, "keyfile": KEY})
        socket.connect(  # type: ignore[no-untyped-call]
            f"{'wss' if CA else 'ws'}://{self.endpoint}/v3/{path}",
            timeout=TIMEOUT_SECONDS,
            subprotocols=["Bearer", self.token] if self.token else None,
            http_no_proxy=["*"],
        )
        return closing(socket)


def record(name: str, response: Response, volatile: tuple[str, ...] = ()) -> Json:
    try:
        messages: list[Json] = [json.loads(line) for line in response.text.splitlines()]
    except ValueError:
        sys.exit(f"FAIL {name}: not JSON: {response}")
    lines = [comparable(message, volatile) for message in messages]
    show(name, "\n".join([f"{response.status} {response.content_type}", *lines]))
    return messages[-1] if messages else {}


def record_events(name: str, messages: Iterator[Json], count: int) -> list[Json]:
    """Records events rather than messages, because a message may have the events of several revisions."""
    events: list[Json] = []
    while len(events) < count:
        result = next(messages)["result"]
        events += [{"watch_id": result.get("watch_id"), **event} for event in result["events"]]
    show(name, "\n".join(comparable(event) for event in events))
    return events


def keys(curl: Curl, peer: Curl) -> None:
    key = encode("curl/a")
    first = curl.call("create", "kv/put", pair("curl/a", "1"))["header"]["revision"]
    curl.call("previous pair", "kv/put", pair("curl/a", b"\x00\xfb\xff binary", prev_kv=True))
    found = peer.call("on another member", "kv/range", {"key": key})
    same("a binary value", encode(b"\x00\xfb\xff binary"), found["kvs"][0]["value"])
    curl.call("empty value", "kv/put", {"key": encode("curl/b")})
    curl.call("ignore_value", "kv/put", {"key": key, "ignore_value": True})
    curl.call("create", "kv/put", pair("curl/c", "3"))
    curl.call("missing key", "kv/range", {"key": encode("curl/missing")})
    curl.call("prefix", "kv/range", prefix("curl/"))
    curl.call("limit", "kv/range", prefix("curl/", limit=2, keys_only=True))
    curl.call("count", "kv/range", prefix("curl/", count_only=True))
    curl.call("serializable", "kv/range", {"key": key, "serializable": True}, volatile=LAGGING)
    curl.call("past", "kv/range", {"key": key, "revision": first})
    curl.call("previous pairs", "kv/deleterange", {"key": encode("curl/c"), "prev_kv": True})
    curl.call("missing key", "kv/deleterange", {"key": encode("curl/missing")})
    large = "x" * 1_400_000
    curl.call("large value", "kv/put", pair("curl/large", large))
    found = curl.send("/v3/kv/range", {"key": encode("curl/large")}).json()
    same("a large value", True, found["kvs"][0]["value"] == encode(large))
    curl.call("large value", "kv/deleterange", {"key": encode("curl/large")})


def encodings(curl: Curl) -> None:
    key, end = encode("curl/"), encode("curl0")
    curl.call("camel case", "kv/range", {"key": key, "rangeEnd": end, "keysOnly": True})
    curl.call("number as a string", "kv/range", prefix("curl/", limit="1"))
    curl.call("enums by name", "kv/range", prefix("curl/", sort_order="DESCEND", sort_target="KEY"))
    curl.call("enums by number", "kv/range", prefix("curl/", sort_order=2, sort_target=0))
    curl.call("unknown fields", "kv/range", prefix("curl/", retry=None, other={"a": [1]}, count_only=True))
    curl.call("null fields", "kv/range", prefix("curl/", limit=None, sort_order=None, count_only=True))
    curl.call("white space", "kv/range", f' \n{{ "key" :\t"{key}" }}\r\n')
    curl.call("no content type", "kv/range", {"key": key}, "-H", "Content-Type:")
    curl.call("JSON content type", "kv/range", {"key": key}, "-H", "Content-Type: application/json")
    curl.call("chunked body", "kv/range", {"key": key}, "--http1.1", "-H", "Transfer-Encoding: chunked")
    curl.call("HTTP/1.0", "kv/range", {"key": key}, "--http1.0", "--no-alpn")
    curl.call("metadata", "kv/range", {"key": key}, "-H", "Grpc-Metadata-hasleader: true", "-H", "Grpc-Timeout: 100S")
    curl.call("query string", "kv/range?unused=1", {"key": key})
    curl.call("old prefix", "/v3beta/kv/range", {"key": encode("curl/b")})
    curl.malformed("truncated", "kv/put", '{"key":')
    curl.malformed("not JSON", "kv/put", "key=a")
    curl.malformed("not an object", "kv/put", "[1]")
    curl.malformed("not base64", "kv/put", '{"key":"*"}')
    curl.malformed("wrong type", "kv/put", '{"key":1}')
    curl.malformed("not a number", "kv/range", '{"key":"YQ==","limit":"many"}')
    curl.malformed("number out of range", "kv/range", '{"key":"YQ==","limit":9223372036854775808}')
    curl.malformed("unknown enum name", "kv/range", '{"key":"YQ==","sort_order":"SIDEWAYS"}')
    show("unknown path", curl.send("/v3/kv/nothing", {}).status)
    show("GET", curl.send("/v3/kv/range", None).status)
    version = curl.send("/version", None).json()
    show("/version", [len(version[name].split(".")) for name in ("etcdserver", "etcdcluster")])


def transactions(curl: Curl) -> None:
    key = encode("curl/t")
    put, get = {"request_put": pair("curl/t", "1")}, {"request_range": {"key": key}}
    absent = {"key": key, "target": "CREATE", "create_revision": 0}
    create = {"compare": [absent], "success": [put, get], "failure": [get]}
    created = curl.call("create if absent", "kv/txn", create)
    same("the first transaction succeeds", True, created["succeeded"])
    same("false is omitted", False, "succeeded" in curl.call("not twice", "kv/txn", create))
    unchanged = {"key": key, "target": "MOD", "modRevision": created["header"]["revision"]}
    curl.call("camel case", "kv/txn", {"compare": [unchanged], "success": [{"requestPut": pair("curl/t", "2")}]})
    comparisons = [
        {"key": key, "target": "VALUE", "result": "NOT_EQUAL", "value": encode("1")},
        {"key": key, "target": "VERSION", "result": "GREATER", "version": "1"},
        {"key": key, "target": 4, "result": 0, "lease": 0},
    ]
    curl.call("every target", "kv/txn", {"compare": comparisons})
    nested = {"compare": comparisons, "success": [{"request_delete_range": {"key": key, "prev_kv": True}}]}
    curl.call("nested", "kv/txn", {"compare": [absent], "failure": [{"request_txn": nested}]})
    curl.call("empty", "kv/txn", {})
    curl.call("duplicate key", "kv/txn", {"success": [put, put]})
    curl.call("too many operations", "kv/txn", {"success": [get] * 129})


def errors(curl: Curl) -> None:
    key = encode("curl/k")
    curl.call("no key", "kv/put", {"value": encode("1")})
    curl.call("empty body", "kv/put", "")
    curl.call("unknown lease", "kv/put", pair("curl/k", "1", lease=1234))
    curl.call("missing key", "kv/put", {"key": key, "ignore_value": True})
    curl.call("too large for the log", "kv/put", pair("curl/k", "x" * 1_600_000))
    curl.call("too large for gRPC", "kv/put", pair("curl/k", "x" * 2_200_000))
    old = curl.call("create", "kv/put", pair("curl/k", "1"))["header"]["revision"]
    floor = curl.call("update", "kv/put", pair("curl/k", "2"))["header"]["revision"]
    curl.call("compact", "kv/compaction", {"revision": floor, "physical": True})
    curl.call("twice", "kv/compaction", {"revision": floor})
    curl.call("compacted", "kv/range", {"key": key, "revision": old})
    curl.call("future", "kv/range", {"key": key, "revision": "9223372036854775807"})
    with curl.stream("watch", {"create_request": {"key": key, "start_revision": old}}) as messages:
        show("watch of compacted history", comparable(next(messages)))
        # The header of this message has no revision in etcd.
        show("its cancellation", comparable(next(messages), ("header",)))


def leases(curl: Curl) -> None:
    largest = 2**63 - 1
    granted = curl.call("largest ID", "lease/grant", {"ID": largest, "TTL": 600})
    same("64 bits are exact", str(largest), granted["ID"])
    curl.call("ID as a string", "lease/grant", {"ID": "7", "TTL": "600"})
    curl.call("twice", "lease/grant", {"ID": 7, "TTL": 600})
    curl.call("TTL too large", "lease/grant", {"TTL": 10_000_000_000})
    curl.call("with a lease", "kv/put", pair("curl/leased", "1", lease=7))
    curl.call("with a lease", "kv/range", {"key": encode("curl/leased")})
    for path in ("lease/timetolive", "kv/lease/timetolive"):
        curl.call("keys", path, {"ID": 7, "keys": True}, volatile=REMAINING)
    curl.call("one renewal", "lease/keepalive", {"ID": 7}, volatile=LAGGING)
    curl.call("two renewals", "lease/keepalive", '{"ID":7}\n{"ID":7}', volatile=LAGGING)
    curl.call("largest ID", "kv/lease/revoke", {"ID": str(largest)})
    for path in ("lease/leases", "kv/lease/leases"):
        curl.call("empty body", path, "", volatile=LAGGING)
    with curl.websocket("lease/keepalive") as socket:
        for _ in range(2):
            socket.send(json.dumps({"ID": 7}))
            show("renewal over WebSocket", comparable(json.loads(socket.recv()), LAGGING))
    curl.call("with a key", "lease/revoke", {"ID": 7})
    curl.call("twice", "lease/revoke", {"ID": 7})
    curl.call("revoked", "lease/keepalive", {"ID": 7}, volatile=LAGGING)
    curl.call("revoked", "lease/timetolive", {"ID": 7}, volatile=LAGGING)
    curl.call("generated ID", "lease/grant", {"TTL": 600})


def watches(curl: Curl, peer: Curl) -> None:
    with curl.stream("watch", {"create_request": prefix("curl/w/", prev_kv=True)}) as messages:
        show("watch", comparable(next(messages)))
        peer.call("create", "kv/put", pair("curl/w/a", "1"))
        show("one whole message", comparable(next(messages)))
        peer.call("update", "kv/put", pair("curl/w/a", "2"))
        peer.call("delete", "kv/deleterange", {"key": encode("curl/w/a")})
        events = record_events("new events", messages, 2)
    start = events[0]["kv"]["create_revision"]
    past = prefix("curl/w/", startRevision=start, filters=["NOPUT"], watch_id=5)
    with peer.stream("watch", {"createRequest": past}) as messages:
        show("watch with a filter", comparable(next(messages)))
        record_events("past events", messages, 1)
    with curl.stream("watch", {"create_request": {"key": encode("b"), "range_end": encode("a")}}) as messages:
        show("watch of an empty range", comparable(next(messages)))
    with curl.websocket("watch") as socket:

        def exchange(name: str, request: Json) -> None:
            socket.send(json.dumps(request))
            show(f"WebSocket: {name}", comparable(json.loads(socket.recv())))

        exchange("first watch", {"create_request": {"key": encode("curl/w/a")}})
        exchange("second watch", {"create_request": {"key": encode("curl/w/b")}})
        exchange("cancel the first", {"cancel_request": {"watch_id": 0}})
        curl.call("unwatched", "kv/put", pair("curl/w/a", "3"))
        curl.call("watched", "kv/put", pair("curl/w/b", "4"))
        record_events("WebSocket: events", (json.loads(text) for text in iter(socket.recv, "")), 1)
        exchange("progress", {"progress_request": {}})


def locks_and_elections(curl: Curl, peer: Curl) -> None:
    curl.call("for a lock", "lease/grant", {"ID": 8, "TTL": 600})
    lock = curl.call("free", "lock/lock", {"name": encode("curl/lock"), "lease": 8})
    curl.call("unknown lease", "lock/lock", {"name": encode("curl/lock"), "lease": 1234})
    curl.call("held", "lock/unlock", {"key": lock["key"]})
    name = encode("curl/election")
    curl.call("no leader", "election/leader", {"name": name})
    leader = curl.call("first", "election/campaign", {"name": name, "lease": 8, "value": encode("1")})["leader"]
    peer.call("elected", "election/leader", {"name": name})
    with peer.stream("election/observe", {"name": name}) as messages:
        show("observe", comparable(next(messages)))
        curl.call("leader", "election/proclaim", {"leader": leader, "value": encode("2")})
        show("observe a proclamation", comparable(next(messages)))
    curl.call("no leader field", "election/proclaim", {"value": encode("3")})
    curl.call("leader", "election/resign", {"leader": leader})
    curl.call("resigned", "election/proclaim", {"leader": leader, "value": encode("3")})


def maintenance(curl: Curl) -> None:
    status = curl.send("/v3/maintenance/status", {}).json()
    fields = ("header", "version", "dbSize", "dbSizeInUse", "leader", "raftIndex", "raftTerm", "raftAppliedIndex")
    show("types of the status", [type(status[field]).__name__ for field in fields])
    curl.call("list", "maintenance/alarm", {"action": "GET"})
    curl.call("deactivate", "maintenance/alarm", {"action": "DEACTIVATE", "alarm": "NOSPACE", "memberID": 1})
    curl.call("whole store", "maintenance/hash", {})
    curl.call("online", "maintenance/defragment", {})
    curl.call("invalid version", "maintenance/downgrade", {"action": "VALIDATE", "version": "none"})
    pieces = [json.loads(line)["result"] for line in curl.send("/v3/maintenance/snapshot", {}).text.splitlines()]
    blobs = [base64.b64decode(piece["blob"]) for piece in pieces]
    show("snapshot: every piece has data, and nothing remains", [all(blobs), "remaining_bytes" not in pieces[-1]])


def authentication(curl: Curl) -> None:
    if curl.token:
        with paused():
            curl.call("to start as the other clusters do", "auth/disable", {})
            curl = Curl(curl.endpoint)
            curl.call("root", "auth/user/delete", {"name": "root"})
            curl.call("root", "auth/role/delete", {"role": "root"})
    curl.call("disabled", "auth/status", {})
    curl.call("disabled", "auth/authenticate", {"name": "root", "password": "secret"})
    curl.call("without root", "auth/enable", {})
    for name in ("root", "alice"):
        curl.call(name, "auth/user/add", {"name": name, "password": "secret"})
        curl.call(name, "auth/role/add", {"name": name})
        curl.call(name, "auth/user/grant", {"user": name, "role": name})
    curl.call("twice", "auth/user/add", {"name": "alice", "password": "secret"})
    curl.call("no password", "auth/user/add", {"name": "bob", "options": {"no_password": True}})
    curl.call("prefix", "auth/role/grant", {"name": "alice", "perm": prefix("alice/", permType="READWRITE")})
    curl.call("key", "auth/role/grant", {"name": "alice", "perm": {"key": encode("shared")}})
    curl.call("alice", "auth/user/changepw", {"name": "alice", "password": "other"})
    curl.call("alice", "auth/user/get", {"name": "alice"})
    curl.call("unknown", "auth/user/get", {"name": "nobody"})
    curl.call("alice", "auth/role/get", {"role": "alice"})
    curl.call("all", "auth/user/list", {})
    curl.call("all", "auth/role/list", {})
    curl.call("with root", "auth/enable", {})
    tokens(curl)
    root = curl.authenticated("root", "secret")
    root.call("enabled", "auth/status", {})
    root.call("key", "auth/role/revoke", {"role": "alice", "key": encode("shared")})
    root.call("alice", "auth/user/revoke", {"name": "alice", "role": "alice"})
    root.call("alice", "auth/role/delete", {"role": "alice"})
    root.call("alice", "auth/user/delete", {"name": "alice"})
    root.call("as root", "auth/disable", {})


def tokens(anonymous: Curl) -> None:
    anonymous.call("wrong password", "auth/authenticate", {"name": "alice", "password": "secret"})
    anonymous.call("no token", "kv/put", pair("alice/a", "1"))
    Curl(anonymous.endpoint, "invalid.1").call("invalid token", "kv/put", pair("alice/a", "1"))
    alice = anonymous.authenticated("alice", "other")
    created = alice.call("permitted", "kv/put", pair("alice/a", "1"))
    alice.call("not permitted", "kv/put", pair("shared", "1"))
    alice.call("not root", "auth/user/list", {})
    alice.call("error in a stream", "maintenance/snapshot", {})
    with alice.stream("watch", {"create_request": {"key": encode("curl/a")}}) as messages:
        show("watch without permission", comparable(next(messages), ("header",)))
    # etcd 3.5 does not recognize the token of a WebSocket, so there is nothing to compare with.
    if "SINEW" not in os.environ:
        return
    with alice.websocket("watch") as socket:
        socket.send(json.dumps({"create_request": prefix("alice/", start_revision=created["header"]["revision"])}))
        same("a WebSocket with a token is refused", False, "canceled" in json.loads(socket.recv())["result"])
        same("its event", encode("alice/a"), json.loads(socket.recv())["result"]["events"][0]["kv"]["key"])


def members(curls: list[Curl]) -> None:
    curl = curls[0]
    first, second = ([f"http://127.0.0.1:{port}"] for port in os.environ["UNUSED_PORTS"].split(","))
    same("three members", 3, len(curl.call("all", "cluster/member/list", {})["members"]))
    curl.call("invalid URL", "cluster/member/add", {"peerURLs": ["nonsense"]})
    # etcd refuses new members until it has been connected to its peers for five seconds.
    new = curl.call_until_ok("learner", "cluster/member/add", {"peerURLs": first, "isLearner": True})["member"]["ID"]
    curl.call("unknown", "cluster/member/update", {"ID": 1234, "peerURLs": second})
    curl.call("unknown", "cluster/member/promote", {"ID": 1234})
    # etcd 3.5 forgets that the updated member is a learner.
    curl.call("learner", "cluster/member/update", {"ID": new, "peerURLs": second}, volatile=("members",))
    curl.call_until_ok("learner", "cluster/member/remove", {"ID": new})

    def transfer() -> Response | None:
        statuses = [each.send("/v3/maintenance/status", {}).json() for each in curls]
        ids = [status["header"]["member_id"] for status in statuses]
        if statuses[0].get("leader") not in ids:
            return None
        leader = ids.index(statuses[0]["leader"])
        response = curls[leader].send("/v3/maintenance/transfer-leadership", {"targetID": ids[leader - 1]})
        return response if response.status == 200 else None

    record("/v3/maintenance/transfer-leadership", wait_for("a leadership transfer", transfer))


def main() -> None:
    anonymous = [Curl(endpoint) for endpoint in sys.argv[1].split(",")]
    with paused():
        curl, peer = (each.authenticated(USER, PASSWORD) if USER and PASSWORD else each for each in anonymous[:2])
    keys(curl, peer)
    encodings(curl)
    transactions(curl)
    errors(curl)
    leases(curl)
    watches(curl, peer)
    locks_and_elections(curl, peer)
    maintenance(curl)
    authentication(curl)
    members(anonymous)


if __name__ == "__main__":
    main()
