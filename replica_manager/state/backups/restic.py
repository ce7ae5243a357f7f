"""Runs restic. Its secrets are files in one directory, and reach it only through its environment.

Its exit code 0 is not believed: `snapshots` skips what it cannot read, and `forget` what it cannot delete.
"""

import contextlib
import copy
import json
import os
import re
import secrets
import shlex
import shutil
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any, Self
from urllib.parse import unquote, urlsplit

from replica_manager.config.schema import Config
from replica_manager.state.backups.directory import BackupError, require_place
from replica_manager.state.backups.time_limits import Ended, run_limited
from replica_manager.system.durable_files import replace_file
from replica_manager.system.required_mounts import remember_mount
from replica_manager.system.scratch import locks_around

KEYS_DIRECTORY = "backup-keys"
PASSWORD, ENVIRONMENT, SSH_KEY, KNOWN_HOSTS = KEY_FILES = ("password", "environment", "ssh-key", "known-hosts")
LOCK_DELAYS_S = (1.0, 3.0, 10.0)
"""Pauses while another process has locked the repository."""
BUSY_DELAYS_S = (10.0,) * 11
"""Further pauses while that process is probably at work. restic retries one failed request for about a minute."""
_UNDER_TWO_MINUTES = re.compile(r"\((1m)?[0-9.]+m?s ago\)")
STALL_VARIABLE, STALL_S = "SPARE_RESTIC_STALL_S", 120
"""How long restic may transfer nothing. Before version 0.17, it waits for ever for the answer to a request."""
QUERY_S, TRANSFER_S = 1800, 86_400
"""The limits in total, for commands without and with the service's data."""
_TRANSFERS = {"backup", "dump", "prune", "rebuild-index"}
_INCOMPLETE = 3
"""The exit code with which `backup` has made a snapshot, but without some files."""
_DAMAGED_INDEX = re.compile(r"<index/\w+>\)?: invalid data")
_DAMAGE = (
    "the repository is damaged: `spare backup` stores an intact backup, and `spare backup --verify` tests the rest"
)
_SSH = ("ssh", "-o", "BatchMode=yes", "-o", "ConnectTimeout=30", "-o", "ServerAliveInterval=15")
_SECRET_LENGTH_MIN = 8
_ERROR_LENGTH_MAX = 600
_HINTS = {
    "wrong password": f"put the password that the repository was created with into {{}}/{PASSWORD}",
    "empty password": f"put the repository's password into {{}}/{PASSWORD}",
    "no space left": "free space on the repository's disk; old backups expire only after a new one is stored",
    "read-only file system": "make the repository writable; only listing, testing and restoring work without that",
    "already locked|invalid lock": "another host's lock lasts until 30 minutes after its process has ended; "
    "if no restic uses the repository, `restic unlock --remove-all` removes it now",
    f"{_DAMAGED_INDEX.pattern}|not found in (repository|index)": "repair the index with `restic rebuild-index`",
    "verification failed|invalid data": _DAMAGE,
    "was stopped after": f"check that the repository answers; if it is only slow, raise {STALL_VARIABLE} in "
    f"{{}}/{ENVIRONMENT}",
    "Is there a repository": "check `repository` in [backup], and that it is mounted or reachable; "
    "only for a new one, run `spare backup --init`",
}
"""The next step, by a pattern in restic's output. `{}` stands for the directory of the secrets."""
_LINE = re.compile(r"(?:export\s+)?([A-Za-z_][A-Za-z0-9_]*)\s*=([^\x00-\x08\x0a-\x1f]*)")
_QUOTED = re.compile(r"""\s*(?:"([^"\\]*)"|'([^']*)')(?:\s+#.*)?""")
_CREDENTIALS = re.compile(r"(?<=://).*@")


class ResticFailed(BackupError):
    """Raised when restic has run and failed."""


def keys_directory(config: Config) -> Path:
    """Return where the operator keeps the secrets of the repository."""
    return config.path.parent / KEYS_DIRECTORY


class Restic:
    """One repository."""

    def __init__(self, location: str, keys: Path) -> None:
        """`keys` has the files `KEY_FILES`, of which only the password is required."""
        self.location, self.keys = location, keys
        self._uses_cache = False

    def cached(self) -> Self:
        """Return this repository with restic's local cache, which saves requests but hides damage."""
        other = copy.copy(self)
        other._uses_cache = True
        return other

    def create(self) -> bool:
        """Create the repository, and a password if there is none. Return False if it exists and can be opened.

        Raises:
            BackupError: it can be neither opened nor created.
        """
        self._variables()
        place = Path(self.location.removeprefix("local:"))
        if place.is_absolute():
            require_place(place)
        is_new = not (self.keys / PASSWORD).exists()
        if is_new:
            self.keys.mkdir(mode=0o700, exist_ok=True)
            replace_file(self.keys / PASSWORD, f"{secrets.token_urlsafe(32)}\n".encode())
        try:
            self.run("init")
        except BackupError as error:
            if "already" not in str(error):
                raise
            if is_new:
                (self.keys / PASSWORD).unlink()
                hint = f"put its password into {self.keys / PASSWORD}"
                raise BackupError(f"{self.location} exists already, but its password is missing", hint) from error
            self.run("cat", "config", "--no-lock")
            return False
        self.run("cat", "config", "--no-lock")
        if place.is_absolute():
            remember_mount(place)
        return True

    def snapshots(self, tags: Sequence[str]) -> list[dict[str, Any]]:
        """Return the snapshots that have all of these tags, and `{"id": ID}` for each one that cannot be read."""
        found, has_remarks = self._readable()
        unreadable = set[str]()
        if has_remarks and (names := self._names()) - found.keys():
            found, _ = self._readable()  # Snapshots may come and go meanwhile.
            unreadable = (names - found.keys()) & self._names()
        tagged = [snapshot for snapshot in found.values() if set(tags) <= set(snapshot.get("tags") or ())]
        return [*tagged, *({"id": name} for name in sorted(unreadable))]

    def _readable(self) -> tuple[dict[str, dict[str, Any]], bool]:
        """Return the snapshots that restic lists, by id, and whether it has printed any error."""
        done = self._checked("snapshots", self._run(("snapshots", "--no-lock", "--json")))
        try:
            return {snapshot["id"]: snapshot for snapshot in json.loads(done.output) or ()}, bool(done.errors)
        except (ValueError, TypeError, KeyError) as error:
            raise self._failure("snapshots", f"its output is not a list of snapshots.\n{done.errors}") from error

    def _names(self) -> set[str]:
        return set(re.findall(r"(?m)^[0-9a-f]{64}$", self.run("list", "snapshots", "--no-lock").decode("latin-1")))

    def store(self, directory: Path, host: str, tags: Sequence[str], parent: str = "") -> str:
        """Make a snapshot of the files in `directory`, and return its id. Files in `parent` are not read again."""
        options = ["--host", host, "--tag", ",".join(tags), *(("--parent", parent) if parent else ("--force",))]
        done = self._run(words := ("backup", "--json", "--quiet", *options, "."), directory)
        if done.code and _DAMAGED_INDEX.search(done.errors):
            self.run("rebuild-index")  # The index only repeats what the packs' headers say.
            done = self._run(words, directory)
        made: list[str] = re.findall(r'"snapshot_id": ?"([0-9a-f]+)"', done.output.decode("latin-1"))
        if done.code == _INCOMPLETE:
            self.forget(made)
        if done.code != 0 or not made:
            raise self._failure("backup", done.errors or "it has made no snapshot")
        return made[-1]

    def fetch(self, snapshot: str, name: str, file: IO[bytes]) -> None:
        """Write one file of a snapshot to `file`; for the name `/`, all of them as a tar archive."""
        self.run("dump", "--no-lock", snapshot, name, output=file)

    def forget(self, snapshots: Sequence[str], *, prunes: bool = False) -> None:
        """Delete snapshots; with `prunes`, also the data that no other snapshot uses."""
        if not snapshots:
            return
        done = self._checked("forget", self._run(("forget", "--quiet", *snapshots)))
        if left := [name for name in self._names() if name.startswith(tuple(snapshots))]:
            raise self._failure("forget", f"the snapshot {min(left)[:8]} is still there.\n{done.errors}")
        if prunes:
            done = self._checked("prune", self._run(("prune", "--quiet")))
            if "unable to remove" in done.errors:
                raise self._failure("prune", done.errors)

    def run(self, *words: str, directory: Path | None = None, output: IO[bytes] | None = None) -> bytes:
        """Run one command, and return its output.

        Raises:
            BackupError: it has failed or reached a time limit. The message has restic's own, without secrets.
        """
        return self._checked(words[0], self._run(words, directory, output)).output

    def _checked(self, action: str, done: Ended) -> Ended:
        if done.code != 0:
            raise self._failure(action, done.errors or f"its exit code is {done.code}")
        return done

    def _run(self, words: Sequence[str], directory: Path | None = None, output: IO[bytes] | None = None) -> Ended:
        variables = self._variables()
        location = variables.get("RESTIC_REPOSITORY", self.location)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RESTIC_")} | variables
        environment |= {"RESTIC_REPOSITORY": location, "RESTIC_PASSWORD_FILE": str(self.keys / PASSWORD)}
        command = [self._program(), *["--no-cache"] * (not self._uses_cache)]
        if location.startswith("sftp:"):
            # restic splits this option by rules of its own, which do not allow every path.
            environment["SPARE_SSH"] = shlex.join(self._ssh(location))
            command += ["-o", "sftp.command=sh -fc 'IFS=; eval exec $SPARE_SSH'"]
        if not re.fullmatch(r"[1-9][0-9]{0,8}", stall := environment.get(STALL_VARIABLE, str(STALL_S))):
            raise BackupError(f"{STALL_VARIABLE} is invalid", f"set it to a number of seconds, such as {STALL_S}")
        limits_s = int(stall), max(int(stall), TRANSFER_S if words[0] in _TRANSFERS else QUERY_S)
        locks = locks_around(directory) if directory else ()  # restic goes on if this process is killed
        for attempt, delay_s in enumerate((*LOCK_DELAYS_S, *BUSY_DELAYS_S, None)):
            done = run_limited([*command, *words], *limits_s, output, env=environment, cwd=directory, pass_fds=locks)
            if not done.code or delay_s is None or "already locked" not in done.errors:
                break
            if attempt >= len(LOCK_DELAYS_S) and not _is_worth_waiting(done.errors):
                break
            time.sleep(delay_s)
            # This removes the locks of this host's ended processes, and any that was not renewed for 30 minutes.
            # The next attempt shows whether it has worked.
            run_limited([*command, "unlock"], int(stall), QUERY_S, env=environment)
        return done._replace(errors="\n".join(map(_plain, done.errors.splitlines())))

    def _program(self) -> str:
        if not (self.keys / PASSWORD).is_file():
            hint = "for a new repository, run `spare backup --init`; otherwise put its password into that file"
            raise BackupError(f"the repository's password, {self.keys / PASSWORD}, is missing", hint)
        if (program := shutil.which("restic")) is None:
            raise BackupError("restic is not installed", "run `apt-get install restic`")
        return program

    def _variables(self) -> dict[str, str]:
        return read_variables(self.keys / ENVIRONMENT, self.location)

    def _ssh(self, location: str) -> list[str]:
        """Return the command that reaches `sftp:[USER@]HOST:PATH` or `sftp://[USER@]HOST[:PORT]/PATH`."""
        words, destination = list(_SSH), location.removeprefix("sftp:").partition(":")[0]
        if location.startswith("sftp://"):
            destination = f"ssh://{urlsplit(location).netloc}"
        if (self.keys / SSH_KEY).exists():
            words += ["-i", str(self.keys / SSH_KEY), "-o", "IdentitiesOnly=yes"]
        if (self.keys / KNOWN_HOSTS).exists():
            words += ["-o", f'UserKnownHostsFile="{self.keys / KNOWN_HOSTS}"', "-o", "StrictHostKeyChecking=yes"]
        return [*words, "-s", "--", destination, "sftp"]

    def _failure(self, action: str, text: str) -> BackupError:
        variables = self._variables()
        passwords = re.findall(r"://[^:]*:(.+)@", variables.get("RESTIC_REPOSITORY", ""))
        for value in (*variables.values(), *passwords, *map(unquote, passwords)):
            text = (
                text.replace(value, "***") if len(value) >= _SECRET_LENGTH_MIN else text.replace(f":{value}@", ":***@")
            )
        # restic prints a line for each of its retries, and may end with a stack trace.
        lines = text.partition("\ngithub.com/restic/")[0].partition("Is there a repository")[0].strip().splitlines()
        lines = [line for line in lines[:-1] if "retrying after" not in line] + lines[-1:]
        cause = " ".join(dict.fromkeys(line.removeprefix("Fatal: ") for line in lines))
        words = " ".join("".join(char if char.isprintable() else " " for char in cause).split())
        message = f"restic {action} has failed on {self.location}: {words[:_ERROR_LENGTH_MAX]}"
        hint = next(
            (hint for sign, hint in _HINTS.items() if re.search(sign, text)),
            "check the repository, and the files in {}",
        )
        return ResticFailed(message, hint.format(self.keys))


def _is_worth_waiting(errors: str) -> bool:
    """Whether a lock is recent. Another host's exclusive lock stops all uploads, so operators must hear of it soon."""
    is_local = f" on {os.uname().nodename} by " in errors
    return bool(_UNDER_TWO_MINUTES.search(errors)) and (is_local or "locked exclusively" not in errors)


def _plain(line: str) -> str:
    """Return the message of a line in JSON, as newer versions print their errors; any other line unchanged."""
    with contextlib.suppress(ValueError, KeyError, TypeError, AttributeError):
        document = json.loads(line)
        return str(document.get("message") or document["error"]["message"])
    return line


def read_variables(file: Path, location: str) -> dict[str, str]:
    """Return the variables for the repository at `location`; none if the file does not exist.

    An error never shows a value, because it may be a secret.

    Raises:
        BackupError: a line is invalid, or names another repository.
    """
    try:
        text = file.read_text("utf-8-sig") if os.path.lexists(file) else ""
    except UnicodeDecodeError:
        raise BackupError(f"{file} is not in UTF-8", "save it in that encoding") from None
    variables = dict[str, str]()
    for number, line in enumerate(map(str.strip, text.split("\n")), 1):
        if line and not line.startswith("#"):
            name, value = _assignment(line, f"line {number} of {file}")
            variables[name] = value
    if _place(variables.get("RESTIC_REPOSITORY", location)) != _place(location):
        message = f"RESTIC_REPOSITORY in {file} names another repository than the cell file, which has {location}"
        raise BackupError(message, "correct one of them; the variable may add only a user and a password to the URL")
    variables.pop("RESTIC_HOST", None)  # From version 0.17 on, restic would hide the snapshots of all other hosts.
    return variables


def _assignment(line: str, place: str) -> tuple[str, str]:
    if not (found := _LINE.fullmatch(line)):
        raise BackupError(f"{place} is invalid", "write NAME=VALUE")
    name, value = found.groups()
    if quoted := _QUOTED.fullmatch(value):
        return name, quoted[1] or quoted[2] or ""
    if value.lstrip().startswith(("'", '"')):
        raise BackupError(f"{place} has unpaired quotes, or a backslash in double quotes", "write NAME='VALUE'")
    return name, re.split(r"\s#", value)[0].strip()


def _place(location: str) -> str:
    """Return a location without its credentials. SFTP keeps its user, since a path may be relative to that home."""
    return (location if location.startswith("sftp:") else _CREDENTIALS.sub("", location)).rstrip("/")
