"""A model of a server and its domains, which keeps its files with SPARE's own code for logs, disks and the audit."""

import asyncio
import contextlib
import json
import os
from collections.abc import Sequence
from pathlib import Path

from agreement.errors import StorageError
from agreement.identifiers import MemberId
from agreement.storage import Put
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import read_membership, read_trust
from replica_manager.hypervisor.interface import DomainSpec
from replica_manager.hypervisor.subprocess_driver import SubprocessHypervisor
from replica_manager.protocol.identifiers import domain_id, generation_of
from replica_manager.records.audit.chain import COMMAND
from replica_manager.records.audit.file import AuditFile
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.server.domains.disks import DomainStorage, delete_disks, make_directories
from replica_manager.server.storage.audit_log import AuditLog
from replica_manager.server.storage.clean_stop import LogMarks
from replica_manager.server.storage.member_log import open_log
from tests.restores.service import UNSYNCED
from tests.restores.simulated.machine import Process


class Server(Process):
    """It has one domain. As in a real cell, each write is durable in the log, and on the disk after a clean stop."""

    def __init__(self, config: Config, number: int, words: Sequence[str]) -> None:
        """Raises what a real server would exit with."""
        super().__init__()
        self.config, self.number, self._paths = config, number, CellPaths.of(config)
        self._storage, directory = DomainStorage(config, number), self._paths.state("server", number)
        make_directories(config, number)
        self._storage.claim()
        if config.cell.is_byzantine:
            read_trust(self._paths.keys, read_membership(self._paths.keys))
        if isinstance(log := open_log(directory, "none"), str):
            raise StorageError(log)
        self._log, self._marks = log, LogMarks(directory, "sync")
        self._marks.begin()
        self._audit_file = AuditFile(*self._paths.audit_files(MemberId.server(number)))
        self._audit = AuditLog(number, lambda: 0, self._audit_file, lambda *_: None, is_synced=False)
        self.items = [value.hex() for _, value in log.scan(b"i", b"j")]
        self._disk: int | None = None
        """A descriptor, because a domain keeps its working directory when that is moved."""
        if "--import" in words:
            with OpenStateFile(Path(words[words.index("--import") + 1])) as file:
                self.catch_up(json.loads(file.verify().part(0)))
        if "--bootstrap" in words:
            self.renew()
        elif disks := self._storage.disks():
            self._disk = os.open(disks[0][0], os.O_RDONLY)

    @property
    def has_domain(self) -> bool:
        return self._disk is not None

    def catch_up(self, items: Sequence[str]) -> None:
        """Store the cell's requests, in hexadecimal. A server whose log fails ends."""
        try:
            self._log.write(
                [Put(b"i%06d" % at, bytes.fromhex(one)) for at, one in enumerate(items) if at >= len(self.items)]
            )
            self.items = list(items)
            if self.has_domain:
                self._write_disk(UNSYNCED)
        except StorageError, OSError:
            self.end(is_clean=False)

    def admit(self, method: str) -> bool:
        return self._audit.note_command(COMMAND, {"method": method})

    def renew(self) -> None:
        """Give a new domain the state, and delete the disk of the former one."""
        former = {domain: disk for disk, domain in self._storage.disks()}
        domain = domain_id(self.number, max(map(generation_of, former), default=0) + 1)
        disk = self._storage.directories[self._storage.choose(former, ())] / domain
        channel = self._paths.runtime("server", self.number) / f"{domain}.sock"
        spec = DomainSpec(domain, "", channel, disk, self._paths.console(domain), command=("true",))
        asyncio.run(SubprocessHypervisor(isolation="none").define(spec))
        self._close_disk()
        self._disk = os.open(disk, os.O_RDONLY)
        self._write_disk("list.json")
        delete_disks(former.values())

    def _write_disk(self, name: str) -> None:
        with open(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, dir_fd=self._disk), "w") as file:
            json.dump([len(self.items) + 1, list(enumerate(self.items))], file)

    def _close_disk(self) -> None:
        if self._disk is not None:
            os.close(self._disk)

    def end(self, *, is_clean: bool) -> None:
        super().end(is_clean=is_clean)
        with contextlib.suppress(OSError, StorageError):  # Its files may be gone.
            self._log.close()
            if is_clean and self.has_domain:
                self._write_disk("list.json")
                self._marks.end()
        self._close_disk()
        self._audit_file.close()
