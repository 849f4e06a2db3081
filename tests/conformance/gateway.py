"""The JSON gateway's encoding, and a small client for scripts that only need to read and write a store."""

import base64
import http.client
import json
from collections.abc import Iterator
from typing import Any

from transcript import TIMEOUT_SECONDS, wait_for

Json = dict[str, Any]

# gRPC status codes.
FAILED_PRECONDITION = 9
# After these a request may or may not have been applied: Unknown, DeadlineExceeded, Internal and Unavailable.
TRANSIENT = (2, 4, 13, 14)

# Fields that differ between any two clusters, or between runs.
VOLATILE = ("raft_term", "token", "hash", "authRevision")


def encode(data: str | bytes) -> str:
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


def pair(key: str | bytes, value: str | bytes, **more: object) -> Json:
    """The body of a put."""
    return {"key": encode(key), "value": encode(value), **more}


def prefix(text: str, **more: object) -> Json:
    """The range of the keys that start with `text`."""
    end = text[:-1] + chr(ord(text[-1]) + 1) if text else "\0"
    return {"key": encode(text or "\0"), "range_end": encode(end), **more}


def comparable(value: object, volatile: tuple[str, ...] = ()) -> str:
    """One line of JSON with sorted fields. Of a volatile field only the type is kept."""

    def normalize(name: str, item: object) -> object:
        if name in VOLATILE or name in volatile:
            return f"<{type(item).__name__}>"
        if isinstance(item, dict):
            return {field: normalize(field, inner) for field, inner in item.items()}
        if isinstance(item, list):
            # Members are listed by their random identifiers.
            ordered = sorted(item, key=lambda member: member.get("name", "")) if name == "members" else item
            return [normalize("", inner) for inner in ordered]
        return item

    return json.dumps(normalize("", value), sort_keys=True, separators=(",", ":"))


class CallError(Exception):
    """An error response, or a broken connection, which has the code Unavailable."""

    def __init__(self, path: str, code: int, message: str) -> None:
        super().__init__(f"{path}: code {code}: {message}")
        self.code = code


class Store:
    """One keep-alive connection to a member, without TLS."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self.headers: dict[str, str] = {}
        self.connection = http.client.HTTPConnection(endpoint, timeout=TIMEOUT_SECONDS)

    def call_once(self, path: str, body: Json) -> Json:
        try:
            self.connection.request("POST", f"/v3/{path}", json.dumps(body).encode(), self.headers)
            response = self.connection.getresponse()
            text = response.read()
        except (OSError, http.client.HTTPException) as error:
            self.connection.close()
            raise CallError(path, 14, repr(error)) from error
        result: Json = json.loads(text)
        if response.status != http.HTTPStatus.OK:
            raise CallError(path, result["code"], result["message"])
        return result

    def call(self, path: str, body: Json | None = None) -> Json:
        """Retries transient errors, so the request must be safe to repeat."""
        failures: list[CallError] = []

        def attempt() -> list[Json]:
            try:
                return [self.call_once(path, body or {})]
            except CallError as error:
                if failures and error.code == FAILED_PRECONDITION:
                    # The user, role or lease exists, because an earlier attempt was applied.
                    return [{}]
                if error.code not in TRANSIENT:
                    raise
                if not failures:
                    print(f"    retrying after {error}", flush=True)
                failures.append(error)
                return []

        return wait_for(f"{path} at {self.endpoint}", attempt)[0]

    def authenticate(self, name: str, password: str) -> "Store":
        self.headers = {}
        self.headers = {"Authorization": self.call("auth/authenticate", {"name": name, "password": password})["token"]}
        return self

    def add_user(self, name: str, password: str, permissions: list[Json]) -> None:
        """Adds a user, with a role of the same name."""
        self.call("auth/role/add", {"name": name})
        for permission in permissions:
            self.call("auth/role/grant", {"name": name, "perm": permission})
        self.call("auth/user/add", {"name": name, "password": password})
        self.call("auth/user/grant", {"user": name, "role": name})

    def events(self, first: int, last: int) -> Iterator[Json]:
        """The events of all keys from revision `first` to revision `last`, which must have one."""
        connection = http.client.HTTPConnection(self.endpoint, timeout=TIMEOUT_SECONDS)
        request = {"create_request": prefix("", start_revision=first)}
        connection.request("POST", "/v3/watch", json.dumps(request).encode(), self.headers)
        try:
            for line in connection.getresponse():
                message = json.loads(line)
                if "result" not in message or message["result"].get("canceled"):
                    break
                events = message["result"].get("events", [])
                yield from (event for event in events if int(event["kv"]["mod_revision"]) <= last)
                if events and int(events[-1]["kv"]["mod_revision"]) >= last:
                    return
            raise CallError("watch", 2, f"the stream from revision {first} ended before revision {last}")
        finally:
            connection.close()
