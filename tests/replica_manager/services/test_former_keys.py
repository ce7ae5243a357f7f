"""A description of release 0.5.0 still loads, and its former keys get a warning each."""

from pathlib import Path

import pytest

from exec_wrapper.protocol.description import Description, parse_description
from replica_manager.services.description_check import check_description, load_description
from tests.replica_manager.services.descriptions import NODE, PROCESS, TOP


@pytest.mark.parametrize(
    ("top", "section"),
    [
        ("settle_s = 5", ""),
        ('stray_changes = "undo"', ""),
        ('restart_after = "write"', ""),
        ("restart_after_warm_up = false", ""),
        ("agreed_monotonic_clock = true", ""),
        ("", "restart_on_rewind = false"),
        ("", PROCESS + 'ready = "127.0.0.1:81"\nrestart_on_rewind = true'),
    ],
)
def test_a_former_key_is_named_with_what_to_write(tmp_path: Path, top: str, section: str) -> None:
    path = tmp_path / "service.toml"
    path.write_text(f"{TOP}{top}\n{NODE}{section}\n")
    (finding,) = check_description(path)
    assert path.read_text().splitlines()[finding.line - 1] == (top or section).splitlines()[-1]
    assert (finding.severity, "server = " in finding.suggestion) == ("warning", True)
    assert load_description(path).is_kept


def test_the_compiled_description_of_an_older_image_is_read() -> None:
    text = '{"name": "a", "http_address": "unix:/a", "settle_ms": 5000, "stray_changes": "undo"}'
    assert parse_description(text) == Description("a", "unix:/a")
