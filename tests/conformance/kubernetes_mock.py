"""A read-only mock of the Kubernetes API, with enough of it for Helm's `lookup` and `--dry-run=server`."""

import json
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

Object = dict[str, Any]

NAMESPACE = "store"
KINDS = {
    "v1": ["ConfigMap", "PersistentVolumeClaim", "Pod", "Secret", "Service"],
    "apps/v1": ["Deployment", "StatefulSet"],
    "networking.k8s.io/v1": ["NetworkPolicy"],
    "policy/v1": ["PodDisruptionBudget"],
}


def responses(objects: list[Object]) -> dict[str, Object]:
    """The response to each path that exists."""
    groups = [
        {"name": version.split("/")[0], "versions": [{"groupVersion": version, "version": "v1"}]}
        for version in KINDS
        if version != "v1"
    ]
    found: dict[str, Object] = {
        "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "apiVersion": "v1", "groups": groups},
    }
    for version, kinds in KINDS.items():
        prefix = "/api/v1" if version == "v1" else f"/apis/{version}"
        resources = []
        for kind in kinds:
            plural = f"{kind.lower()}s".replace("ys", "ies")
            resources.append({"name": plural, "kind": kind, "namespaced": True, "verbs": ["get", "list"]})
            items = [each for each in objects if each["kind"] == kind]
            path = f"{prefix}/namespaces/{NAMESPACE}/{plural}"
            found[path] = {"kind": f"{kind}List", "apiVersion": version, "items": items}
            found |= {f"{path}/{each['metadata']['name']}": each for each in items}
        found[prefix] = {"kind": "APIResourceList", "groupVersion": version, "resources": resources}
    return found


@contextmanager
def api_server(objects: list[Object]) -> Iterator[Path]:
    """Serves these objects, and yields a kubeconfig file that leads to them."""
    found = responses(objects)
    missing = {"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "NotFound", "code": 404}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = urlsplit(self.path).path
            self.send_response(200 if path in found else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(found.get(path, missing)).encode())

        def log_message(self, *_: object) -> None:
            """Requests are not logged."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, tempfile.TemporaryDirectory() as directory:
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "mock",
            "contexts": [{"name": "mock", "context": {"cluster": "mock"}}],
            "clusters": [{"name": "mock", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
        }
        kubeconfig = Path(directory) / "config"
        kubeconfig.touch(mode=0o600)
        kubeconfig.write_text(json.dumps(config))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield kubeconfig
        finally:
            server.shutdown()
