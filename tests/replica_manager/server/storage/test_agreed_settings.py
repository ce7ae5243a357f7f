"""The settings that cannot change once a cell has served."""

from pathlib import Path

import pytest

from replica_manager.config.loader import load
from replica_manager.config.schema import Config
from replica_manager.server.storage.member_log import keep_agreed_settings
from replica_manager.system.errors import OtherSettings

FILE = """
[cell]
name = "shop"
{cell}
[service]
image = "key-value"
{rest}
"""


def config(directory: Path, cell: str = "", rest: str = "") -> Config:
    file = directory / "cell.toml"
    file.write_text(FILE.format(cell=cell, rest=rest))
    return load(file)


@pytest.mark.parametrize(
    ("cell", "rest", "former"),
    [
        ('mode = "crash"', "", 'mode = "spare" and f = 1'),
        ("", "[limits]\nclient_table_entries_max = 60000", "client_table_entries_max = 50000 and clock_start_us = 0"),
        ("", "clock_start_us = 5", "client_table_entries_max = 50000 and clock_start_us = 0"),
    ],
)
def test_a_cell_that_has_served_keeps_what_its_state_depends_on(
    tmp_path: Path, cell: str, rest: str, former: str
) -> None:
    """A server that replayed its log with another value would reach a different state than its peers, and all would
    exit.
    """
    first, changed = config(tmp_path), config(tmp_path, cell, rest)
    keep_agreed_settings(tmp_path, first, is_new=True)
    before = {file.name: file.read_bytes() for file in tmp_path.iterdir()}
    with pytest.raises(OtherSettings, match=former):
        keep_agreed_settings(tmp_path, changed, is_new=False)
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == before
    keep_agreed_settings(tmp_path, first, is_new=False)
    keep_agreed_settings(tmp_path, changed, is_new=True)
    with pytest.raises(OtherSettings):
        keep_agreed_settings(tmp_path, first, is_new=False)


def test_a_cell_of_an_older_release_records_the_configured_settings(tmp_path: Path) -> None:
    """Such a cell has only the mode file, which may be empty."""
    for former in ("", 'mode = "spare" and f = 1\n'):
        (tmp_path / "mode").write_text(former)
        (tmp_path / "agreed-settings").unlink(missing_ok=True)
        keep_agreed_settings(tmp_path, config(tmp_path, rest="clock_start_us = 5"), is_new=False)
        with pytest.raises(OtherSettings, match="clock_start_us = 5"):
            keep_agreed_settings(tmp_path, config(tmp_path), is_new=False)
