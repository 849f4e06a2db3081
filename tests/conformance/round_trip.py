"""Moves a store from etcd to Sinew and back, and compares everything that a client can read after each step.

See servers.py for the environment. The comparison uses only etcd's API, and shares no code with `sinew verify`.
"""

import random
import sys

from gateway import CallError, Json, Store, encode, pair, prefix
from servers import DATA, PROGRAMS, ROOT, ROOT_PASSWORD, SINEW, Cluster, run
from transcript import same

# Around one page of etcd's database, many pages, and nearly the largest request.
VALUE_SIZES_BYTES = (0, 1, 4000, 4095, 4096, 4097, 8192, 70_000, 1_400_000)
# Every user is tried with every password.
PASSWORDS = (ROOT_PASSWORD, "first", "zweites-paßwort", "third")
TTL_SECONDS = 3600
# etcd itself loses a lease with the next higher ID when it restarts.
LARGEST_LEASE = 2**63 - 2
INVALID_ARGUMENT, PERMISSION_DENIED, OUT_OF_RANGE = 3, 7, 11
# The exit code of `sinew verify`.
STORES_DIFFER = 4

# What a store holds, by kind and name.
Contents = dict[tuple[str, str], object]


def churn(store: Store, generator: random.Random, leases: list[int]) -> int:
    """Writes a random history across directories, and returns its last revision."""

    def key() -> str:
        return f"dir{generator.randrange(12)}/{generator.randrange(8)}"

    for _ in range(60):
        kind = generator.randrange(8)
        if kind == 0:
            store.call("kv/deleterange", prefix(f"dir{generator.randrange(12)}/"))
        elif kind == 1:
            store.call("kv/deleterange", {"key": encode(key())})
        else:
            names = dict.fromkeys(key() for _ in range(generator.choice((1, 1, 6))))
            puts = [pair(name, generator.randbytes(20), lease=generator.choice((0, 0, *leases))) for name in names]
            store.call("kv/txn", {"success": [{"request_put": put} for put in puts]})
    for size in VALUE_SIZES_BYTES:
        store.call("kv/put", pair(f"size/{size}", generator.randbytes(size)))
    return int(store.call("kv/put", pair("last", ""))["header"]["revision"])


def populate(store: Store, generator: random.Random) -> int:
    """Fills a new etcd, and returns the compaction floor."""
    for lease in (1, 2, 3, LARGEST_LEASE):
        store.call("lease/grant", {"ID": lease, "TTL": TTL_SECONDS + lease % 10})
    # Enough keys for a tree with branch pages.
    for batch in range(15):
        puts = [pair(f"many{index % 7}/{batch}/{index}", generator.randbytes(100)) for index in range(100)]
        store.call("kv/txn", {"success": [{"request_put": put} for put in puts]})
    for key in (b"\x00", b"\xff\xff", b"a\x00b/\xfe", b"long/" + b"k" * 1000):
        store.call("kv/put", pair(key, key))
    floor = churn(store, generator, [1, 2])
    store.call("kv/compaction", {"revision": floor, "physical": True})
    churn(store, generator, [1, 2, LARGEST_LEASE])
    store.call("lease/revoke", {"ID": 2})
    store.call("kv/put", pair("last", ""))
    store.add_user("root", ROOT_PASSWORD, [])
    store.add_user("alice", PASSWORDS[1], [prefix("dir1/", permType="READWRITE"), {"key": encode("last")}])
    store.add_user("bob", PASSWORDS[2], [{"key": encode("dir5"), "range_end": encode("\0"), "permType": "WRITE"}])
    store.call("auth/user/add", {"name": "certificate", "options": {"no_password": True}})
    store.call("auth/role/add", {"name": "unused"})
    store.call("auth/enable")
    return floor


def succeeds(store: Store, path: str, body: Json, refusal: int) -> bool:
    try:
        store.call(path, body)
    except CallError as error:
        if error.code != refusal:
            raise
        return False
    return True


def access(endpoint: str, user: str) -> list[tuple[str, bool]]:
    """The passwords of a user, each with whether it allows reading the key `last`."""
    found = []
    for password in PASSWORDS:
        store = Store(endpoint)
        if succeeds(store, "auth/authenticate", {"name": user, "password": password}, INVALID_ARGUMENT):
            store.authenticate(user, password)
            found.append((password, succeeds(store, "kv/range", {"key": encode("last")}, PERMISSION_DENIED)))
    return found


def history(store: Store, floor: int) -> Contents:
    """The keys at the compaction floor, and all later events."""
    found: Contents = {("old key", it["key"]): it for it in store.call("kv/range", prefix("", revision=floor))["kvs"]}
    below_floor = {"key": encode("last"), "revision": floor - 1}
    found["floor", "readable below"] = succeeds(store, "kv/range", below_floor, OUT_OF_RANGE)
    last = int(store.call("kv/range", {"key": encode("last")})["kvs"][0]["mod_revision"])
    # With several partitions, the events of one revision have no defined order.
    for event in store.events(floor + 1, last):
        name = ("event", f"{event['kv']['mod_revision']} {event['kv']['key']}")
        same(f"{name} is repeated", False, name in found)
        found[name] = event
    return found


def contents(store: Store, floor: int | None) -> Contents:
    """Everything in a store, with its history if the compaction floor is given."""
    found = history(store, floor) if floor else {}
    found |= {("key", each["key"]): each for each in store.call("kv/range", prefix(""))["kvs"]}
    for lease in store.call("lease/leases")["leases"]:
        details = store.call("lease/timetolive", {"ID": lease["ID"], "keys": True})
        found["lease", lease["ID"]] = (details["grantedTTL"], int(details["TTL"]) > 0, sorted(details.get("keys", [])))
    for role in store.call("auth/role/list")["roles"]:
        # The role root has every permission, which etcd's versions report differently.
        found["role", role] = role == "root" or store.call("auth/role/get", {"role": role}).get("perm")
    for user in store.call("auth/user/list")["users"]:
        found["user", user] = store.call("auth/user/get", {"name": user}).get("roles")
        # etcd's refusal of a user without a password has the code Unknown, like a transient error.
        if user != "certificate":
            found["password", user] = access(store.endpoint, user)
    found["authentication", "enabled"] = store.call("auth/status").get("enabled")
    return found


def differences(left: Contents, right: Contents) -> list[tuple[str, str]]:
    return sorted(name for name in left.keys() | right.keys() if left.get(name, ...) != right.get(name, ...))


def compare(step: str, expected: Contents, actual: Contents) -> None:
    names = differences(expected, actual)
    for name in names[:10]:
        print(f"{name}\n- {expected.get(name)!s:.300}\n+ {actual.get(name)!s:.300}", file=sys.stderr)
    same(f"{step}: the number of differences", 0, len(names))
    print(f"    {step}: {len(expected)} items match", flush=True)


def change(store: Store, generator: random.Random) -> None:
    """The way back must also carry what only Sinew has written."""
    store.call("lease/grant", {"ID": 4, "TTL": TTL_SECONDS})
    store.add_user("carol", PASSWORDS[3], [prefix("")])
    store.call("auth/user/changepw", {"name": "bob", "password": PASSWORDS[3]})
    churn(store, generator, [1, 4])


def go_back(name: str, sinew: Cluster, floor: int | None) -> None:
    """Exports a running cluster, and compares it with an etcd that starts from the export."""
    expected = contents(sinew.root(-1), floor)
    last = int(sinew.root().call("kv/range", {"key": encode("last")})["kvs"][0]["mod_revision"])
    snapshot, exported = DATA / f"{name}.snap", DATA / f"{name}.db"
    run(SINEW, "snapshot", "save", snapshot, *sinew.flags())
    run(SINEW, "snapshot", "export", snapshot, exported, "--format=etcd")
    etcd = Cluster(f"{name}-back", 1)
    etcd.restore(PROGRAMS / "etcdutl", exported)
    with etcd.serving(PROGRAMS / "etcd"):
        store = etcd.root()
        compare("back in etcd", expected, contents(store, floor))
        # Planted differences, which also show that etcd can write to the exported database.
        revision = store.call("kv/put", pair("last", ""))["header"]["revision"]
        same("revisions continue", True, int(revision) > last)
        store.call("lease/grant", {"ID": 5, "TTL": TTL_SECONDS})
        store.call("auth/user/changepw", {"name": "alice", "password": PASSWORDS[2]})
        store.call("auth/role/grant", {"name": "unused", "perm": prefix("dir2/")})
        kinds = [kind for kind, _ in differences(expected, contents(store, floor))]
        same("planted differences", [*(["event"] if floor else []), "key", "lease", "password", "role"], kinds)


def main() -> None:
    generator = random.Random(1)
    source, partitioned, single = Cluster("source", 1), Cluster("partitioned", 3), Cluster("single", 1)
    with source.serving(PROGRAMS / "etcd"):
        floor = populate(Store(source.endpoints), generator)
        original = contents(source.root(), floor)
        run(PROGRAMS / "etcdctl", *source.flags(), "snapshot", "save", DATA / "etcd.db")
        partitioned.restore(SINEW, DATA / "etcd.db", "--partitions=8")
        with partitioned.serving(SINEW, "serve"):
            compare("etcd's snapshot in 8 partitions", original, contents(partitioned.root(), floor))
            verify = [SINEW, "verify", *partitioned.flags(), f"--against={source.endpoints}", f"--against-user={ROOT}"]
            run(*verify)
            change(partitioned.root(), generator)
            run(*verify, exit_code=STORES_DIFFER)
            # A snapshot of several partitions has no history.
            go_back("partitioned", partitioned, None)

    single.restore(SINEW, DATA / source.names[0])
    with single.serving(SINEW, "serve"):
        compare("etcd's data directory in one partition", original, contents(single.root(), floor))
        change(single.root(), generator)
        go_back("single", single, floor)


if __name__ == "__main__":
    main()
