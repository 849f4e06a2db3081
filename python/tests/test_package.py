"""The installed package: its examples, also beside other etcd clients, and the ways to install it."""

import os
import subprocess
import sys
import tomllib
from importlib.metadata import distribution
from pathlib import Path

import pytest
from cluster import PACKAGE, Cluster, run

EXAMPLES = PACKAGE.parent / "examples/python"
OUTPUTS = {
    "cache": "blue\ngreen\n",
    "elected_service": "wrote plan 0\nwrote plan 1\nwrote plan 2\n",
    "job": "[2, 3] total 5\n",
    "transfer": "accounts/ann 70\naccounts/bob 130\n",
}


@pytest.mark.parametrize("example", sorted(EXAMPLES.glob("*.py")), ids=lambda path: path.stem)
def test_example(server: Cluster, tmp_path: Path, example: Path) -> None:
    environment = server.environment()
    assert run(sys.executable, example, env=environment, cwd=tmp_path) == OUTPUTS[example.stem]
    assert len([line for line in example.read_text().splitlines()[1:] if line]) <= 15


@pytest.mark.parametrize("other", ["etcd3", "aetcd"])
def test_works_beside(server: Cluster, tmp_path: Path, other: str) -> None:
    variable = f"SINEW_TEST_{other.upper()}_PYTHON"
    python = os.environ.get(variable) or pytest.skip(f"{variable} is not set")
    program = f"import {other}\n" + "".join((EXAMPLES / f"{name}.py").read_text() for name in OUTPUTS)
    environment = server.environment()
    assert run(python, "-c", program, env=environment, cwd=tmp_path) == "".join(OUTPUTS.values())


def test_distribution_has_its_own_name_and_no_dependencies() -> None:
    installed = distribution("sinew-client")
    assert {"sinew/__init__.py", "sinew/py.typed", "sinew/_core.pyi"} <= set(map(str, installed.files or []))
    assert not installed.requires
    workspace = tomllib.loads((PACKAGE.parent / "Cargo.toml").read_text())["workspace"]
    assert installed.version == workspace["package"]["version"]


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("source", ["wheel", "sdist", "git"])
def test_installs_outside_the_checkout(server: Cluster, tmp_path: Path, source: str) -> None:
    def execute(*command: str | Path) -> None:
        subprocess.run(command, check=True, env=environment, cwd=tmp_path)

    environment = {name: value for name, value in server.environment().items() if name != "PYTHONPATH"}
    # The release profile differs only in the time that it takes.
    environment["MATURIN_PEP517_ARGS"] = "--profile dev"
    maturin = Path(sys.executable).with_name("maturin")
    requirement = f"git+file://{PACKAGE.parent}#subdirectory=python"
    if source != "git":
        action = "build" if source == "wheel" else "sdist"
        execute(maturin, action, "--manifest-path", PACKAGE / "Cargo.toml", "--out", "dist")
        [requirement] = map(str, (tmp_path / "dist").iterdir())
    execute(sys.executable, "-m", "venv", "venv")
    execute("venv/bin/pip", "install", "--quiet", requirement)
    assert run(tmp_path / "venv/bin/python", EXAMPLES / "cache.py", env=environment, cwd=tmp_path) == OUTPUTS["cache"]
