"""A release of the Helm chart: renders it with the program in HELM, and stands in for the StatefulSet controller."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import yaml

from kubelet import DATA, DEPLOY, Object, Pod, store
from transcript import TIMEOUT_SECONDS, same, wait_for

NAMESPACE = "store"
ROOT_PASSWORD = "chart"
ADDRESSES = [f"127.0.33.{number}" for number in range(1, 6)]
ZONES = "abcab"


def helm(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [os.environ["HELM"], *arguments, f"--namespace={NAMESPACE}", str(DEPLOY / "helm/sinew")]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)


class Release:
    """The rendered objects by kind, and the running pods by ordinal."""

    def __init__(self, name: str, *values: str) -> None:
        self.name = name
        self.pods: dict[int, Pod] = {}
        self.flags = [f"--command-timeout={TIMEOUT_SECONDS}s", f"--dial-timeout={TIMEOUT_SECONDS}s"]
        self._values: list[str] = []
        self.render(*values)

    def render(self, *values: str) -> None:
        """Updates the objects, as `helm upgrade --reuse-values` does."""
        self._values += [f"--set={value}" for value in values]
        result = helm("template", self.name, *self._values)
        same(f"the exit code of helm template ({result.stderr})", 0, result.returncode)
        objects: list[Object] = list(yaml.safe_load_all(result.stdout))
        self.objects = {each["kind"]: each for each in objects}
        store(f"configmaps/{self.objects['ConfigMap']['metadata']['name']}", self.objects["ConfigMap"]["data"])
        self.spec: Object = self.objects["StatefulSet"]["spec"]
        services = {each["metadata"]["name"]: each["spec"] for each in objects if each["kind"] == "Service"}
        same("DNS for unready pods", True, services[self.spec["serviceName"]]["publishNotReadyAddresses"])
        domain = f"{self.spec['serviceName']}.{NAMESPACE}.svc.cluster.local"
        self.hosts = {f"{self.name}-{ordinal}.{domain}": address for ordinal, address in enumerate(ADDRESSES)}

    def upgrade(self, *values: str) -> None:
        """Renders the chart, scales, and replaces the outdated pods one at a time."""
        self.render(*values)
        self.scale(self.spec["replicas"])
        for ordinal in sorted(self.pods, reverse=True):
            if self.pods[ordinal].template != self.spec["template"]:
                same("the exit code after SIGTERM", 0, self.pods.pop(ordinal).stop())
                self.start(ordinal)
                self.wait_until_ready()

    def scale(self, replicas: int) -> None:
        """Like `kubectl scale`."""
        self.stop(*(ordinal for ordinal in self.pods if ordinal >= replicas))
        self.start(*(ordinal for ordinal in range(replicas) if ordinal not in self.pods))
        self.wait_until_ready()

    def start(self, *ordinals: int) -> None:
        for ordinal in ordinals:
            name = f"{self.name}-{ordinal}"
            self.pods[ordinal] = Pod(name, self.spec["template"], ADDRESSES[ordinal], self.hosts, ZONES[ordinal])

    def stop(self, *ordinals: int) -> None:
        for ordinal in ordinals:
            self.pods.pop(ordinal).stop()

    def volume(self, ordinal: int) -> Path:
        return DATA / "claims" / f"data-{self.name}-{ordinal}"

    def lose_volume(self, ordinal: int) -> None:
        self.pods.pop(ordinal).kill()
        shutil.rmtree(self.volume(ordinal))

    def wait_until_ready(self) -> None:
        kinds = ("startup", "liveness", "readiness")
        wait_for("all probes", lambda: all(pod.probe(kind) for pod in self.pods.values() for kind in kinds))

    def wait_for_log(self, ordinal: int, text: str) -> None:
        wait_for(f"pod {ordinal} to log {text!r}", lambda: text in self.pods[ordinal].log())

    def authenticate(self) -> None:
        self.flags.append(f"--user=root:{ROOT_PASSWORD}")

    def sinew(self, *arguments: str, ordinal: int = 2) -> str:
        return self.pods[ordinal].run("sinew", *arguments, *self.flags).decode()

    def nodes(self, *flags: str) -> list[Object]:
        listing = json.loads(self.sinew("node", "list", "-w", "json", *flags))
        return sorted(listing["nodes"], key=lambda node: node["name"])

    def settle(self) -> list[str]:
        """Waits until exactly the running pods serve and hold replicas, and returns their member IDs."""
        expected = [(pod.name, "serving", ZONES[ordinal], True) for ordinal, pod in sorted(self.pods.items())]

        def ids() -> list[str]:
            nodes = self.nodes("--wait")
            found = [(node["name"], node["state"], node["zone"], node["replicas"] > 0) for node in nodes]
            return [node["id"] for node in nodes] if found == expected else []

        return wait_for(f"the nodes {expected}", ids)
