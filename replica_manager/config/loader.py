"""Loads a configuration file and reports its first syntax error, or else all its errors at once.

The steps are: TOML syntax, individual fields (`decode`), defaults (`defaults`), and rules that involve several values
(`value_rules`, `member_rules`). Each error is reported once, without follow-up errors. `admin.checks.preflight` adds
the checks that depend on this machine.

Every member runs this code. It loads `hints` only if the file has a value of the wrong type.
"""

import tomllib
from pathlib import Path
from typing import Any

from images.input_limits import TEXT_BYTES_MAX, TooComplex, load_toml
from images.typed_text import NotText, character_hint, decode_text
from replica_manager.config.decode import decode
from replica_manager.config.defaults import complete, derive_defaults, with_image_defaults
from replica_manager.config.findings import ConfigError, Finding, Report
from replica_manager.config.member_rules import check_members
from replica_manager.config.positions import find_positions
from replica_manager.config.schema import Config, FrontSection
from replica_manager.config.value_rules import check_paths, check_values
lazy from replica_manager.config.byzantine_rules import check_byzantine
lazy from replica_manager.config.front_rules import check_front

FILE_BYTES_MAX = TEXT_BYTES_MAX
"""A configuration has a few kilobytes. A much larger file is probably the wrong file."""


def load(path: Path) -> Config:
    """Return the configuration in `path`, with defaults filled in and paths made absolute.

    Raises:
        ConfigError: the file cannot be read or has errors. `findings` lists all of them.
    """
    config, report = examine(path)
    if any(finding.severity == "error" for finding in report.findings):
        raise ConfigError(str(path), report.in_file_order())
    return config


class FileWatch:
    """Reads the file of a running process again, to find members that have moved."""

    def __init__(self, config: Config) -> None:
        self._path, self._cell = config.path, config.cell.name
        self._stamp: tuple[int, int, int] | None = None

    def read_if_changed(self) -> Config | None:
        """Return the file's configuration; None if it is unchanged, missing, invalid or for another cell. Blocks."""
        try:
            found = self._path.stat()
            stamp, self._stamp = self._stamp, (found.st_ino, found.st_mtime_ns, found.st_size)
            if stamp == self._stamp or not self._path.is_file():
                return None
            config = load(self._path)
        except OSError, ConfigError:
            return None
        return config if config.cell.name == self._cell else None


def examine(path: Path, text: str | Finding | None = None) -> tuple[Config, Report]:
    """Return the configuration in `path` and all findings. Invalid values are replaced by placeholders.

    `text` stands in for the result of `read_text`. If the file is not TOML, the report has no positions.
    """
    values, report = parse(read_text(path) if text is None else text)
    if report.findings:
        return complete(decode({}, Report()), path), report
    config = decode(values, report)
    check_paths(config, report)
    config = complete(with_image_defaults(config, path, report), path)
    config = derive_defaults(config, report)
    if config.cell.is_byzantine or config.cell.servers or report.is_given(("byzantine",)):
        check_byzantine(config, report)
    if config.front != FrontSection():
        check_front(config, report)
    check_values(config, report)
    check_members(config, report)
    return config, report


def parse(text: str | Finding) -> tuple[dict[str, Any], Report]:
    """Return the values in a result of `read_text`, and a report with their lines.

    If it is not TOML, there are no values, and the report has one finding. That never quotes a value, which may be a
    secret.
    """
    if isinstance(text, Finding):
        return {}, Report(findings=[text])
    try:
        return load_toml(text), Report(positions=find_positions(text))
    except TooComplex as error:
        finding = Finding("error", error.line, "", str(error))
    except tomllib.TOMLDecodeError as error:
        hint = character_hint(text.split("\n")[error.lineno - 1])
        finding = Finding("error", error.lineno, "", f"not TOML: {error.msg}, at column {error.colno}", hint)
    return {}, Report(findings=[finding])


def read_text(path: Path) -> str | Finding:
    """Return the text of a hand-written file, or a finding that explains why it cannot be read as text."""
    try:
        with path.open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
        size = max(len(content), path.stat().st_size)
    except FileNotFoundError:
        return Finding("error", 0, "", "there is no such file", "specify the file with -c FILE or SPARE_CONFIG")
    except OSError as error:
        return Finding("error", 0, "", f"cannot be read: {error.strerror}")
    if len(content) > FILE_BYTES_MAX:
        return Finding("error", 0, "", f"has {size} bytes; a configuration file may have at most {FILE_BYTES_MAX}")
    try:
        return decode_text(content)
    except NotText as error:
        return Finding("error", error.line, "", str(error), error.hint)
