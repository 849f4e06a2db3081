"""The clusters that the tests share. Each test uses its own keys."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from cluster import Cluster
from relay import Relay

import sinew

# A developer's settings must not direct a test to another cluster.
for name in list(os.environ):
    if name.startswith(("SINEW_", "ETCD")) and not name.startswith("SINEW_TEST_"):
        del os.environ[name]


@pytest.fixture(scope="session")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A single member, so that no election disturbs a test."""
    with Cluster(tmp_path_factory.mktemp("server")) as started:
        yield started


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), 3, secure=True) as started:
        yield started


@pytest.fixture
def db(server: Cluster) -> Iterator[sinew.Client]:
    with server.connect() as client:
        yield client


@pytest.fixture
def peer(server: Cluster) -> Iterator[sinew.Client]:
    """Another connection, which neither the transactions nor the locks of `db` affect."""
    with server.connect() as client:
        yield client


@pytest.fixture
def relay(server: Cluster) -> Iterator[Relay]:
    with closing(Relay(server.endpoints[0])) as started:
        yield started
    assert not started.faults, "a planned fault did not occur"


@pytest.fixture
def relayed(server: Cluster, relay: Relay) -> Iterator[sinew.Client]:
    with server.connect(endpoints=relay.endpoint) as client:
        yield client


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    threads = ThreadPoolExecutor(64)
    yield threads
    # After a failure, a thread may wait until its client is closed.
    threads.shutdown(wait=False)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Prints the measurements. A test is skipped only if the machine lacks something, which must not happen in CI."""
    for report in terminalreporter.getreports("passed") + terminalreporter.getreports("failed"):
        for name, value in sorted(report.user_properties):
            terminalreporter.write_line(f"{report.head_line}: {name} {value}")
    if os.environ.get("CI") == "true" and terminalreporter.stats.get("skipped"):
        pytest.exit("no test may be skipped with CI=true", returncode=pytest.ExitCode.TESTS_FAILED)
