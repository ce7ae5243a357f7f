"""The operator's tools learn the mode only through the fault model and the interface of operations."""

import re
from pathlib import Path

import pytest

from replica_manager.admin.fault_model import fault_model
from replica_manager.config.schema import CellSection
from replica_manager.protocol.modes import ModeName

ROOT = Path(__file__).parents[3]
TOOLS = (
    *(f"replica_manager/{name}" for name in ("admin", "api", "cli", "hosts", "lab", "services", "state")),
    "benchmarks/demo",
)
FLAG = re.compile(r"""(?<!def )\b_?is_byzantine\b|\bin [(\[{]"(pbft|rebft)", "(pbft|rebft)"[)\]}]""")
"""The property, and a copy of its definition."""


def test_only_the_fault_model_and_the_start_of_a_server_read_the_flag() -> None:
    """A server chooses its engine itself, because it must not load the operator's library."""
    files = [path for directory in TOOLS for path in (ROOT / directory).rglob("*.py")]
    readers = [str(path.relative_to(ROOT)) for path in files for _ in FLAG.finditer(path.read_text())]
    assert sorted(readers) == ["replica_manager/admin/fault_model.py", "replica_manager/cli/run.py"]


@pytest.mark.parametrize(("mode", "needed"), [("spare", 1), ("crash", 1), ("appbft", 1), ("pbft", 3), ("rebft", 3)])
def test_a_statement_needs_one_server_more_than_may_lie(mode: ModeName, needed: int) -> None:
    assert fault_model(CellSection(name="shop", mode=mode, f=2)).confirmations == needed
