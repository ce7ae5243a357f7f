"""The shell uses the core only through its interface."""

import re
from pathlib import Path

from replica_manager.server import byzantine


def test_the_shell_does_not_reach_into_the_parts_of_the_core() -> None:
    source = "".join(path.read_text() for path in Path(byzantine.__file__).parent.glob("*.py"))
    used = set(re.findall(r"(?<!replica_manager\.)(?<![a-z])core\.(\w+)", source))
    assert "take_output" in used
    assert {name for name in used if name in ("replica", "context") or name.startswith("_")} == set()
