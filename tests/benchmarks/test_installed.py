"""The benchmarks run from an installed package: in an empty directory, and without the optional dependencies."""

import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness.environment import PROJECT

OPTIONAL = "matplotlib flask jinja2 werkzeug gunicorn waitress pymysql psycopg psycopg2 grpc uvloop tests"
MODULES = (
    "benchmarks.commands.bench",
    "benchmarks.commands.chaos",
    "benchmarks.commands.demo",
    "benchmarks.demo.run",
    "benchmarks.chaos.run",
    "benchmarks.null.run",
    "benchmarks.harness.bare_service",
    "benchmarks.harness.load.framed",
    "images.build",
    "images.recipes.fault_injection.treacherous",
    "replica_manager.deploy.machine.network.topology",
)
"""What `spare demo`, `spare chaos quick` and `spare bench null` import, also late or in a child process."""


@pytest.mark.slow
def test_demo_chaos_and_null_import_without_any_extra(tmp_path: Path) -> None:
    """A module that is None in `sys.modules` cannot be imported."""
    program = f"import sys; sys.path.insert(0, {str(PROJECT)!r}); sys.modules.update(dict.fromkeys({OPTIONAL.split()}))"
    program += f"; import {', '.join(MODULES)}"
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
