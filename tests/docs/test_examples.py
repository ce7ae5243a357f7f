"""The configurations in `docs/install.md` can be copied as they are."""

import re
from pathlib import Path

import pytest

from replica_manager.config.loader import load

DOCS = Path(__file__).parents[2] / "docs"
SMALLEST, DEVELOPMENT, SWAP = re.findall(r"```toml\n(.*?)```", (DOCS / "install.md").read_text(), re.DOTALL)
EXAMPLES = [
    SMALLEST,
    DEVELOPMENT,
    SMALLEST + SWAP,
    SMALLEST + '\n[hypervisor]\ndriver = "lxc"\n',
    SMALLEST.replace("[cell]\n", '[cell]\nmode = "appbft"\n'),
    (DOCS / "examples" / "hosts.toml").read_text(),
]
"""Includes the variations that the manual describes in prose."""


@pytest.mark.parametrize("example", EXAMPLES)
def test_an_example_is_a_valid_configuration(example: str, tmp_path: Path) -> None:
    path = tmp_path / "spare.toml"
    path.write_text(example)
    assert load(path).cell.f == 1
