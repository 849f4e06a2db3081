"""Runs each step of a scenario in all languages at once. participant/driver.py specifies the commands.

A language that fails a step takes no further ones, and the others continue, so each gets its own verdict.
"""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from select import select

import pytest
from cluster import PACKAGE, TIMEOUT_SECONDS

RUST_PARTICIPANT = os.environ.get("SINEW_TEST_RUST_PARTICIPANT", "")
LANGUAGES = ["python", "rust"] if RUST_PARTICIPANT else ["python"]


def participant(language: str, role: str) -> list[str]:
    if language == "rust":
        return [RUST_PARTICIPANT, role]
    return [sys.executable, str(PACKAGE / f"tests/participant/{role}.py")]


class Driver:
    def __init__(self, language: str, process: subprocess.Popen[bytes]) -> None:
        self.language = language
        self.process = process
        self.failure: str | None = None
        self._command = ""

    def send(self, command: str) -> None:
        """`{}` in a command stands for the language, so that each can have its own keys."""
        assert self.process.stdin
        self._command = command.format(self.language)
        self.process.stdin.write(f"{self._command}\n".encode())

    def receive(self) -> str:
        assert self.process.stdout
        assert select([self.process.stdout], [], [], TIMEOUT_SECONDS)[0], f"{self._command!r} has not returned"
        line = self.process.stdout.readline()
        assert line, f"the driver has exited during {self._command!r}"
        return line.decode().strip()

    def call(self, command: str) -> str:
        self.send(command)
        return self.receive()

    def expect(self, results: dict[str, str], retry_seconds: float = 0) -> None:
        """Repeats each command until it has once had its result, or an error of that kind."""
        deadline = time.monotonic() + retry_seconds
        wrong = dict.fromkeys(results, "")
        while True:
            for command in list(wrong):
                result = self.call(command)
                wrong[command] = f"{command!r} returned {result!r} instead of {results[command]!r}"
                if result.partition(":")[0] == results[command]:
                    del wrong[command]
                elif command == "event":
                    # Repeating the command would hide a wrong event.
                    assert result == "pending", wrong[command]
            if not wrong:
                return
            assert time.monotonic() < deadline, "; ".join(wrong.values())
            time.sleep(0.05)


class Drivers(list[Driver]):
    def each(self, step: Callable[[Driver], object]) -> None:
        def take(driver: Driver) -> None:
            try:
                step(driver)
            except (AssertionError, BrokenPipeError) as error:
                driver.failure = str(error)

        with ThreadPoolExecutor() as pool:
            list(pool.map(take, [driver for driver in self if driver.failure is None]))

    def run(self, *commands: str) -> None:
        """Runs commands in order. They are retried, because a stalled machine can break a connection."""
        for command in commands:
            self.eventually({command: "ok"})

    def expect(self, results: dict[str, str]) -> None:
        self.each(lambda driver: driver.expect(results))

    def eventually(self, results: dict[str, str]) -> None:
        self.each(lambda driver: driver.expect(results, TIMEOUT_SECONDS))


@contextmanager
def connected(environment: dict[str, str], wrapper: Sequence[str] = ()) -> Iterator[Drivers]:
    """Starts the drivers, and fails the test at the end if one of them has failed a step."""
    drivers = Drivers()
    with ExitStack() as stack:
        for language in LANGUAGES:
            command = [*wrapper, *participant(language, "driver")]
            process = subprocess.Popen(command, 0, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            drivers.append(Driver(language, stack.enter_context(process)))
            stack.callback(process.kill)
        drivers.run("connect")
        try:
            yield drivers
        finally:
            if any(driver.failure is not None for driver in drivers):
                verdicts = [f"{it.language}: {'passed' if it.failure is None else it.failure}" for it in drivers]
                pytest.fail("\n".join(verdicts), pytrace=False)
