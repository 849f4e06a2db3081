"""A stand-in for the kubelet: runs containers as local processes, restarts those that exit, and evaluates probes.

Commands and variables are used as rendered, except that host names, ports and mount paths are replaced with local ones.
The environment names the binary (SINEW), an empty directory (DATA) and three free ports (PORTS, comma separated).
"""

import json
import os
import re
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from threading import Event, Lock, Thread
from typing import Any

from transcript import TIMEOUT_SECONDS, same

Object = dict[str, Any]

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
DATA = Path(os.environ["DATA"])
SINEW = Path(os.environ["SINEW"]).resolve()
PORTS = dict(zip((2379, 2380, 2381), map(int, os.environ["PORTS"].split(",")), strict=True))
RESTART_BACKOFF_SECONDS = 0.5

_containers: list["Container"] = []


def dockerfile(instruction: str) -> list[str]:
    """The arguments of ENTRYPOINT or CMD."""
    text = (DEPLOY / "Dockerfile").read_text().replace("\\\n", "")
    (arguments,) = re.findall(rf"^{instruction} (.*)", text, re.MULTILINE)
    return list(json.loads(arguments))


@contextmanager
def machine() -> Iterator[None]:
    """Kills all containers at the end, and prints their logs after a failure."""
    (DATA / "bin").mkdir(parents=True, exist_ok=True)
    (DATA / "bin/sinew").symlink_to(SINEW)
    try:
        yield
    except BaseException:
        for container in {each.name: each for each in _containers}.values():
            print(f"--- {container.name}\n{container.log()[-3000:]}", file=sys.stderr)
        raise
    finally:
        while _containers:
            _containers.pop().kill()
        (DATA / "bin/sinew").unlink()


class Container:
    """A process with its own loopback address. `names` maps host names and mount paths to local ones."""

    def __init__(
        self, name: str, address: str, names: Mapping[str, str], launch: Callable[[], tuple[list[str], dict[str, str]]]
    ) -> None:
        self.name, self.address = name, address
        self.exit_codes: list[int] = []
        ports = {f":{port}": f":{local}" for port, local in PORTS.items()}
        self._names = {**names, **ports, "0.0.0.0": address, "127.0.0.1": address}
        self._launch = launch
        self._log = DATA / f"{name}.{uuid.uuid4()}.log"
        self._stopped, self._lock = Event(), Lock()
        self._start()
        _containers.append(self)
        Thread(target=self._supervise, daemon=True).start()

    def execute(self, *command: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Like `kubectl exec`."""
        local = self._command(command)
        return subprocess.run(local, env=self._env, input=stdin, capture_output=True, timeout=2 * TIMEOUT_SECONDS)

    def run(self, *command: str, stdin: bytes = b"") -> bytes:
        """Executes a command that must succeed, and returns its output."""
        result = self.execute(*command, stdin=stdin)
        if result.returncode != 0:
            sys.exit(f"FAIL {' '.join(command)} in {self.name}: {result.stderr.decode()}")
        return result.stdout

    def responds(self, port: int, path: str, timeout: float) -> bool:
        connection = HTTPConnection(self.address, PORTS[port], timeout=timeout)
        try:
            connection.request("GET", path)
            return 200 <= connection.getresponse().status < 400
        except (OSError, HTTPException):
            return False
        finally:
            connection.close()

    def log(self) -> str:
        return self._log.read_text()

    def stop(self) -> int:
        """Sends SIGTERM, and returns the exit code."""
        with self._lock:
            self._stopped.set()
        self._process.terminate()
        return self._process.wait(TIMEOUT_SECONDS)

    def kill(self) -> None:
        with self._lock:
            self._stopped.set()
        self._process.kill()
        self._process.wait()

    def _localize(self, text: str) -> str:
        return re.sub("|".join(map(re.escape, self._names)), lambda found: self._names[found[0]], text)

    def _command(self, command: Sequence[str]) -> list[str]:
        # tini only forwards signals.
        return [self._localize(part) for part in (command[2:] if command[0] == "tini" else command)]

    def _start(self) -> None:
        command, variables = self._launch()
        path = f"{DATA / 'bin'}:{os.defpath}"
        self._env = {"PATH": path, **{name: self._localize(value) for name, value in variables.items()}}
        with self._log.open("a") as log:
            self._process = subprocess.Popen(self._command(command), env=self._env, stdout=log, stderr=log)

    def _supervise(self) -> None:
        while not self._stopped.wait(RESTART_BACKOFF_SECONDS):
            with self._lock:
                if not self._stopped.is_set() and (code := self._process.poll()) is not None:
                    self.exit_codes.append(code)
                    self._start()


class Pod(Container):
    """A pod with one container. Secrets and ConfigMaps are directories, with one file for each key."""

    def __init__(self, name: str, template: Object, address: str, hosts: Mapping[str, str], zone: str) -> None:
        self.template = template
        (self._spec,) = template["spec"]["containers"]
        same("hooks, which could drain a node and are not simulated", None, self._spec.get("lifecycle"))
        same("service links, which are not simulated", False, template["spec"]["enableServiceLinks"])
        uid = str(uuid.uuid4())
        self._fields = {
            "metadata.name": name,
            "metadata.uid": uid,
            "metadata.labels['topology.kubernetes.io/zone']": zone,
        }
        volumes = {volume["name"]: volume for volume in template["spec"]["volumes"]}
        names = dict(hosts)
        for mount in self._spec["volumeMounts"]:
            match volumes.get(mount["name"]):
                case None:
                    path = DATA / "claims" / f"{mount['name']}-{name}"
                case {"persistentVolumeClaim": {"claimName": claim}}:
                    path = DATA / "claims" / claim
                case {"secret": {"secretName": secret}}:
                    path = DATA / "secrets" / secret
                case _:
                    path = DATA / "scratch" / uid
            path.mkdir(parents=True, exist_ok=True)
            names[mount["mountPath"]] = str(path)
        super().__init__(name, address, names, self._resolve)

    def probe(self, kind: str) -> bool:
        """Evaluates the startup, liveness or readiness probe."""
        probe = self._spec[f"{kind}Probe"]
        if "exec" in probe:
            return self.execute(*probe["exec"]["command"]).returncode == 0
        ports = {port["name"]: port["containerPort"] for port in self._spec["ports"]}
        return self.responds(ports[probe["httpGet"]["port"]], probe["httpGet"]["path"], probe["timeoutSeconds"])

    def _resolve(self) -> tuple[list[str], dict[str, str]]:
        """The command and its variables. As in Kubernetes, they are evaluated at every start."""
        variables: dict[str, str] = {}

        def expand(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)

        for source in self._spec.get("envFrom", []):
            secret = DATA / "secrets" / source["secretRef"]["name"]
            variables |= {key.name: key.read_text() for key in secret.iterdir()}
        for variable in self._spec["env"]:
            match variable.get("valueFrom"):
                case {"fieldRef": {"fieldPath": field}}:
                    value = self._fields[field]
                case {"secretKeyRef": {"name": name, "key": key}}:
                    value = (DATA / "secrets" / name / key).read_text()
                case {"configMapKeyRef": {"name": name, "key": key}}:
                    value = (DATA / "configmaps" / name / key).read_text()
                case _:
                    value = expand(variable["value"])
            variables[variable["name"]] = value
        command = self._spec.get("command", dockerfile("ENTRYPOINT")) + self._spec.get("args", [])
        return list(map(expand, command)), variables


def store(directory: str, data: Mapping[str, str]) -> None:
    """Creates or updates a Secret or a ConfigMap."""
    (DATA / directory).mkdir(parents=True, exist_ok=True)
    for key, value in data.items():
        draft = DATA / directory / ".draft"
        draft.write_text(value)
        draft.replace(DATA / directory / key)
