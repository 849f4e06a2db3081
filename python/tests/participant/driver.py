"""Executes the commands of the failure scenarios. It retries nothing, so every recovery is the library's.

The SINEW_ variables configure it. For each line of input, it prints "ok", a result, or "KIND: MESSAGE" with the name of
Rust's ErrorKind. A missing value is "absent", durations are in seconds, and sizes in bytes.

    connect [FAILOVER]    opens another client for the following commands; what earlier ones have created continues
    cache PREFIX          opens the cache, which "cached KEY" and "age" read
    watch PREFIX          opens the watch; "event" prints the value of its next event, or "pending"
    lock NAME TTL         acquires the lock; "state" prints "held" or "lost"
    register KEY TTL      registers the value "up"
    get KEY
    put KEY SIZE
    work JOB SIZE         returns results of this size until the job has ended

Before one of the last three, "fenced" selects the client of the lock, and "session" that consistency level.
"""

import sys

import sinew

# How long "event" waits.
POLL_TIMEOUT_SECONDS = 0.05
KINDS = {
    sinew.Compacted: "Compacted",
    sinew.Denied: "PermissionDenied",
    sinew.FenceLost: "FenceLost",
    sinew.Unavailable: "Unavailable",
}


class Driver:
    def execute(self, arguments: list[str]) -> str:
        match arguments:
            case ["connect"]:
                self.db = sinew.connect()
            case ["connect", failover]:
                self.db = sinew.connect(failover=int(failover))
            case ["cache", prefix]:
                self.cache = self.db.cache(prefix)
            case ["watch", prefix]:
                self.watch = self.db.watch(prefix, prefix=True)
            case ["lock", name, ttl]:
                self.held = self.db.lock(name, ttl=int(ttl))
            case ["register", key, ttl]:
                self.registration = self.db.register(key, "up", ttl=int(ttl))
            case ["cached", key]:
                return text(self.cache.get(key))
            case ["age"]:
                return str(self.cache.age)
            case ["event"]:
                event = self.watch.poll(POLL_TIMEOUT_SECONDS)
                return text(event.value) if event else "pending"
            case ["state"]:
                return "lost" if self.held.lost.is_set() else "held"
            case ["fenced", *rest]:
                return call(self.held, rest)
            case ["session", *rest]:
                return call(self.db.options(consistency="session"), rest)
            case _:
                return call(self.db, arguments)
        return "ok"


def call(db: sinew.Client, arguments: list[str]) -> str:
    match arguments:
        case ["get", key]:
            return text(db.get(key))
        case ["put", key, size]:
            db.put(key, "x" * int(size))
        case ["work", job, size]:
            db.work(job, lambda task: "x" * int(size))
        case _:
            raise ValueError(f"unknown command {arguments}")
    return "ok"


def text(value: bytes | None) -> str:
    return "absent" if value is None else value.decode()


driver = Driver()
for line in sys.stdin:
    try:
        print(driver.execute(line.split()), flush=True)
    except sinew.Error as error:
        kind = next((name for base, name in KINDS.items() if isinstance(error, base)), "Rejected")
        print(f"{kind}: {str(error)!r}", flush=True)
