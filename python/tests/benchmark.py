"""Compares sequential puts and gets with those of etcd3, on a member that it starts: python benchmark.py

Short rounds alternate between the clients, so that both meet the same noise. Each figure is a median over the rounds.
"""

import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

import etcd3
from cluster import BINARY, Cluster

import sinew

ROUNDS = 60
CALLS = 100


def measure(call: Callable[..., object], arguments: list[bytes]) -> tuple[float, float]:
    """The elapsed time and this process's CPU time per call, in microseconds."""
    started, used = time.perf_counter(), time.process_time()
    for _ in range(CALLS):
        call(*arguments)
    return (time.perf_counter() - started) / CALLS * 1e6, (time.process_time() - used) / CALLS * 1e6


with tempfile.TemporaryDirectory() as data, Cluster(Path(data), 1, [BINARY, "serve", "--unsafe-no-fsync"]) as server:
    clients = sinew.connect(server.endpoints), etcd3.client(*server.endpoints[0].split(":"), timeout=30)
    for method, arguments in ("put", [b"key", bytes(256)]), ("get", [b"key"]):
        rounds = [[measure(getattr(client, method), arguments) for client in clients] for _ in range(ROUNDS)]
        rate = median(theirs[0] / ours[0] for ours, theirs in rounds)
        cpu = [median(each[side][1] for each in rounds) for side in (0, 1)]
        print(f"{method}: {rate:.2f}x the rate of etcd3; {cpu[0]:.0f} us of CPU per call, etcd3 {cpu[1]:.0f} us")
