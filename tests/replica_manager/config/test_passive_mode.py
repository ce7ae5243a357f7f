"""`passive_mode = "stopped"` in a cell file."""

from pathlib import Path

import pytest

from replica_manager.config.loader import load
from tests.replica_manager.config.examples import SMALLEST, findings_of

STOPPED = SMALLEST.replace("[service]", 'passive_mode = "stopped"\n[service]')


@pytest.mark.parametrize(
    ("lines", "limits"),
    [
        ("", (5_000, 32 << 20)),
        ("refresh_updates_max = 100", (100, 32 << 20)),
        ("buffer_entries_max = 8000\nbuffer_bytes_max = 67108864", (2_000, 16 << 20)),
    ],
)
def test_refreshes_are_rare_and_fit_into_the_buffer(tmp_path: Path, lines: str, limits: tuple[int, int]) -> None:
    path = tmp_path / "spare.toml"
    path.write_text(f"{STOPPED}\n[updates]\n{lines}\n")
    updates = load(path).updates
    assert (updates.refresh_updates_max, updates.refresh_bytes_max) == limits


@pytest.mark.parametrize("mode", ["crash", "appbft", "pbft", "rebft", "minbft", "reminbft"])
def test_every_other_mode_refuses_it(tmp_path: Path, mode: str) -> None:
    found = findings_of(tmp_path, STOPPED.replace("[service]", f'mode = "{mode}"\n[service]'))
    assert [one.severity for one in found if one.path == "cell.passive_mode"] == ["error"]
