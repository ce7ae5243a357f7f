"""Runs restic. Its secrets are files in one directory, and reach it only through its environment."""

import json
import os
import secrets
import shlex
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any
from urllib.parse import urlsplit

from replica_manager.admin.backups.directory import BackupError
from replica_manager.config.schema import Config
from replica_manager.system.durable_files import replace_file
from replica_manager.system.scratch import locks_around

KEYS_DIRECTORY = "backup-keys"
PASSWORD, ENVIRONMENT, SSH_KEY, KNOWN_HOSTS = KEY_FILES = ("password", "environment", "ssh-key", "known-hosts")
LOCK_DELAYS_S = (1.0, 3.0, 10.0)
"""Pauses while another process has locked the repository."""
_SSH = ("ssh", "-o", "BatchMode=yes", "-o", "ConnectTimeout=30", "-o", "ServerAliveInterval=15")
_SECRET_LENGTH_MIN = 8
_ERROR_LENGTH_MAX = 600
_HINTS = {
    "wrong password": f"put the password that the repository was created with into {{}}/{PASSWORD}",
    "empty password": f"put the repository's password into {{}}/{PASSWORD}",
    "no space left": "free space on the repository's disk; old backups expire only after a new one is stored",
    "read-only file system": "make the repository writable; only listing, testing and restoring work without that",
    "verification failed": "the repository is damaged; `restic check --read-data` shows where",
    "Is there a repository": "check `repository` in [backup], and that it is mounted or reachable; "
    "only for a new one, run `spare backup --init`",
}
"""The next step, by words in restic's output. `{}` stands for the directory of the secrets."""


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

    def create(self) -> bool:
        """Create the repository, and a password if there is none. Return False if it exists and can be opened.

        Raises:
            BackupError: it can be neither opened nor created.
        """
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
        return True

    def snapshots(self, tags: Sequence[str]) -> list[dict[str, Any]]:
        """Return the snapshots that have all of these tags."""
        found: list[dict[str, Any]] = json.loads(self.run("snapshots", "--no-lock", "--json", "--tag", ",".join(tags)))
        return found or []

    def store(self, directory: Path, host: str, tags: Sequence[str], parent: str = "") -> str:
        """Make a snapshot of the files in `directory`, and return its id. Files in `parent` are not read again."""
        options = ["--host", host, "--tag", ",".join(tags), *(("--parent", parent) if parent else ("--force",))]
        summary = self.run("backup", "--json", "--quiet", *options, ".", directory=directory).splitlines()[-1]
        return str(json.loads(summary)["snapshot_id"])

    def fetch(self, snapshot: str, name: str, file: IO[bytes]) -> None:
        """Write one file of a snapshot to `file`; for the name `/`, all of them as a tar archive."""
        self.run("dump", "--no-lock", snapshot, name, output=file)

    def forget(self, snapshots: Sequence[str], *, prunes: bool = False) -> None:
        """Delete snapshots; with `prunes`, also the data that no other snapshot uses."""
        if snapshots:
            self.run("forget", "--quiet", *["--prune"] * prunes, *snapshots)

    def run(self, *words: str, directory: Path | None = None, output: IO[bytes] | None = None) -> bytes:
        """Run one command, and return its output.

        Raises:
            BackupError: it has failed. The message has restic's own, without secrets.
        """
        variables = self._variables()
        location = variables.get("RESTIC_REPOSITORY", self.location)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RESTIC_")} | variables
        environment |= {"RESTIC_REPOSITORY": location, "RESTIC_PASSWORD_FILE": str(self.keys / PASSWORD)}
        command = [self._program()]
        if location.startswith("sftp:"):
            # restic splits this option by rules of its own, which do not allow every path.
            environment["SPARE_SSH"] = shlex.join(self._ssh(location))
            command += ["-o", "sftp.command=sh -fc 'IFS=; eval exec $SPARE_SSH'"]
        streams: Any = {"stdin": subprocess.DEVNULL, "stdout": output or subprocess.PIPE, "stderr": subprocess.PIPE}
        streams["pass_fds"] = locks_around(directory) if directory else ()  # restic goes on if this process is killed
        for delay_s in (*LOCK_DELAYS_S, None):
            done = subprocess.run([*command, *words], env=environment, cwd=directory, check=False, **streams)
            if not done.returncode:
                return done.stdout or b""
            if delay_s is None or b"already locked" not in done.stderr:
                break
            time.sleep(delay_s)
            # This removes only the locks of processes that have ended, such as those of a host that lost power.
            subprocess.run([*command, "unlock"], env=environment, check=False, **streams)
        raise self._failure(words[0], done.stderr.decode(errors="replace"), variables)

    def _program(self) -> str:
        if not (self.keys / PASSWORD).is_file():
            hint = "for a new repository, run `spare backup --init`; otherwise put its password into that file"
            raise BackupError(f"the repository's password, {self.keys / PASSWORD}, is missing", hint)
        if (program := shutil.which("restic")) is None:
            raise BackupError("restic is not installed", "run `apt-get install restic`")
        return program

    def _variables(self) -> dict[str, str]:
        file, variables = self.keys / ENVIRONMENT, {}
        for number, line in enumerate(file.read_text(errors="replace").splitlines() if file.exists() else (), 1):
            if line.strip() and not line.lstrip().startswith("#"):
                name, equals, value = line.strip().partition("=")
                if not equals or not name.isidentifier() or "\0" in value:
                    raise BackupError(f"line {number} of {file} is invalid", "write NAME=VALUE, without quotes")
                variables[name] = value
        return variables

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

    def _failure(self, action: str, text: str, variables: dict[str, str]) -> BackupError:
        hidden = [*variables.values(), urlsplit(variables.get("RESTIC_REPOSITORY", "").removeprefix("rest:")).password]
        for value in hidden:
            text = text.replace(value, "***") if value and len(value) >= _SECRET_LENGTH_MIN else text
        # restic prints a line for each of its retries, and may end with a stack trace.
        lines = text.partition("\ngithub.com/restic/")[0].partition("Is there a repository")[0].strip().splitlines()
        lines = [line for line in lines if "retrying after" not in line] or lines[-1:]
        cause = " ".join(dict.fromkeys(line.removeprefix("Fatal: ") for line in lines))
        words = " ".join("".join(char if char.isprintable() else " " for char in cause).split())
        message = f"restic {action} has failed on {self.location}: {words[:_ERROR_LENGTH_MAX]}"
        hint = next(
            (hint for sign, hint in _HINTS.items() if sign in text), "check the repository, and the files in {}"
        )
        return ResticFailed(message, hint.format(self.keys))
