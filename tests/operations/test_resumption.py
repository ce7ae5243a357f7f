"""A server that was away resumes with its own disks, in cells of processes (docs/internals/rules.md, L15)."""

import signal
from collections.abc import Callable

import pytest

from replica_manager.protocol.version import NEWEST_VERSION
from tests.operations.live_cell import LiveCell

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def started(make_cell: Callable[..., LiveCell], **options: str) -> LiveCell:
    cell = make_cell(cell='restart = "never"', **options)
    cell.ok("cell", "up")
    cell.wait("the newest version", lambda: all(cell.ask(one)["version"]["cell"] == NEWEST_VERSION for one in (0, 1)))
    cell.put_and_get(b"before")
    return cell


def stop(cell: LiveCell, server: int, number: signal.Signals = signal.SIGTERM) -> None:
    cell.kill(f"server {server}", number=number)
    cell.wait("the exit", lambda: not cell.record(f"server {server}").is_alive)
    cell.wait("the departure", lambda: cell.ask(1 - server).get("f_prime") == 0)


def bring_back(cell: LiveCell, server: int) -> list[str]:
    """Start a server, compare the states of all domains, and return how its domains have got theirs."""
    kinds = ("domain_resumed", "resume_failed", "filling_began")
    before = cell.events(*kinds)
    cell.start_member("server", server)
    cell.wait("full redundancy", cell.is_whole)
    cell.wait("the end of all repairs", lambda: not cell.spare("checkpoint")[0])
    assert not cell.events("vote_contradicts", "domain_misbehaved")
    return [one["kind"] for one in cell.events(*kinds) if one["server"] == server and one not in before]


@pytest.mark.long
def test_a_stopped_server_resumes_with_its_own_disks(make_cell: Callable[..., LiveCell]) -> None:
    cell = started(make_cell)
    stop(cell, 1)
    cell.put_and_get(b"missed")
    assert bring_back(cell, 1) == ["domain_resumed"] * 2


@pytest.mark.long
def test_killed_servers_resume_in_turn_with_large_updates_from_disk(make_cell: Callable[..., LiveCell]) -> None:
    cell = started(make_cell, rest="[limits]\nrequest_bytes_max = 4000000\n")
    for server in (1, 0):
        stop(cell, server, signal.SIGKILL)
        for index, size in enumerate((10, 600_000, 3_000_000) * 4):
            cell.put_and_get(b"%d" % index, b"%d" % server * size)
        assert bring_back(cell, server) == ["domain_resumed"] * 2


@pytest.mark.long
def test_a_server_that_has_lost_its_log_does_not_trust_its_disks(make_cell: Callable[..., LiveCell]) -> None:
    cell = started(make_cell)
    stop(cell, 1)
    for file in cell.paths.state("server", 1).glob("agreement.db*"):
        file.unlink()
    assert bring_back(cell, 1) == ["filling_began"] * 2
    stop(cell, 1)
    assert bring_back(cell, 1) == ["domain_resumed"] * 2


@pytest.mark.long
def test_without_a_backlog_a_server_returns_with_fresh_domains(make_cell: Callable[..., LiveCell]) -> None:
    cell = started(make_cell, rest="[updates]\nbacklog_bytes_max = 0\n")
    stop(cell, 1)
    assert bring_back(cell, 1) == ["filling_began"] * 2


@pytest.mark.long
def test_a_disk_that_an_interrupted_return_has_renamed_is_not_used(make_cell: Callable[..., LiveCell]) -> None:
    """The cell has not heard of the new name, so the next process gives it to the second disk."""
    cell = started(make_cell)
    stop(cell, 1)
    (disk,) = cell.paths.state("server", 1).glob("*/s1.g1")
    disk.rename(disk.with_name("s1.g3"))
    cell.put_and_get(b"missed")
    assert bring_back(cell, 1) == ["domain_resumed", "filling_began"]
