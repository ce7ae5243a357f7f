"""A cell with its operator's machine, and the record of what it has acknowledged."""

import json
import sys
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from click.testing import CliRunner, Result

from replica_manager.cli.root import spare
from replica_manager.lab.cell import LocalCell, write_config
from replica_manager.records.state_files.state_disk import OpenStateFile
from tests.operations.live_cell import COMMAND, REPOSITORY, LiveCell
from tests.restores.vault import Vault


class Write(NamedTuple):
    name: str
    sequence: int
    time_us: int

    @property
    def moment(self) -> str:
        return (datetime.fromtimestamp(0, UTC) + timedelta(microseconds=self.time_us)).isoformat()


@dataclass
class History:
    imported: list[str] = field(default_factory=list)
    writes: list[Write] = field(default_factory=list)
    archived_count: int = 0
    """At least so many of the writes have reached the repository."""

    def state(self, count: int | None = None) -> list[str]:
        return [*self.imported, *(one.name for one in self.writes[:count])]

    def ends(self) -> list[list[str]]:
        """Return the states at which the archive may end."""
        return [self.state(count) for count in range(self.archived_count, len(self.writes) + 1)]


class Site(LiveCell):
    def __init__(self, directory: Path, vault: Vault, mode: str, determinism: str, prefix: str = "ops") -> None:
        command = COMMAND.format(python=sys.executable, service="tests.restores.service")
        lines = command.replace("[", f'["env", "PYTHONPATH={REPOSITORY}", ', 1) + f'determinism = "{determinism}"\n'
        backup = f'[backup]\nrepository = "{vault.url}"\narchive_interval_s = 1\nkeep_last = 4\n'
        super().__init__(directory, rest=backup, service_lines=lines, crash_ms=30_000, mode=mode)
        text = "fault_injection = true\n" * (mode == "spare") + self.file.read_text().replace('"ops-', f'"{prefix}-')
        LocalCell.__init__(self, write_config(self.file, text))
        vault.write_keys(directory)
        self.history, self.environment = History(), {"XDG_CACHE_HOME": str(directory / "cache")}

    def run(self, *words: str) -> Result:
        """Run a command in this process, which saves its start."""
        done = CliRunner().invoke(spare, [*words, "-c", str(self.file)], env=self.environment, catch_exceptions=False)
        remarks = [line for line in done.output.splitlines() if line.startswith(("error", "warning"))]
        print(f"  {self.directory.name}: spare {' '.join(words)}: {done.exit_code}", *remarks, sep="\n    ", flush=True)
        assert "Traceback" not in done.output, done.output
        assert "internal error" not in done.output, done.output
        return done

    def must(self, *words: str) -> Result:
        done = self.run(*words)
        assert done.exit_code == 0, done.output
        return done

    def write(self, name: str, filler: bytes = b"") -> None:
        (reply,) = self.send(b"%s %s" % (name.encode(), filler))
        self.history.writes.append(Write(name, *map(int, reply.split())))

    def restored(self, *words: str) -> tuple[list[str] | None, str]:
        """Return the names in the restored state, or None after a refusal, and the output."""
        (path := self.directory / "out").unlink(missing_ok=True)
        done = self.run("restore", *words, "--to-file", str(path))
        if done.exit_code:
            assert ("error: " in done.output, path.exists()) == (True, False), f"R1: no clear refusal: {done.output}"
            return None, done.output
        with OpenStateFile(path) as file:
            state = file.verify()
            items = json.loads(b"".join(map(state.part, range(state.part_count))))
        return [bytes.fromhex(one).partition(b" ")[0].decode() for one in items], done.output
