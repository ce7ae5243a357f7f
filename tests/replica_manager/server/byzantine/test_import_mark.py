"""The mark of an import stays until the log says that the disk holds a state. A restart would otherwise wipe it."""

import asyncio
import contextlib
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from agreement.identifiers import MemberId
from agreement.pbft.certificates import Signatures
from agreement.storage import Put, Write
from exec_wrapper.protocol.wire import WrapperHello
from replica_manager.byzantine import domains
from replica_manager.byzantine.configured import settings_of
from replica_manager.byzantine.core import ByzantineCore
from replica_manager.config.paths import CellPaths
from replica_manager.config.signing_files import read_membership
from replica_manager.protocol.identifiers import DomainId
from replica_manager.records.audit.file import AuditFile
from replica_manager.records.events.log import EventLog
from replica_manager.server.byzantine.log import ServerKeys, ServerLog
from replica_manager.server.byzantine.shell import ByzantineServer
from replica_manager.server.domains.service_watch import ServiceWatch
from replica_manager.server.maintenance import MaintenanceState
from replica_manager.server.storage.audit_log import AuditLog
from replica_manager.system.clock import SystemClock, monotonic_ms
from tests.replica_manager.server.byzantine.keyed_cell import keyed_config
from tests.simulation.fake_part_spool import MemorySpool


class IdleDomains:
    """Stands in for `LocalDomains`. Nothing boots, so the test decides when a domain links or stops."""

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        work.close()

    def send(self, domain: DomainId, frame: object) -> None:
        pass

    def power(self, domain: DomainId, action: object) -> None:
        pass


@pytest.mark.parametrize("is_given_up", [False, True])
def test_the_mark_is_removed_only_after_the_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_given_up: bool
) -> None:
    config, domain = keyed_config(tmp_path), DomainId("s0.g1")
    events, paths = EventLog(0, SystemClock().wall_us), CellPaths.of(config)
    log = ServerLog(config, 0, is_born=True, accepts_loss=False, on_sync_failure=print)
    keys, first = ServerKeys(config, 0, log, events.record), read_membership(paths.keys)
    keys.bootstrap(first)
    log.marks.begin_import()
    failures: list[Exception] = []
    marked_at_record, write = [], log.storage.write

    def observed_write(batch: Sequence[Write]) -> None:
        records = [one.value for one in batch if isinstance(one, Put) and one.key == domains.KEY]
        if records and not msgspec.msgpack.decode(records[-1], type=domains.Disks).is_clean:
            marked_at_record.append(log.marks.is_importing)
        write(batch)

    async def link() -> None:
        parts = (
            0,
            first,
            Signatures(keys.signer),
            settings_of(config, is_founder=True),
            log.storage.scan,
            MemorySpool(),
        )
        core = ByzantineCore(
            *parts,
            wall_us=SystemClock().wall_us,
            random=lambda: bytes(16),
            is_wrapped=lambda: False,
            now_ms=monotonic_ms(),
        )
        file = AuditFile(paths.audit_log(0), paths.audit_head(0))
        audit = AuditLog(0, SystemClock().wall_us, file, events.report, is_synced=False)
        server: ByzantineServer = ByzantineServer(
            config,
            core,
            log,
            keys,
            events,
            audit,
            failures.append,
            hypervisor=Mock(),
            connect=Mock(),
            service_watch=ServiceWatch(events.record, on_failed_fill=None),
            state_import=None,
            maintenance=MaintenanceState(config, MemberId.server(0), lambda: server),
        )
        with contextlib.closing(server.worker), contextlib.closing(audit):
            server.begin()
            if is_given_up:
                server.on_domain_gone(domain, "it has stopped")
            server.on_domain_linked(domain, WrapperHello(bytes(16), 1, 1, False, "kv", "1", ""))
            server.flush()
            server.halt()
        await asyncio.sleep(0)

    monkeypatch.setattr("replica_manager.server.byzantine.shell.LocalDomains", lambda *_, **__: IdleDomains())
    monkeypatch.setattr(log.storage, "write", observed_write)
    with contextlib.closing(log.storage):
        asyncio.run(link())
    assert not failures
    assert (marked_at_record, log.marks.is_importing) == (([], True) if is_given_up else ([True], False))
