"""Reads a configuration file and finds every mistake in it at once.

In order: syntax (`config_syntax`), every field by itself (`config_decode`), defaults (`config_defaults`), values and
members against each other (`config_value_rules`, `config_member_rules`), and for `check` also this machine:
images and disks (`config_environment`).  A mistake is reported once, not again as its consequences.
"""

from pathlib import Path

from images.typed_text import NotText, decode_text
from replica_manager.config.decode import decode
from replica_manager.config.defaults import complete
from replica_manager.config.effects import check_paths, check_unused
from replica_manager.config.findings import ConfigError, Finding, Report
from replica_manager.config.http_rules import check_http
from replica_manager.config.image_defaults import with_image_defaults
from replica_manager.config.member_rules import check_members
from replica_manager.config.positions import find_positions
from replica_manager.config.schema import Config
from replica_manager.config.sizes import check_request_size, derive_sizes
from replica_manager.config.syntax import parse
from replica_manager.config.value_rules import check_values

FILE_BYTES_MAX = 1024 * 1024
"""A configuration is a few kilobytes; a longer file was meant for something else."""


def load(path: Path) -> Config:
    """Return the complete configuration in the file `path`: defaults filled in, paths absolute.

    Raises:
        ConfigError: the file cannot be read or has mistakes; all of them are in `findings`.
    """
    config, report = examine(path)
    _raise_errors(path, report)
    return config


def examine(path: Path) -> tuple[Config, Report]:
    text = read_text(path)
    if isinstance(text, Finding):
        return complete(decode({}, Report(is_partial=True)), path), Report(findings=[text])
    parsed = parse(text, Config)
    report = Report(
        positions=find_positions(parsed.text),
        findings=list(parsed.findings),
        broken_keys=parsed.broken_keys,
        is_partial=bool(parsed.findings),
    )
    config = decode(parsed.values, report)
    check_paths(config, report)
    config = complete(with_image_defaults(config, path, report), path)
    config = derive_sizes(config, report)
    for rule in (check_values, check_unused, check_request_size, check_http, check_members):
        rule(config, report)
    return config, report


def read_text(path: Path) -> str | Finding:
    """Return the text of a file that an operator wrote, or why it cannot be one."""
    try:
        with path.open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
        size = max(len(content), path.stat().st_size)
    except FileNotFoundError:
        return Finding("error", 0, "", "there is no such file", "name one with -c FILE or SPARE_CONFIG")
    except OSError as error:
        return Finding("error", 0, "", f"cannot be read: {error.strerror}")
    if len(content) > FILE_BYTES_MAX:
        return Finding("error", 0, "", f"has {size} bytes; a configuration has at most {FILE_BYTES_MAX}")
    try:
        return decode_text(content)
    except NotText as error:
        return Finding("error", error.line, "", str(error), error.hint)


def _raise_errors(path: Path, report: Report) -> None:
    findings = report.in_file_order()
    if any(finding.severity == "error" for finding in findings):
        raise ConfigError(str(path), findings)
