"""A cell with its operator's machine."""

import json
import signal
import sys
from pathlib import Path

from click.testing import CliRunner, Result

from replica_manager.cli.root import spare
from replica_manager.deploy.machine.cell import LocalCell, kill_and_wait, write_config
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.system.processes import send
from tests.operations.live_cell import COMMAND, REPOSITORY, UNSUPERVISED, LiveCell
from tests.restores.premises import Premises
from tests.restores.record import History, Write
from tests.restores.service import name_in, request_for
from tests.restores.vault import Vault


class Site(LiveCell):
    def __init__(self, directory: Path, vault: Vault | None, mode: str, determinism: str, prefix: str = "ops") -> None:
        command = COMMAND.format(python=sys.executable, service="tests.restores.service")
        variables = f'"PYTHONPATH={REPOSITORY}", "LIST_POISON={directory.parent}/poison"'
        lines = command.replace("[", f'["env", {variables}, ', 1) + f'determinism = "{determinism}"\n'
        backup = f'[backup]\nrepository = "{vault.url}"\narchive_interval_s = 1\nkeep_last = 4\n' if vault else ""
        super().__init__(
            directory,
            UNSUPERVISED,
            backup + "[recovery]\ninterval_s = 0\n[standby]\nlag_alarm_s = 3\n",
            service_lines=lines,
            crash_ms=15_000,
            mode=mode,
        )
        text = "fault_injection = true\n" * (mode == "spare") + self.file.read_text().replace('"ops-', f'"{prefix}-')
        LocalCell.__init__(self, write_config(self.file, text))
        if vault:
            vault.write_keys(directory)
        self.history, self.environment = History(), {"XDG_CACHE_HOME": f"{directory}-cache"}
        self.environment["XDG_STATE_HOME"] = str(directory.parent / "home")
        self.premises = Premises(self)

    def use_clean_disks(self) -> None:
        """Let even the smallest state have them. Call this before the first start."""
        keys = "[recovery]\nclean_disk_bytes_min = 1\nclean_disk_updates_max = 2\n"
        LocalCell.__init__(self, write_config(self.file, self.file.read_text().replace("[recovery]\n", keys)))

    def cut_power(self) -> None:
        """A supervisor must not see the members end."""
        for process in self.processes():
            send(process, signal.SIGSTOP)
        kill_and_wait(self.processes())
        self.premises.lose_unsynced()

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
        (reply,) = self.send(request_for(name) + filler)
        self.history.writes.append(Write(name, *map(int, reply.split()[:2])))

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
        return [name_in(one) for one in items], done.output
