"""The check of a description tells before the build that its cell will refuse a kept server."""

from pathlib import Path

import pytest

from replica_manager.services.description_check import check_description
from tests.replica_manager.services.descriptions import NODE, TOP, written


@pytest.mark.parametrize("server", ["kept", "replaceable"])
@pytest.mark.parametrize(
    ("settings", "fits"), [("", True), ('[cell]\nmode = "rebft"', False), ('determinism = "strict"', False)]
)
def test_a_kept_server_needs_the_default_mode(tmp_path: Path, server: str, settings: str, fits: bool) -> None:
    (tmp_path / "spare.toml").write_text(f'[service]\nimage = "shop"\n{settings}\n')
    findings = check_description(written(tmp_path, f'{TOP}server = "{server}"\n{NODE}'))
    expected = [] if fits or server == "replaceable" else [("warning", "server")]
    assert [(one.severity, one.path) for one in findings] == expected
