"""What every Python script shares: the transcript, checks, polling and the credentials of the cluster.

The transcript goes to the file named by ANSWERS, which `cargo xtask conformance` compares with that of etcd.
"""

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

LINE_CHARACTERS_MAX = 1000
# Generous, because CI shares its two cores with a compiler.
TIMEOUT_SECONDS = 120
POLL_INTERVAL_SECONDS = 0.1

T = TypeVar("T")

_pauses = 0


def show(name: str, value: object) -> None:
    """Appends one step to the transcript."""
    if _pauses:
        return
    with Path(os.environ.get("ANSWERS", os.devnull)).open("a", encoding="utf-8") as output:
        for line in [f"== {name}", *str(value).splitlines()]:
            is_long = len(line) > LINE_CHARACTERS_MAX
            print(f"{line[:LINE_CHARACTERS_MAX]}... {len(line)} characters" if is_long else line, file=output)


@contextmanager
def paused() -> Iterator[None]:
    """Omits steps that differ from run to run."""
    global _pauses
    _pauses += 1
    try:
        yield
    finally:
        _pauses -= 1


def same(name: str, expected: object, actual: object) -> None:
    """Ends the script unless the values are equal."""
    if expected != actual:
        sys.exit(f"FAIL {name}: expected {expected!r}, got {actual!r}")


def wait_for(name: str, probe: Callable[[], T | None]) -> T:
    """Polls until `probe` returns a true value, and returns it."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := probe()):
        if time.monotonic() > deadline:
            sys.exit(f"FAIL timed out after {TIMEOUT_SECONDS} s waiting for {name}")
        time.sleep(POLL_INTERVAL_SECONDS)
    return result


def security() -> tuple[list[str | None], tuple[str | None, str | None]]:
    """The CA, certificate and key files, and the user's name and password, from etcdctl's environment variables."""
    files = [os.environ.get(f"ETCDCTL_{name}") for name in ("CACERT", "CERT", "KEY")]
    name, _, password = os.environ.get("ETCDCTL_USER", "").partition(":")
    return files, (name or None, password or None)
