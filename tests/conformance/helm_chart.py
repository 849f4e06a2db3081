"""Follows docs/kubernetes.md with the chart's pods, the Compose file's services and the image's command as processes.

A client writes throughout, and every acknowledged write must be readable after each step.
"""

import itertools
import json
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import yaml

from helm_release import ADDRESSES, ROOT_PASSWORD, Release, helm
from kubelet import DATA, DEPLOY, SINEW, Container, Object, Pod, dockerfile, machine, store
from transcript import POLL_INTERVAL_SECONDS, TIMEOUT_SECONDS, same, wait_for

VALUES = [
    "tls.secretName=tls,tls.clientCertAuth=true,zones.enabled=true,extraArgs={--bcrypt-cost=4}",
    "backup.enabled=true,backup.keep=2,backup.credentialsSecret=root",
]

numbers = itertools.count()
acknowledged: list[str] = []


def lost_writes(release: Release) -> set[str]:
    lines = release.sinew("get", "--prefix", "key", ordinal=max(release.pods)).splitlines()
    return set(acknowledged) - {key for key, value in zip(lines[::2], lines[1::2], strict=True) if key == value}


@contextmanager
def step(title: str, release: Release) -> Iterator[None]:
    """Writes through all pods in turn. A write may fail, because its pod may be down."""
    began, done = time.monotonic(), Event()

    def write() -> None:
        while not done.wait(POLL_INTERVAL_SECONDS):
            number = next(numbers)
            key, pod = f"key{number}", release.pods.get(number % len(ADDRESSES))
            if pod and pod.execute("sinew", "put", key, key, f"--user=root:{ROOT_PASSWORD}").returncode == 0:
                acknowledged.append(key)

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            yield
            count = len(acknowledged)
            wait_for("another write", lambda: len(acknowledged) > count)
        finally:
            done.set()
        writer.result()
    same(f"lost writes after {title}", set(), lost_writes(release))
    print(f"    {title}: {time.monotonic() - began:.0f} s, {len(acknowledged)} writes verified", flush=True)


def lint() -> None:
    for values in ([], VALUES, [*VALUES, "maintenance=true,tls.issuerRef.name=ca,antiAffinity=required"]):
        result = helm("lint", "--strict", *(f"--set={value}" for value in values))
        same(f"the exit code of helm lint ({result.stdout})", 0, result.returncode)
    for value in ("replicas=2", "replicaCount=5", "partitions=3", "replicationFactor=5", "tls.clientCertAuth=true"):
        result = helm("template", "sinew", f"--set={value}")
        same(f"the refusal of {value}", (1, True), (result.returncode, value.split("=")[0] in result.stderr))
    release = Release("sinew")
    same("a second rendering", release.objects, Release("sinew").objects)
    for partitions in ("1", "auto"):
        result = helm("template", "sinew", f"--set=partitions={partitions}")
        same(f"the flag for partitions={partitions}", 1, result.stdout.count(f"- --partitions={partitions}\n"))
    pods = release.spec["selector"]
    guarded = Release("sinew", "updateGuard=true").objects
    policy, binding = (guarded[f"ValidatingAdmissionPolicy{suffix}"] for suffix in ("", "Binding"))
    same("the pods that the update guard protects", pods, policy["spec"]["matchConstraints"]["objectSelector"])
    same("the pods that it waits for", pods, binding["spec"]["paramRef"]["selector"])
    same("the policy of its binding", policy["metadata"]["name"], binding["spec"]["policyName"])
    for flags in [[], ["--set=updateGuard=null"], ["--set=updateGuard=true", "--kube-version=1.29"]]:
        result = helm("template", "sinew", *flags)
        count = result.stdout.count("kind: ValidatingAdmissionPolicy")
        same(f"the objects of the guard with {flags}", (0, 0), (result.returncode, count))
    version = subprocess.check_output([SINEW, "serve", "--version"], text=True).split()[-1]
    same("the image's tag", version, release.spec["template"]["spec"]["containers"][0]["image"].split(":")[-1])


def create_secrets() -> None:
    subprocess.run([SINEW, "cert", DATA / "certs", f"--host={','.join(ADDRESSES)}"], check=True, capture_output=True)
    files = {"ca.crt": "ca.crt", "tls.crt": "server.crt", "tls.key": "server.key"}
    store("secrets/tls", {key: (DATA / "certs" / name).read_text() for key, name in files.items()})
    store("secrets/root", {"username": "root", "password": ROOT_PASSWORD})
    store("secrets/join", {"token": "a secret"})


def install() -> Release:
    release = Release("sinew", *VALUES, "partitions=4")
    release.start(0, 1)
    release.wait_for_log(0, "sinew-2 does not respond")
    release.scale(3)
    release.sinew("user", "add", f"root:{ROOT_PASSWORD}")
    release.sinew("auth", "enable")
    release.authenticate()
    return release


def scale(release: Release) -> None:
    founders, pods = release.settle(), dict(release.pods)
    with step("3 to 5 with helm", release):
        release.upgrade("replicas=5")
        first = release.settle()
    with step("5 to 3", release):
        release.sinew("node", "remove", "sinew-3", "sinew-4", ordinal=0)
        for ordinal in (3, 4):
            release.wait_for_log(ordinal, "a restart does not add it again")
            same("the readiness of a removed pod", False, release.pods[ordinal].probe("readiness"))
        release.upgrade("replicas=3")
        same("the members", founders, release.settle())
        same("the pods after scaling", pods, release.pods)
        same("their restarts", [[], [], []], [pod.exit_codes for pod in pods.values()])
    with step("3 to 5 with kubectl, retained volumes and pod 0 down", release):
        release.stop(0, 1, 2)
        release.start(3)
        # Its survey reaches nobody. It then keeps running or exits, depending on whether its own log has the removal.
        release.wait_for_log(3, "serving name=sinew-3")
        release.start(1, 2, 4)
        release.wait_until_ready()
        release.scale(5)
        second = release.settle()
        same("the members that were never replaced", set(founders), set(first) & set(second))
    with step("5 to 3 without a removal, and back", release):
        release.stop(3, 4)
        release.scale(5)
        same("the members", second, release.settle())
    with step("a rolling update", release):
        pods = dict(release.pods)
        release.upgrade("replicas=5", "podAnnotations.restarted=yes")
        same("the pods that were not replaced", set(), set(pods.values()) & set(release.pods.values()))
        same("the members", second, release.settle())


def back_up(release: Release) -> bytes:
    """Runs the backup pod on a volume with two old snapshots, and returns the new one."""
    cluster = json.loads(release.sinew("get", "none", "-w", "json"))["header"]["cluster_id"]
    old = [f"sinew-2020010{day}T000000Z-r1-{cluster:016x}.snap" for day in (1, 2)]
    claim = f"claims/{release.objects['PersistentVolumeClaim']['metadata']['name']}"
    store(claim, dict.fromkeys(old, ""))
    pod = Pod("backup", release.objects["Deployment"]["spec"]["template"], ADDRESSES[0], release.hosts, "")
    wait_for("the oldest snapshot to be deleted", lambda: not (DATA / claim / old[0]).exists())
    kept, new = pod.run("ls", "/backups").decode().split()
    same("the retained snapshot", old[1], kept)
    pod.run("sinew", "snapshot", "status", f"/backups/{new}")
    same("the readiness of the backup pod", True, pod.probe("readiness"))
    pod.run("sh", "-c", "touch -d '3 hours ago' /backups/*")
    same("its readiness without a recent snapshot", False, pod.probe("readiness"))
    return pod.run("cat", f"/backups/{new}")


def back_up_continuously(release: Release) -> None:
    """Runs the pods of `backup.url` and `standby.from`. The release is no standby, which `migrate` must find out."""
    store("secrets/variables", {"SINEW_USER": f"root:{ROOT_PASSWORD}", "SINEW_COMMAND_TIMEOUT": f"{TIMEOUT_SECONDS}s"})
    release.render("backup.enabled=true,backup.url=s3://bucket/a,backup.envSecret=variables")
    same("a claim for a backup to a bucket", False, "PersistentVolumeClaim" in release.objects)
    release.render("backup.url=/backups,backup.extraArgs={--flush-every=1s}")
    backup = Pod("backup", release.objects["Deployment"]["spec"]["template"], ADDRESSES[-1], release.hosts, "")
    wait_for("the readiness of the backup pod", lambda: backup.probe("readiness"))
    backup.run("sinew", "backup", "verify", "/backups")
    same("its exit code", 0, backup.stop())
    release.render("backup.enabled=false,standby.from=/tmp,standby.envSecret=variables")
    migrate = Pod("migrate", release.objects["Deployment"]["spec"]["template"], ADDRESSES[-1], release.hosts, "")
    wait_for("migrate to reach the release", lambda: "the target is not a standby" in migrate.log())
    migrate.kill()


def refuse_removals(release: Release) -> None:
    def remove(*arguments: str) -> tuple[int, list[bytes]]:
        result = release.pods[0].execute("sinew", "node", "remove", *arguments, *release.flags)
        return result.returncode, result.stdout.splitlines()[:1]

    same("a dry run of two removals", (2, []), remove("sinew-3", "sinew-4", "--dry-run"))
    same("a removal before a refused one", (1, [b"sinew-4 is being removed"]), remove("sinew-4", "nobody"))


def restore(snapshot: bytes) -> Release:
    release = Release("new-sinew", "maintenance=true,zones.enabled=true,joinTokenSecret=join")
    release.authenticate()
    release.start(0, 1, 2)
    for pod in release.pods.values():
        pod.run("sh", "-c", "sinew snapshot restore /dev/stdin $RESTORE_FLAGS", stdin=snapshot)
    with step("a restore into a new release", release):
        release.stop(0, 1, 2)
        release.upgrade("maintenance=false")
    return release


def lose_volume(release: Release) -> None:
    before = release.settle()
    with step("a lost volume of pod 0", release):
        release.lose_volume(0)
        release.stop(1, 2)
        release.start(0)
        release.wait_for_log(0, "new-sinew-1 does not respond")
        release.start(1)
        release.wait_for_log(0, "is a member without data")
        wait_for("liveness without a majority", lambda: release.pods[1].probe("liveness"))
        same("readiness without a majority", [False, False], [pod.probe("readiness") for pod in release.pods.values()])
        release.start(2)
        release.wait_for_log(0, "is a member with another data directory")
        wait_for("a majority", lambda: release.pods[2].probe("readiness"))
        release.sinew("node", "remove", "new-sinew-0")
        release.wait_until_ready()
        same("the members that were not replaced", set(before[1:]), set(before) & set(release.settle()))


def detect_planted_loss(release: Release) -> None:
    release.sinew("del", acknowledged[0])
    same("a planted loss", {acknowledged[0]}, lost_writes(release))


def compose() -> None:
    services: dict[str, Object] = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    addresses = dict(zip(services, ADDRESSES, strict=False))
    hosts = {f"//{name}": f"//{address}" for name, address in addresses.items()}

    def start(name: str) -> Container:
        volume, path = services[name]["volumes"][0].split(":")
        launch = dockerfile("ENTRYPOINT") + services[name]["command"], services[name]["environment"]
        return Container(name, addresses[name], {**hosts, path: str(DATA / volume)}, lambda: launch)

    def is_healthy(node: Container) -> bool:
        return node.execute(*services[node.name]["healthcheck"]["test"][1:]).returncode == 0

    def up() -> list[Container]:
        nodes = list(map(start, services))
        wait_for("the health checks", lambda: all(map(is_healthy, nodes)))
        return nodes

    flags = ["--endpoints=127.0.0.1:2379", f"--command-timeout={TIMEOUT_SECONDS}s"]
    with machine():
        up()[0].run("sinew", "put", "greeting", "hello", *flags)
    with machine():
        same("the key after a restart", b"greeting\nhello\n", up()[2].run("sinew", "get", "greeting", *flags))


def image() -> None:
    launch = dockerfile("ENTRYPOINT") + dockerfile("CMD"), {"SINEW_LISTEN_PEER_URLS": "http://127.0.0.1:2380"}
    with machine():
        node = Container("image", ADDRESSES[0], {"/var/lib/sinew": str(DATA / "image")}, lambda: launch)
        wait_for("the image's default command", lambda: node.responds(2379, "/readyz", TIMEOUT_SECONDS))


def main() -> None:
    lint()
    create_secrets()
    with machine():
        release = install()
        scale(release)
        snapshot = back_up(release)
        refuse_removals(release)
    with machine():
        release = restore(snapshot)
        lose_volume(release)
        back_up_continuously(release)
        detect_planted_loss(release)
    compose()
    image()


if __name__ == "__main__":
    main()
