"""Checks the objects that the Helm chart renders, with the programs in HELM and SINEW.

tests/containers/chart.sh runs the chart in a cluster, and covers what depends on existing objects. Only the join token
is checked here, against a mock of the API server.
"""

import base64
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from kubernetes_mock import api_server
from transcript import TIMEOUT_SECONDS, same

Object = dict[str, Any]

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy/helm/sinew"
ARCHIVE = "backup.enabled=true,backup.url=/backups"
# The prefix of each pod's own values.
PODS = {"StatefulSet/sinew": "", "Deployment/sinew-backup": "backup.", "Deployment/sinew-migrate": "standby."}
# With every new value in use, and only one value of each group set.
EVERYTHING = [
    ARCHIVE,
    "restore.from=/backups,tls.generate=true,tls.clientCertAuth=true,auth.rootPasswordSecret=root,zones.enabled=true",
    "serviceAccount.create=true,podMonitor.enabled=true,prometheusRule.enabled=true,service.type=NodePort",
    "commonLabels.team=a,podLabels.tier=b,autoCompactionRetention=1h,standby.from=source:2379,updateGuard=true",
    "metricsFrom[0].namespaceSelector.matchLabels.team=monitoring",
]


def helm(command: str, *values: str, chart: Path = CHART) -> subprocess.CompletedProcess[str]:
    if not command.startswith("package"):
        # Without a cluster, the chart needs a join token. A later value can clear it.
        values = ("joinTokenSecret=join", *values)
    arguments = [os.environ["HELM"], *command.split(), str(chart), *(f"--set={value}" for value in values)]
    return subprocess.run([*arguments, "--namespace=store"], capture_output=True, text=True, timeout=TIMEOUT_SECONDS)


def render(*values: str, command: str = "template sinew", chart: Path = CHART) -> dict[str, Object]:
    """The objects by KIND/NAME."""
    result = helm(command, *values, chart=chart)
    same(f"the exit code of helm {command} ({result.stderr})", 0, result.returncode)
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in yaml.safe_load_all(result.stdout) if each}


def pod(objects: dict[str, Object], owner: str = "StatefulSet/sinew") -> Object:
    spec: Object = objects[owner]["spec"]["template"]["spec"]
    return spec


def flag(container: Object, name: str) -> list[str]:
    return [each.split("=", 1)[1] for each in container["args"] if each.startswith(f"--{name}=")]


def node(*values: str) -> Object:
    container: Object = pod(render(*values))["containers"][0]
    return container


def lint() -> None:
    others = "maintenance=true,tls.secretName=tls,tls.issuerRef.name=ca,antiAffinity=required"
    for values in (["joinTokenSecret="], EVERYTHING, [others]):
        result = helm("lint --strict", *values)
        same(f"the exit code of helm lint ({result.stdout})", 0, result.returncode)
    for value in (
        "replicas=2",
        "replicaCount=5",
        "partitions=3",
        "replicationFactor=5",
        "tls.clientCertAuth=true",
        "tls.generate=true,tls.secretName=tls",
        "quota=4Gi,extraArgs={--quota-backend-bytes=1}",
        "scratch.className=fast",
        "joinTokenSecret=",
        "joinTokenSecret=,restore.from=/backups",
        "podMonitor.enabled=true",
        "restore.from=/backups,extraArgs={--join-token=a}",
        "restore.toTime=10m",
        "restore.toTime=10m,restore.toRevision=5,restore.from=/backups",
    ):
        result = helm("template sinew", value)
        same(f"the refusal of {value}", (1, True), (result.returncode, value.split("=")[0] in result.stderr))


def defaults() -> None:
    objects = render()
    same("a second rendering", objects, render())
    same("DNS for unready pods", True, objects["Service/sinew-peers"]["spec"]["publishNotReadyAddresses"])
    container = pod(objects)["containers"][0]
    version = subprocess.check_output([os.environ["SINEW"], "serve", "--version"], text=True).split()[-1]
    same("the image's tag", version, container["image"].split(":")[-1])
    same("the pause before a stop", ["sleep", "5"], container["lifecycle"]["preStop"]["exec"]["command"])
    required = {"name": "SINEW_REQUIRE_AUTH", "value": "true"}
    same("authentication by default", False, required in container["env"])
    same("authentication with a password", True, required in node("auth.rootPasswordSecret=root")["env"])
    same("automatic partitions", ["auto"], flag(node("partitions=auto"), "partitions"))
    for replicas in (1, 5):
        same(f"the pods of {replicas} replicas", pod(objects), pod(render(f"replicas={replicas}")))


def space() -> None:
    for value, expected in (
        ("storage.size=16Gi", ["8089934592"]),
        ("storage.size=1.5T", ["749500000000"]),
        ("storage.size=500Mi", ["2147483648"]),
        ("quota=1Gi", ["1073741824"]),
        ("extraArgs={--quota-backend-bytes=7}", ["7"]),
        ("extraEnv[0].name=ETCD_QUOTA_BACKEND_BYTES", []),
    ):
        same(f"the quota with {value}", expected, flag(node(value), "quota-backend-bytes"))
    for value, expected in (
        ("replicas=3", []),
        ("autoCompactionRetention=1h", ["1h"]),
        ("extraArgs={--auto-compaction-retention=2h}", ["2h"]),
    ):
        same(f"the retention with {value}", expected, flag(node(value), "auto-compaction-retention"))
        notes = helm("install sinew --dry-run=client", value).stdout
        same(f"the warning with {value}", not expected, "All history is kept" in notes)


def update_guard(objects: dict[str, Object]) -> None:
    pods = objects["StatefulSet/sinew"]["spec"]["selector"]
    policy, binding = (objects[f"ValidatingAdmissionPolicy{suffix}/sinew.store"]["spec"] for suffix in ("", "Binding"))
    same("the pods that the update guard protects", pods, policy["matchConstraints"]["objectSelector"])
    same("the pods that it waits for", pods, binding["paramRef"]["selector"])
    same("the policy of its binding", "sinew.store", binding["policyName"])
    for without in (render(), render("updateGuard=true", command="template sinew --kube-version=1.29")):
        same("the objects of the guard", [], [name for name in without if "Admission" in name])


def unknown_flags(arguments: list[str]) -> set[str]:
    command = [os.environ["SINEW"], *(each for each in arguments if not each.startswith("--")), "--help"]
    known = re.findall("--[-a-z]+", subprocess.check_output(command, text=True))
    return {each.split("=")[0] for each in arguments if each.startswith("--")} - set(known)


def pods(objects: dict[str, Object]) -> None:
    same("a planted flag", {"--planted"}, unknown_flags(["serve", "--name=a", "--planted=1"]))
    same("the common label", {"a"}, {each["metadata"]["labels"].get("team") for each in objects.values()})
    for owner in PODS:
        labels = {**objects[owner]["spec"]["selector"]["matchLabels"], "team": "a", "tier": "b"}
        same(f"the labels of {owner}", labels, objects[owner]["spec"]["template"]["metadata"]["labels"])
        spec = pod(objects, owner)
        same("its account", True, f"ServiceAccount/{spec['serviceAccountName']}" in objects)
        same("its credentials", True, any(each["name"] == "SINEW_USER" for each in spec["containers"][0]["env"]))
        volumes = {"data", *(each["name"] for each in spec["volumes"])}
        for container in spec["containers"]:
            same("its unknown flags", set(), unknown_flags(container["args"]))
            same("its unknown volumes", set(), {each["name"] for each in container["volumeMounts"]} - volumes)
    affinity = pod(render("affinity.nodeAffinity.a=b"))["affinity"]
    same("an added affinity", {"nodeAffinity", "podAntiAffinity"}, set(affinity))
    same("a replaced one", {"podAntiAffinity": {"a": "b"}}, pod(render("affinity.podAntiAffinity.a=b"))["affinity"])


def pod_values(chart: Path) -> None:
    """Each pod has its own volumes, annotations and scratch space, and those of one pod change no other."""
    base = [ARCHIVE, "restore.from=/backups,standby.from=source:2379"]
    before = render(*base, chart=chart)
    for owner, prefix in PODS.items():
        same(f"the default /tmp of {owner}", True, {"name": "tmp", "emptyDir": {}} in pod(before, owner)["volumes"])
        values = (
            "podAnnotations.team=a",
            "extraVolumes[0].name=ca",
            "extraVolumes[0].configMap.name=bucket-ca",
            "extraVolumeMounts[0].name=ca",
            "extraVolumeMounts[0].mountPath=/etc/bucket",
            "scratch.size=100Gi",
            "scratch.className=fast",
        )
        objects = render(*base, *(prefix + value for value in values), chart=chart)
        same("the changed objects", [owner], [name for name in objects if objects[name] != before[name]])
        same("its annotations", {"team": "a"}, objects[owner]["spec"]["template"]["metadata"]["annotations"])
        spec = pod(objects, owner)
        same("its added volume", True, {"name": "ca", "configMap": {"name": "bucket-ca"}} in spec["volumes"])
        claim = {
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "100Gi"}},
            "storageClassName": "fast",
        }
        scratch = {"name": "tmp", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}}
        same("its scratch space", [scratch], [each for each in spec["volumes"] if each["name"] == "tmp"])
        for container in spec["containers"]:
            mounts = {each["name"]: each["mountPath"] for each in container["volumeMounts"]}
            same(f"the mounts of {container['name']}", ("/etc/bucket", "/tmp"), (mounts.get("ca"), mounts.get("tmp")))


def chart_label(directory: Path) -> None:
    """Flux appends a revision to the chart's version. A label has at most 63 characters, and no plus sign."""
    for version, expected in (
        ("1.2.3", "sinew-1.2.3"),
        ("1.2.3+0123456789ab", "sinew-1.2.3_0123456789ab"),
        (f"1.2.3+{'a' * 64}", f"sinew-1.2.3_{'a' * 51}"),
        (f"1.2.3-{'a' * 50}+b", f"sinew-1.2.3-{'a' * 50}"),
        (f"1.2.3+{'a' * 49}-.b", f"sinew-1.2.3_{'a' * 49}"),
    ):
        result = helm(f"package --version={version} --destination={directory}")
        same(f"the exit code of helm package ({result.stderr})", 0, result.returncode)
        objects = render(*EVERYTHING, chart=directory / f"sinew-{version}.tgz")
        labels = {each["metadata"]["labels"]["helm.sh/chart"] for each in objects.values()}
        same(f"the label of version {version}", {expected}, labels)


def access(objects: dict[str, Object]) -> None:
    same("the Service's type", "NodePort", objects["Service/sinew"]["spec"]["type"])
    server, client, peer = (
        base64.b64decode(objects[f"Secret/sinew-{name}-tls"]["data"]["ca.crt"]) for name in ("server", "client", "peer")
    )
    same("the CAs of clients and of peers", (True, False), (server == client, server == peer))
    for container in (pod(objects)["containers"][0], pod(objects, "Deployment/sinew-backup")["containers"][1]):
        same("the CA of a peer port", ["/etc/sinew/peer-tls/ca.crt"], flag(container, "peer-trusted-ca-file"))
    protected = objects["NetworkPolicy/sinew"]["spec"]["podSelector"]["matchExpressions"][0]["values"]
    same("the pods with a protected peer port", ["node", "backup"], protected)


def metrics_port(everything: dict[str, Object]) -> None:
    def sources(objects: dict[str, Object]) -> list[object]:
        """A rule without sources admits everyone."""
        rules = objects["NetworkPolicy/sinew"]["spec"]["ingress"]
        return [each for rule in rules if {"port": 2381} in rule["ports"] for each in rule.get("from") or ["everyone"]]

    for values in ([], ["auth.rootPasswordSecret=root"]):
        same(f"who reaches the metrics port with {values}", [], sources(render(*values)))
    chosen = {"namespaceSelector": {"matchLabels": {"team": "monitoring"}}}
    same("who reaches it with metricsFrom", [chosen], sources(everything))
    unprotected = render("podMonitor.enabled=true,networkPolicy=false")
    same("a PodMonitor without the policy", True, "PodMonitor/sinew" in unprotected)


def monitoring(objects: dict[str, Object]) -> None:
    job = objects["PodMonitor/sinew"]["spec"]["podMetricsEndpoints"][0]["relabelings"][0]["replacement"]
    source = yaml.safe_load((ROOT / "deploy/prometheus/sinew.rules.yaml").read_text())["groups"][0]["rules"]
    for expected, rule in zip(source, objects["PrometheusRule/sinew"]["spec"]["groups"][0]["rules"], strict=True):
        same("an alert", {**expected, "expr": ""}, {**rule, "expr": ""})
        same(f"the jobs of {rule['alert']}", {job}, set(re.findall('job=~?"(.*?)"', rule["expr"])))


def backups() -> None:
    def containers(*values: str) -> list[Object]:
        return list(pod(render(*values), "Deployment/sinew-backup")["containers"])

    for value in (ARCHIVE, "backup.enabled=true"):
        (idle,) = containers(value, "maintenance=true")
        same("the backup under maintenance", ("infinity", False), (idle["command"][-1], "readinessProbe" in idle))
    bucket = render("backup.enabled=true,backup.url=s3://bucket/a,restore.from=s3://bucket/a")
    same("a claim for a bucket", False, "PersistentVolumeClaim/sinew-backup" in bucket)
    moments = ("restore.id=0", "restore.id=1", "restore.toTime=10m", "restore.toRevision=2000000007")
    ids = [flag(containers("restore.from=/backups", moment)[0], "restore-id")[0] for moment in moments]
    same("the number of restore IDs", len(moments), len(set(ids)))
    same("the ID that archives remember", "a7339bea87e67304", ids[0])


def join_token() -> None:
    @contextmanager
    def upgrading(existing: list[Object]) -> Iterator[str]:
        with api_server(existing) as kubeconfig:
            yield f"template sinew --is-upgrade --dry-run=server --disable-openapi-validation --kubeconfig={kubeconfig}"

    def upgrade(existing: list[Object], *values: str) -> dict[str, Object]:
        with upgrading(existing) as command:
            return render("joinTokenSecret=,restore.from=/backups", *values, command=command)

    def variables(objects: dict[str, Object], owner: str = "StatefulSet/sinew") -> list[Object]:
        return [each for each in pod(objects, owner)["containers"][0]["env"] if each["name"] == "SINEW_JOIN_TOKEN"]

    def token(objects: dict[str, Object]) -> str:
        """The token of the nodes, which must also be that of the source of a restore."""
        nodes = variables(objects)
        if "Deployment/sinew-backup" in objects:
            same("the token of the source", nodes, variables(objects, "Deployment/sinew-backup"))
        if "value" in nodes[0]:
            return str(nodes[0]["value"])
        reference = nodes[0]["valueFrom"]["secretKeyRef"]
        secret = objects.get(f"Secret/{reference['name']}")
        return base64.b64decode(secret["data"][reference["key"]]).decode() if secret else f"in {reference['name']}"

    def running(objects: dict[str, Object], ready: int) -> list[Object]:
        """As in Kubernetes, a count of zero is omitted."""
        return [{**each, "status": {"readyReplicas": ready} if ready else {}} for each in objects.values()]

    first = upgrade([])
    same("the length of a generated token", 32, len(token(first)))
    same("the token of another installation", False, token(upgrade([])) == token(first))
    for ready in (0, 3):
        same(f"an upgrade with {ready} ready pods", first, upgrade(running(first, ready)))
    same("the token of added pods", token(first), token(upgrade(running(first, 3), "replicas=5")))
    own = upgrade([], "joinTokenSecret=own")
    same("the operator's token", ("in own", False), (token(own), "Secret/sinew-join-token" in own))

    flagged = render("joinTokenSecret=,extraEnv[0].name=ETCD_JOIN_TOKEN")
    same("the chart's token beside one in extraEnv", [], variables(flagged))

    # Release 0.6 has the same token as a rendering without a cluster, which only TLS permits.
    fixed = render("joinTokenSecret=,restore.from=/backups,tls.secretName=tls")
    same("the token without a cluster", ("store/sinew", False), (token(fixed), "Secret/sinew-join-token" in fixed))
    same("the length of the token that replaces it", 32, len(token(upgrade(running(fixed, 3)))))
    for ready, replicas in ((0, 3), (2, 3), (3, 5)):
        for value in ("restore.from=", "tls.secretName=tls"):
            kept = upgrade(running(fixed, ready), f"replicas={replicas}", value)
            same(f"the token with {ready} of {replicas} pods and {value}", "store/sinew", token(kept))
    same("its length at the next upgrade", 32, len(token(upgrade(running(kept, 5), "replicas=5"))))

    # Without TLS, only the token protects the snapshot of a restore.
    same("the length of the token that restores lost pods", 32, len(token(upgrade(running(fixed, 0)))))
    with upgrading(running(fixed, 2)) as command:
        refusal = helm(command, "joinTokenSecret=,restore.from=/backups")
    same("a restore beside pods that keep their token", (1, True), (refusal.returncode, "all pods" in refusal.stderr))


def subchart(parent: Path) -> None:
    shutil.copytree(CHART, parent / "charts/sinew")
    dependency = {"name": "sinew", "version": "*", "condition": "sinew.enabled"}
    chart = {"apiVersion": "v2", "name": "app", "version": "1.0.0", "dependencies": [dependency]}
    (parent / "Chart.yaml").write_text(yaml.safe_dump(chart))
    for value, expected in (
        ("sinew.enabled=true,sinew.replicas=1,global.any=1", ["StatefulSet/app-sinew"]),
        ("sinew.nameOverride=etcd", ["StatefulSet/app-etcd"]),
        ("sinew.fullnameOverride=etcd", ["StatefulSet/etcd"]),
        ("sinew.enabled=false", []),
    ):
        objects = render(value, "sinew.joinTokenSecret=join", command="template app", chart=parent)
        same(f"a subchart with {value}", expected, [name for name in objects if name.startswith("StatefulSet")])


def reused_values(chart: Path, everything: dict[str, Object]) -> None:
    """With --reuse-values, the defaults of the installed chart replace those of the new one."""
    shutil.copytree(CHART, chart)
    shutil.copy(ROOT / "tests/data/chart-0.4-values.yaml", chart / "values.yaml")
    values = [ARCHIVE, "image.repository=sinew,tls.secretName=tls,standby.from=source:2379"]
    same("the objects with the values of 0.4", render(*values), render(*values, chart=chart))
    for name, each in render(*EVERYTHING, "image.repository=localhost/sinew", chart=chart).items():
        same(f"{name} with new values added to them", everything[name].get("spec"), each.get("spec"))
    pod_values(chart)


def main() -> None:
    lint()
    defaults()
    space()
    backups()
    pod_values(CHART)
    everything = render(*EVERYTHING)
    for check in (update_guard, pods, access, metrics_port, monitoring):
        check(everything)
    with tempfile.TemporaryDirectory() as directory:
        os.environ["KUBECACHEDIR"] = directory
        join_token()
        chart_label(Path(directory))
        subchart(Path(directory) / "app")
        reused_values(Path(directory) / "sinew", everything)


if __name__ == "__main__":
    main()
