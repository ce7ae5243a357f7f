"""The rules of `[backup]`."""

import re

from replica_manager.config.findings import Report, has_url_password
from replica_manager.config.schema import Config
from replica_manager.protocol.modes import mode_of

_BACKEND = re.compile(r"[a-z][a-z0-9]+:")
_BACKENDS = ("azure", "b2", "gs", "local", "rclone", "rest", "s3", "sftp", "swift")


def is_remote(repository: str) -> bool:
    """Return whether a restic repository begins with the name of a backend, rather than being a plain path."""
    return bool(_BACKEND.match(repository))


def misleading_place(config: Config) -> tuple[str, str] | None:
    """Return a message and a hint if the repository is not where its name suggests.

    This is no error, because the members must start with such a file, and backups may already be in that place.
    """
    repository = config.backup.repository
    backend, colon, place = repository.removeprefix(f"{config.path.parent}/").partition(":")
    hint = "write sftp:USER@HOST:/PATH for a host, or rest:https://HOST/PATH for a REST server"
    if not is_remote(repository):
        return ("the repository is a directory beside the cell file", hint) if colon and "/" not in backend else None
    if backend == "local" and not place.startswith("/"):
        return "the repository depends on the working directory", "remove `local:`"
    return None if backend in _BACKENDS else (f"restic has no backend `{backend}`", hint)


def check_backup(config: Config, report: Report) -> None:
    """Report settings of `[backup]` that contradict each other, or that would reveal a secret."""
    rules, cell, key = config.backup, config.cell, ("backup", "repository")
    if rules.repository and rules.directory:
        report.error(key, "scheduled backups have only one destination", "remove `directory` or `repository`")
    if warning := misleading_place(config):
        report.warning(key, *warning)
    if has_url_password(rules.repository):
        hint = "remove it here, and set RESTIC_REPOSITORY to the whole URL in backup-keys/environment"
        report.error(key, "the repository's URL has a password, and every host can read this file", hint)
    if rules.is_archiving and not cell.is_byzantine and not mode_of(cell.mode, cell.f).has_passive_replicas:
        report.error(key, f'a cell with mode = "{cell.mode}" has no updates to archive', "set archive_interval_s = 0")
