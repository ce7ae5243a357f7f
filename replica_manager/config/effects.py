"""Finds settings that are valid but have no effect, or a surprising one."""

import itertools
import os
import re
import sys
from collections.abc import Iterator

from images.typed_text import hidden_character
from replica_manager.config.findings import Report
from replica_manager.config.positions import KeyPath
from replica_manager.config.schema import Config

DRIVER: KeyPath = ("hypervisor", "driver")
_VARIABLE = re.compile(r"\$\{?[A-Za-z_]\w*\}?|%[A-Za-z_]{2,}%")


def check_unused(config: Config, report: Report) -> None:
    """Warn about keys that have no effect because of another setting."""
    has_witnesses, is_subprocess = bool(config.cell.witnesses), config.hypervisor.driver == "subprocess"
    cases: tuple[tuple[bool, KeyPath, str, tuple[KeyPath, ...]], ...] = (
        (has_witnesses, ("cell", "witnesses"), "unless witnesses = 0",
         (("cell", "fencing"), ("timeouts", "fence_ms"), ("timeouts", "fence_delay_ms"))),
        (is_subprocess, DRIVER, "on child processes", (("service", "memory_mib"), ("hypervisor", "acceleration"))),
        (is_subprocess and config.service.lanes > 0, DRIVER, "on child processes if `lanes` is set",
         (("service", "vcpus"),)),
        (not config.service.record, ("service", "record"), "without `record` in [service]",
         (("limits", "record_bytes_max"),)),
        (not config.alarm.command, ("alarm", "command"), "without `command` in [alarm]",
         (("alarm", "interval_ms"), ("alarm", "limit_ms"))),
    )  # fmt: skip
    for applies, cause, condition, paths in cases:
        for path in paths:
            if applies and report.is_given(path):
                report.warning(path, f"has no effect {condition}", uses=(cause,))


def check_paths(config: Config, report: Report) -> None:
    """Report paths and names that would be taken more literally than intended.

    `config` must have the values as written in the file, before paths are made absolute.
    """
    for path, text in _paths(config):
        if problem := _unusable(text):
            report.error(path, problem)
            report.taint(path)
        elif variable := _VARIABLE.search(text):
            message = f"variables are not expanded: `{variable[0]}` is taken literally"
            report.warning(path, message, "write the path in full; `~/` is the home directory")
        elif os.path.expanduser(text).startswith("~"):
            report.warning(path, f"there is no user `{text[1:].partition('/')[0]}`, so `~` is taken literally")
        else:
            _check_characters(path, text, report)
    for section, key in itertools.product(("server", "witness"), ("host", "rack")):
        for index, member in enumerate(getattr(config, section)):
            _check_characters((section, index, key), getattr(member, key), report)


def _check_characters(path: KeyPath, text: str, report: Report) -> None:
    if hidden := hidden_character(text):
        report.warning(path, f"the name contains the character {hidden}")
    elif text != text.strip():
        report.warning(path, "the name begins or ends with a space")


def _unusable(text: str) -> str:
    try:
        return "a path cannot contain a NUL character" if b"\0" in os.fsencode(text) else ""
    except UnicodeEncodeError:
        return f"the path cannot be written in this locale's encoding, {sys.getfilesystemencoding()}; use LANG=C.UTF-8"


def _paths(config: Config) -> Iterator[tuple[KeyPath, str]]:
    yield ("cell", "state_dir"), config.cell.state_dir
    yield ("cell", "runtime_dir"), config.cell.runtime_dir
    yield ("service", "record"), config.service.record
    yield ("hypervisor", "image_dir"), config.hypervisor.image_dir
    yield ("backup", "directory"), config.backup.directory
    yield ("http", "tls_certificate"), config.http.tls_certificate
    yield ("http", "tls_key"), config.http.tls_key
    for index, server in enumerate(config.server):
        for directory in server.storage:
            yield ("server", index, "storage"), directory
