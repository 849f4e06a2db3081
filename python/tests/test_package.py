"""The examples, run outside the checkout from a wheel, and beside other etcd clients."""

import os
import subprocess
import sys
import tomllib
from importlib.metadata import distributions
from pathlib import Path

import pytest
from cluster import PACKAGE, TIMEOUT_SECONDS, Cluster, run

EXAMPLES = PACKAGE.parent / "examples/python"
OUTPUTS = {
    "cache": "blue\ngreen\n",
    "elected_service": "wrote plan 0\nwrote plan 1\nwrote plan 2\n",
    "job": "[2, 3] total 5\n",
    "transfer": "accounts/ann 70\naccounts/bob 130\n",
}


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("wheel")
    run(sys.executable, "-m", "flit_core.wheel", "--outdir", directory, PACKAGE)
    return next(directory.glob("*.whl"))


@pytest.mark.parametrize("example", sorted(EXAMPLES.glob("*.py")), ids=lambda path: path.stem)
def test_example(server: Cluster, wheel: Path, example: Path) -> None:
    environment = server.environment() | {"PYTHONPATH": str(wheel)}
    assert run(sys.executable, example, env=environment, cwd=wheel.parent) == OUTPUTS[example.stem]
    assert len([line for line in example.read_text().splitlines()[1:] if line]) <= 15


def test_orders_example(server: Cluster, wheel: Path) -> None:
    def place(order: str, quantity: str) -> str:
        return run(sys.executable, EXAMPLES / "orders/place.py", order, quantity, env=environment)

    environment = server.environment() | {"PYTHONPATH": str(wheel)}
    with subprocess.Popen([sys.executable, EXAMPLES / "orders/ship.py"], env=environment) as worker:
        try:
            assert place("large", "101") == "aborted: out of stock\n"
            assert place("small", "2") == "shipped 2 items of small\n"
            worker.terminate()
            assert worker.wait(TIMEOUT_SECONDS) == 0
        finally:
            worker.kill()
    with server.connect() as db:
        assert [entry[:2] for entry in db.list("store/orders/")] == [(b"store/orders/small", b"shipped")]


@pytest.mark.parametrize("other", ["etcd3", "aetcd"])
def test_works_beside(server: Cluster, wheel: Path, other: str) -> None:
    variable = f"SINEW_TEST_{other.upper()}_PYTHON"
    python = os.environ.get(variable) or pytest.skip(f"{variable} is not set")
    program = f"import {other}\n" + "".join((EXAMPLES / f"{name}.py").read_text() for name in OUTPUTS)
    environment = server.environment() | {"PYTHONPATH": str(wheel)}
    assert run(python, "-c", program, env=environment, cwd=wheel.parent) == "".join(OUTPUTS.values())


def test_distribution_is_not_named_after_the_module(wheel: Path) -> None:
    (distribution,) = distributions(path=[str(wheel)])
    assert distribution.name == "sinew-client"
    assert "sinew/__init__.py" in map(str, distribution.files or [])


def test_version_is_that_of_the_workspace(wheel: Path) -> None:
    workspace = tomllib.loads((PACKAGE.parent / "Cargo.toml").read_text())["workspace"]
    assert wheel.name.split("-")[1] == workspace["package"]["version"]
