"""Compiles the agent in a root file system of its own, so that neither this machine nor a guest needs a JDK."""

import shutil
from pathlib import Path

from images.bootstrap import Workshop, bootstrap_kernel
from images.child_process import run
from images.java_agent import COMPILER_HOME, COMPILER_PACKAGES, COMPILER_RELEASE, javac_arguments, write_jar


def unpack_compiler(target: Path, workshop: Workshop) -> None:
    """Write the archive of that file system. Like a kernel, the packages need no installation."""
    bootstrap_kernel(COMPILER_RELEASE, ",".join(COMPILER_PACKAGES), target, workshop)


def compile_agent(compiler: Path, sources: dict[str, bytes], target: Path, workshop: Workshop) -> None:
    """Write the jar `target`.

    Raises:
        BuildFailed: the compiler failed.
        DiskFull: no space left.
    """
    root = workshop.directory / "java-compiler"
    root.mkdir()
    for name, content in sources.items():
        (root / name).write_bytes(content)
    # Without /proc, the loader cannot find libraries relative to the program.
    environment = {**workshop.environment(), "LD_LIBRARY_PATH": f"{COMPILER_HOME}/lib"}
    for command in (
        ["tar", "--extract", "--directory", str(root), "--file", str(compiler)],
        ["chroot", str(root), f"{COMPILER_HOME}/bin/javac", *javac_arguments(sources, "/classes")],
    ):
        run(command, workshop.progress, workshop.log, environment)
    write_jar(root / "classes", root, target)
    shutil.rmtree(root)
