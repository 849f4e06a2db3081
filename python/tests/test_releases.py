"""Programs that were written for earlier releases of the package work unchanged."""

import sys
from pathlib import Path

from cluster import PACKAGE, Cluster, run


def test_a_program_for_release_0_6_works_unchanged(tmp_path: Path) -> None:
    with Cluster(tmp_path) as empty:
        assert run(sys.executable, PACKAGE / "tests/release_0_6.py", env=empty.environment()) == "done\n"
