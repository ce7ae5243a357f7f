"""The rules of `[backup]`."""

import re

from replica_manager.config.findings import Report
from replica_manager.config.schema import Config
from replica_manager.protocol.modes import mode_of

_BACKEND = re.compile(r"[^/]*:")
_BACKENDS = ("azure", "b2", "gs", "local", "rclone", "rest", "s3", "sftp", "swift")
_PASSWORD = re.compile(r"://[^/@:]*:[^/@]*@")


def is_remote(repository: str) -> bool:
    """Return whether a restic repository begins with a backend or a host, rather than being a plain path."""
    return bool(_BACKEND.match(repository))


def check_backup(config: Config, report: Report) -> None:
    """Report settings of `[backup]` that contradict each other, or that would reveal a secret."""
    rules, cell, key = config.backup, config.cell, ("backup", "repository")
    if rules.repository and rules.directory:
        report.error(key, "scheduled backups have only one destination", "remove `directory` or `repository`")
    backend, _, place = rules.repository.partition(":")
    if is_remote(rules.repository) and backend not in _BACKENDS:
        hint = (
            "write sftp:USER@HOST:/PATH for a host, rest:https://HOST/PATH for a REST server, or ./NAME for a directory"
        )
        report.error(key, f"the repository is no path, and begins with none of {', '.join(_BACKENDS)}", hint)
    if backend == "local" and not place.startswith("/"):
        report.error(key, "this path would depend on the working directory", "remove `local:`")
    if _PASSWORD.search(rules.repository):
        hint = "remove it here, and set RESTIC_REPOSITORY to the whole URL in backup-keys/environment"
        report.error(key, "the repository's URL has a password, and every host can read this file", hint)
    if rules.is_archiving and not cell.is_byzantine and not mode_of(cell.mode, cell.f).has_passive_replicas:
        report.error(key, f'a cell with mode = "{cell.mode}" has no updates to archive', "set archive_interval_s = 0")
