"""Runs a null cell with the code of release 0.1.0, which a checkout keeps for its upgrade tests."""

import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.harness.cell import MeasuredCell, null_cell
from benchmarks.harness.environment import PROJECT
from benchmarks.harness.report import Report

RELEASE = "0.1.0"
PROTOCOL_VERSION = 2
RECORDED = PROJECT / f"tests/upgrade/recorded/version-{PROTOCOL_VERSION}/program.tar.xz"


@contextmanager
def release_cell(directory: Path, report: Report) -> Iterator[MeasuredCell]:
    """Like `null_cell`, but the managers, the witness and the domains run the recorded release."""
    program = directory / "program"
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, program, ignore_errors=True)
        shutil.unpack_archive(RECORDED, program)
        metadata = program / f"spare-{RELEASE}.dist-info"  # the release reads its version from there
        metadata.mkdir(exist_ok=True)
        (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: spare\nVersion: {RELEASE}\n")
        with _children_importing_from(program):
            cell = stack.enter_context(null_cell(directory, report))
        assert cell.status(0)["version"]["cell"] == PROTOCOL_VERSION, "the members run other code than the release"
        yield cell


@contextmanager
def _children_importing_from(program: Path) -> Iterator[None]:
    previous = os.environ.get("PYTHONPATH")
    os.environ["PYTHONPATH"] = str(program)
    try:
        yield
    finally:
        if previous is None:
            del os.environ["PYTHONPATH"]
        else:
            os.environ["PYTHONPATH"] = previous
