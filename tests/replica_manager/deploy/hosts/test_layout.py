"""A deployment plans with the settings that a host reads from the same file."""

from pathlib import Path

import pytest

from replica_manager.config.loader import load
from replica_manager.deploy.hosts.layout import host_config
from tests.replica_manager.deploy.hosts.fake_hosts import TEXT, config_of


@pytest.mark.parametrize(
    "text",
    [
        TEXT,
        TEXT + "[limits]\nrequest_bytes_max = 8388608\n",
        TEXT.replace("[hypervisor]\n", "[hypervisor]\ncpu_weight_background = 0.7\n"),
    ],
    ids=["plain", "large requests", "one weight"],
)
def test_derived_defaults_are_those_of_the_host(text: str, tmp_path: Path) -> None:
    (file := tmp_path / "cell.toml").write_text(text)
    planned, read = config_of(text), load(file)
    for section in ("service", "http", "limits", "updates", "timeouts", "hypervisor"):
        assert getattr(planned, section) == getattr(read, section)


def test_the_file_that_a_member_of_release_0_5_0_runs_with_is_read() -> None:
    config = host_config(TEXT.replace("[cell]\n", "[cell]\nspeak_at_most = 6\n"), Path("/images"))
    assert config is not None
    assert config.cell.max_protocol_version == 6
