"""Runs two PostgreSQL servers under Patroni, kills a member of the store and then the primary, and expects a failover.

usage: patroni_failover.py INSTALLATION PYTHON ENDPOINTS PROCESS_IDS PORTS (lists are comma separated)

INSTALLATION has Debian's PostgreSQL in `usr`, and Patroni in `packages`, installed for the interpreter PYTHON. PORTS
are four free ports. PostgreSQL refuses to run as root, so root runs everything as `nobody`, from a copy that this
user can read.
"""

import json
import os
import platform
import pwd
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from gateway import CallError, Json, Store, encode, prefix
from transcript import TIMEOUT_SECONDS, same, wait_for

PASSWORD = secrets.token_hex(8)
# The shortest TTL that Patroni accepts, and the longest retry timeout that it allows with it.
TIMEOUTS = {"ttl": 20, "loop_wait": 1, "retry_timeout": 9}
ACCOUNT = pwd.getpwnam("nobody") if os.geteuid() == 0 else None


class Database:
    """One Patroni with its PostgreSQL."""

    def __init__(self, name: str, home: Path, python: str, endpoints: list[str], ports: list[int]) -> None:
        self.name = name
        self.port, self.api_port = ports
        self.data = home / name
        self.log = home / f"{name}.log"
        self.programs = next(home.glob("usr/lib/postgresql/*/bin"))
        self.environment = {
            "PATH": os.defpath,
            "HOME": str(home),
            "LD_LIBRARY_PATH": str(home / f"usr/lib/{platform.machine()}-linux-gnu"),
            "PYTHONPATH": str(home / "packages"),
        }
        configuration = home / f"{name}.yml"
        configuration.write_text(json.dumps(self.configuration(home, endpoints)))
        configuration.chmod(0o644)
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [python, "-m", "patroni", configuration],
                cwd=home,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                user=ACCOUNT.pw_uid if ACCOUNT else None,
                group=ACCOUNT.pw_gid if ACCOUNT else None,
                extra_groups=[] if ACCOUNT else None,
            )

    def configuration(self, home: Path, endpoints: list[str]) -> Json:
        address, api_address = f"127.0.0.1:{self.port}", f"127.0.0.1:{self.api_port}"
        return {
            "scope": "conformance",
            "name": self.name,
            "etcd3": {"hosts": endpoints, "username": "patroni", "password": PASSWORD},
            "restapi": {"listen": api_address, "connect_address": api_address},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": TIMEOUTS, "initdb": ["no-sync", {"locale": "C"}]},
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self.data),
                "bin_dir": str(self.programs),
                "pgpass": str(home / f"{self.name}.pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres", "password": PASSWORD},
                    "replication": {"username": "replicator", "password": PASSWORD},
                },
                "pg_hba": [f"host {database} all 127.0.0.1/32 md5" for database in ("all", "replication")],
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                # On a busy machine the roles may change more often than planned.
                "remove_data_directory_on_diverged_timelines": True,
                "parameters": {
                    "unix_socket_directories": "",
                    "shared_buffers": "16MB",
                    # These files are in the data directory, so they do not outlive a killed server.
                    "dynamic_shared_memory_type": "mmap",
                    "fsync": "off",
                    "jit": "off",
                },
            },
        }

    def api(self, method: str, path: str, body: Json | None = None) -> Json | None:
        """The body of a successful response of Patroni's REST API."""
        same(f"the exit code of Patroni {self.name}", None, self.process.poll())
        connection = HTTPConnection("127.0.0.1", self.api_port, timeout=TIMEOUT_SECONDS)
        try:
            connection.request(method, path, json.dumps(body) if body else None)
            response = connection.getresponse()
            return json.load(response) if response.status == 200 else None
        except (OSError, HTTPException):
            return None
        finally:
            connection.close()

    def sql(self, statement: str) -> str | None:
        """The output of a statement, if it succeeds."""
        command = [str(self.programs / "psql"), "-XAt", "-h", "127.0.0.1", "-p", str(self.port), "-U", "postgres"]
        environment = {**self.environment, "PGPASSWORD": PASSWORD}
        result = subprocess.run([*command, "-c", statement], env=environment, capture_output=True, text=True)
        return result.stdout.strip() if result.returncode == 0 else None

    def kill(self) -> None:
        """Sends SIGKILL to Patroni and to the postmaster. The postmaster's children exit when they notice."""
        if self.process.returncode is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
        pid_file = self.data / "postmaster.pid"
        with suppress(FileNotFoundError, ProcessLookupError):
            lines = pid_file.read_text().splitlines()
            pid_file.unlink()
            os.kill(abs(int(lines[0])), signal.SIGKILL)
            # A killed postmaster leaves its System V segment behind.
            for segment in lines[6:7]:
                subprocess.run(["ipcrm", "-m", *segment.split()[1:]], capture_output=True)


def primary_of(databases: list[Database]) -> Database:
    return wait_for("a primary", lambda: next((each for each in databases if each.api("GET", "/primary")), None))


def write(databases: list[Database], row: int) -> None:
    """Inserts a row on the primary, and waits until all `databases` have it."""
    insert = f"CREATE TABLE IF NOT EXISTS t (n int PRIMARY KEY); INSERT INTO t VALUES ({row}) ON CONFLICT DO NOTHING"
    select = f"SELECT n FROM t WHERE n = {row}"
    wait_for(f"row {row}", lambda: primary_of(databases).sql(insert) and all(each.sql(select) for each in databases))


def reconfigure(writer: Database, reader: Database) -> None:
    """One Patroni writes to the store, and the other sees the change through its watch."""
    change = {"maximum_lag_on_failover": 2**30 + writer.port}
    wait_for("a configuration change", lambda: writer.api("PATCH", "/config", change))
    wait_for("its effect", lambda: change.items() <= (reader.api("GET", "/config") or {}).items())


def kill_member(primary: Database, stores: list[Store], process_ids: list[int]) -> Store:
    """Makes the member that `primary` uses the leader, and kills it. Returns another member."""
    selected = re.findall(r"Selected new etcd server http://(\S+)", primary.log.read_text())[-1]
    victim = [store.endpoint for store in stores].index(selected)
    ids = [store.call("maintenance/status")["header"]["member_id"] for store in stores]

    def leads() -> bool:
        leader = stores[victim].call("maintenance/status").get("leader")
        if leader in ids and leader != ids[victim]:
            # The next poll shows whether the transfer has succeeded.
            with suppress(CallError):
                stores[ids.index(leader)].call_once("maintenance/transfer-leadership", {"targetID": ids[victim]})
        return bool(leader == ids[victim])

    wait_for(f"{selected} to lead", leads)
    os.kill(process_ids[victim], signal.SIGKILL)
    return stores[victim - 1]


def scenario(databases: list[Database], stores: list[Store], process_ids: list[int]) -> None:
    write(databases, 1)
    print(f"    {primary_of(databases).name} is the primary", flush=True)

    store = kill_member(primary_of(databases), stores, process_ids)
    reconfigure(*databases)
    reconfigure(*reversed(databases))
    write(databases, 2)
    print("    both survived the loss of the store's leader", flush=True)

    primary = primary_of(databases)
    (survivor,) = (each for each in databases if each is not primary)
    primary.kill()
    write([survivor], 3)
    same("the rows after the failover", "1\n2\n3", survivor.sql("SELECT n FROM t ORDER BY n"))
    leader = store.call("kv/range", {"key": encode("/service/conformance/leader")})
    same("the leader key", encode(survivor.name), leader["kvs"][0]["value"])
    print(f"    {survivor.name} took over after kill -9, with all rows", flush=True)


def main() -> None:
    installation, python = Path(sys.argv[1]), sys.argv[2]
    endpoints = sys.argv[3].split(",")
    process_ids, ports = ([int(number) for number in text.split(",")] for text in sys.argv[4:6])
    stores = [Store(endpoint) for endpoint in endpoints]
    stores[0].add_user("root", PASSWORD, [])
    stores[0].add_user("patroni", PASSWORD, [prefix("/service/", permType="READWRITE")])
    stores[0].call("auth/enable")
    for store in stores:
        store.authenticate("root", PASSWORD)
    with ExitStack() as stack:
        # Not in TMPDIR, which may be private to root.
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True)))
        unused = shutil.ignore_patterns("bitcode", "locale", "doc", "man")
        for directory in ("usr", "packages"):
            shutil.copytree(installation / directory, home / directory, symlinks=True, ignore=unused)
        if ACCOUNT:
            subprocess.run(["chown", "-hR", f"{ACCOUNT.pw_uid}:{ACCOUNT.pw_gid}", home], check=True)
        databases = []
        for name, own_ports in (("first", ports[:2]), ("second", ports[2:])):
            databases.append(Database(name, home, python, endpoints, own_ports))
            stack.callback(databases[-1].kill)
        try:
            scenario(databases, stores, process_ids)
        except BaseException:
            for database in databases:
                print(f"--- Patroni {database.name}\n{database.log.read_text()[-10_000:]}", file=sys.stderr)
            raise


if __name__ == "__main__":
    main()
