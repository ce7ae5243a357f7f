"""Compiles the agent with this machine's JDK."""

import subprocess
from pathlib import Path

import pytest

from images import java_agent
from tests.needs import need
from tests.scratch import fill_once, run_directory


@pytest.fixture(scope="session")
def agent() -> str:
    need("javac", java_agent.ASM)
    return str(fill_once(run_directory() / "java-agent", _compile) / "java.jar")


def javac(*arguments: str | Path) -> None:
    subprocess.run(["javac", "-J-XX:TieredStopAtLevel=1", *arguments], check=True)


def _compile(directory: Path) -> None:
    paths = [str(Path(java_agent.__file__).with_name(name)) for name in java_agent.sources()]
    javac("-Werror", *java_agent.javac_arguments(paths, str(directory)))
    java_agent.write_jar(directory, Path("/"), directory / "java.jar")
