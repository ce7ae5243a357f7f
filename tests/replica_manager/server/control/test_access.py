"""What the audit log records about commands, also when its disk fails."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from replica_manager.admin.audit.changes import commands_of
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_messages import Request
from replica_manager.records.audit.chain import read_chain
from replica_manager.records.audit.file import AuditFile
from replica_manager.server.control.control_socket import REPEAT_S, AccessControl, Caller
from replica_manager.server.storage.audit_log import AuditLog
from tests.upgrade.recordings import unpack_program

ADMIN, VIEWER, ROOT = Caller("alice", "admin"), Caller("vera", "viewer"), Caller("root", "local")


class Member(AuditFile):
    """An audit log with access control, a clock that the test sets, and a disk that can be full."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory / "audit.log", directory / "audit.head")
        self.is_full, self.now_s = False, 0.0
        self.audit = AuditLog(0, lambda: 1, self, lambda _kind, _data: None)
        self.audit.open("witness", None, is_loss=False)
        self.access = AccessControl(self.audit, lambda: self.now_s)

    def append(self, content: bytes) -> None:
        if self.is_full:
            raise OSError("no space left on device")
        super().append(content)

    def admit(self, caller: Caller, method: str, **parameters: Any) -> None:
        asyncio.run(self.access.admit(caller, Request(1, method, parameters)))

    @property
    def lines(self) -> list[str]:
        return [f"{one.by}: {one.summary}" for one in commands_of({0: read_chain(self.read(), 0)}, {})]


@pytest.fixture
def member(tmp_path: Path) -> Iterator[Member]:
    one = Member(tmp_path)
    yield one
    one.audit.close()


def test_a_command_is_durable_before_it_runs(member: Member) -> None:
    member.admit(ADMIN, "retire", domain="s0.g1", unlisted="secret")
    head = member.read_head()
    assert member.lines == ["alice: retire domain=s0.g1"]
    assert head is not None
    assert head.number == read_chain(member.read(), 0).end.number


def test_a_method_without_a_rule_needs_an_admin(member: Member) -> None:
    member.admit(ADMIN, "new_method", password="secret")
    with pytest.raises(RequestRefused, match="needs the role admin"):
        member.admit(VIEWER, "new_method")
    assert member.lines == ["alice: new_method", "vera: new_method refused: it needs the role admin"]


def test_repeated_reads_are_counted_and_local_status_is_not_recorded(member: Member) -> None:
    for member.now_s in (0, 1, REPEAT_S - 1, REPEAT_S):
        member.admit(VIEWER, "status")
        member.admit(ROOT, "status")
    assert member.lines == ["vera: status", "vera: status (2 more since the last record)"]


def test_a_long_parameter_is_truncated(member: Member) -> None:
    member.admit(ADMIN, "stop", reason=["x" * 1000] * 60)
    assert 500 < len(member.lines[0]) < 600


def test_on_a_full_disk_only_reads_and_local_commands_run(member: Member) -> None:
    member.is_full = True
    with pytest.raises(RequestRefused, match="was not executed"):
        member.admit(ADMIN, "stop")
    member.admit(VIEWER, "status")
    member.admit(ROOT, "prune", force=True)
    member.is_full = False
    member.admit(ADMIN, "leave")
    assert member.lines == ["root: prune force=true", "alice: leave"]


@pytest.mark.slow
def test_the_first_release_verifies_and_continues_a_log_with_commands(member: Member, tmp_path: Path) -> None:
    member.admit(ADMIN, "stop")
    release = unpack_program(2, tmp_path / "release")
    modules = {
        name: ".".join(
            next(path for path in release.rglob("*.py") if marker in path.read_text())
            .relative_to(release)
            .with_suffix("")
            .parts
        )
        for name, marker in (("log", "class AuditLog:"), ("file", "class AuditFile:"))
    }
    program = (
        f"import sys, pathlib; sys.path.insert(0, {str(release)!r})\n"
        f"from {modules['log']} import AuditLog; from {modules['file']} import AuditFile\n"
        "AuditLog(0, lambda: 2, AuditFile(pathlib.Path('audit.log'), pathlib.Path('audit.head')), print).close()"
    )
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True, timeout=120)
    chain = read_chain(member.read(), 0)
    assert ([one.kind for one in chain.records], chain.first_break) == (["log_opened", "command", "log_closed"], "")
