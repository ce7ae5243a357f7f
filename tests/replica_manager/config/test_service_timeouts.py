"""The timeouts of a cell follow from that of its service."""

from pathlib import Path

import pytest

from images.catalog import Catalog
from replica_manager.config.defaults import proxy_deadline_s
from replica_manager.config.findings import ConfigError
from replica_manager.config.loader import load
from tests.images.image_directories import put_image


def cell_file(directory: Path, lines: str = "", **manifest: int) -> Path:
    put_image(Catalog(directory / "images"), "site", adapter="generic", **manifest)
    path = directory / "spare.toml"
    path.write_text(f'[cell]\nname = "a"\n[hypervisor]\nimage_dir = "images"\n[service]\nimage = "site"\n{lines}')
    return path


@pytest.mark.parametrize(
    ("lines", "manifest", "expected_s"),
    [
        ("", {}, (5, 30, 120)),
        ("", {"request_timeout_s": 100}, (200, 300, 400)),
        ("", {"request_timeout_s": 1}, (5, 30, 120)),
        ("", {"request_timeout_s": 30, "command_timeout_s": 600}, (60, 90, 660)),
        ("request_timeout_s = 100", {}, (200, 300, 400)),
        ("[timeouts]\nunanswered_ms = 1000\nexecution_limit_ms = 101_000", {"request_timeout_s": 100}, (1, 300, 101)),
    ],
)
def test_the_alarm_the_proxy_and_the_manager_wait_longer_than_the_adapter(
    tmp_path: Path, lines: str, manifest: dict[str, int], expected_s: tuple[int, ...]
) -> None:
    config = load(cell_file(tmp_path, lines, **manifest))
    times = config.timeouts
    assert (times.unanswered_ms / 1000, proxy_deadline_s(config), times.execution_limit_ms / 1000) == expected_s


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ("[timeouts]\nexecution_limit_ms = 120_000", "stopped before its adapter has ended a request"),
        ("request_timeout_s = 119", "less than the image's"),
    ],
)
def test_a_wrong_order_is_refused(tmp_path: Path, lines: str, message: str) -> None:
    with pytest.raises(ConfigError) as raised:
        load(cell_file(tmp_path, lines, request_timeout_s=120))
    assert [message in one.message for one in raised.value.findings if one.severity == "error"] == [True]


@pytest.mark.parametrize(("lines", "expected_ms"), [("", 400_000), ("[timeouts]\nstall_max_ms = 9000", 9000)])
def test_a_dispute_waits_for_passive_replicas_that_start_their_application(
    tmp_path: Path, lines: str, expected_ms: int
) -> None:
    assert load(cell_file(tmp_path, lines, request_timeout_s=100)).timeouts.stall_max_ms == expected_ms
