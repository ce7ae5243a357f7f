"""`[http]`, and the limits that follow from the largest request."""

from pathlib import Path

import pytest

from replica_manager.admin.checks.preflight import check
from replica_manager.config.loader import load
from tests.replica_manager.intake.certificates import issue

MIB = 1024 * 1024
CELL = """[hypervisor]
driver = "subprocess"
isolation = "none"
[service]
listen = "http"
command = ["env", "{channel}"]
[cell]
name = "door"
network = "loopback"
"""


def written(directory: Path, text: str) -> Path:
    (directory / "cell.toml").write_text(CELL + text)
    return directory / "cell.toml"


def test_limits_that_are_left_out_follow_the_largest_request(tmp_path: Path) -> None:
    config = load(written(tmp_path, f"[limits]\nrequest_bytes_max = {64 * MIB}\nlag_bytes_max = {MIB}"))
    assert (config.limits.frame_bytes_max, config.updates.buffer_bytes_max) == (129 * MIB, 4 * 129 * MIB)
    assert config.limits.lag_bytes_max == MIB
    assert load(written(tmp_path, "")).limits.frame_bytes_max == 16 * MIB


@pytest.mark.parametrize(
    ("text", "severity", "words"),
    [
        (f"[limits]\nrequest_bytes_max = {9 * MIB}\nframe_bytes_max = {8 * MIB}", "error", "frame_bytes_max"),
        (f"[limits]\nrequest_bytes_max = {9 * MIB}\nspool_bytes_max = {8 * MIB}", "error", "spool_bytes_max"),
        (f"[limits]\nrequest_bytes_max = {257 * MIB}", "error", "exceeds the maximum request size"),
        ('[http]\nforwarded_headers = true\ntrusted_proxies = ["10.0.0.1/8"]', "error", "host bits"),
        ('[http]\ntrusted_proxies = ["10.0.0.1"]', "warning", "are not passed to the service"),
        ("[http]\nproxy_protocol = true", "error", "needs trusted_proxies"),
        ('[http]\ntls_certificate = "site.crt"', "error", "needs tls_key"),
        ('[http]\ntls_certificate = "site.crt"\ntls_key = "site.crt"', "error", "no usable key"),
        ('[http]\ntls_certificate = "none.crt"\ntls_key = "site.key"', "error", "No such file"),
    ],
)
def test_what_would_not_work_is_reported(text: str, severity: str, words: str, tmp_path: Path) -> None:
    issue(tmp_path)
    (finding,) = check(written(tmp_path, text))
    assert finding.severity == severity
    assert words in finding.message


def test_the_files_of_a_certificate_are_relative_to_the_configuration(tmp_path: Path) -> None:
    issue(tmp_path)
    assert check(written(tmp_path, '[http]\ntls_certificate = "site.crt"\ntls_key = "site.key"')) == []
