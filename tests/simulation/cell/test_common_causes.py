"""One cause ends the domains of all servers: once it is gone the cell serves again, with every acknowledged write.

Source: docs/internals/decisions.md, 0030.
"""

from dataclasses import replace

import pytest

from agreement.changes import ServerLeft
from replica_manager.core.admission.admission import Admission
from replica_manager.core.cell.copies import copies
from replica_manager.core.cell.effects import RequestRepeated
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.restart import departure_helps
from replica_manager.core.membership.cell_restart import RebootMonitor
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.lockstep_cell import RecordingSink
from tests.simulation.cell.options import (
    ALL_END,
    COMMON_CAUSES,
    POISON,
    Options,
    quiet,
    with_common_cause,
)
from tests.simulation.cell.run import Run
from tests.simulation.marks import Mark, reaching

pytestmark = pytest.mark.slow


def newest(f: int = 1) -> Options:
    return with_common_cause(quiet(f), "")


def end_all(run: Run) -> None:
    for server in run.servers:
        for domain in sorted(server.domains):
            server.kill_domain(domain)


def wait(run: Run, seconds: float) -> None:
    run.world.run_until(run.world.now_us + round(seconds * 1e6), lambda: False)


def disks(run: Run) -> set[str]:
    return {domain for server in run.servers for domain in server.hosted.disks}


@pytest.mark.parametrize("cause", COMMON_CAUSES)
def test_the_cell_goes_on_without_an_operator(cause: str) -> None:
    """A short log, so that it would be cut above the disks if nothing held it."""
    run = Run(1, replace(with_common_cause(quiet(1), cause), checkpoint_entries=20))
    run.go()
    events = run.history.events
    assert events[cause] == 1
    assert events["request_skipped" if cause == POISON else "cell_restarted"] > 0
    assert events["operator needed"] == 0


def test_a_disk_goes_only_when_enough_other_domains_hold_the_state() -> None:
    run = Run(0, newest())
    wait(run, 1)
    for server in run.servers:
        server.kill_domain(DomainId(f"s{server.number}.g1"))
    wait(run, 0.4)
    assert {"s0.g1", "s1.g1"} <= disks(run)
    assert "2 other domains hold the state, and 3 are needed" in run.servers[0].core.parts.deletion.objection(None)
    run.go()
    assert not {"s0.g1", "s1.g1"} & disks(run)
    assert run.history.events["cell_reboots"] == 0


def test_a_domain_that_has_broken_the_protocol_is_not_booted_again() -> None:
    run = Run(0, newest())
    wait(run, 1)
    server, liar = run.servers[0], DomainId("s0.g1")
    run.history.faulty[liar] = "it says Hello twice"
    server.core.on_domain_frames(liar, [server.domains[liar].hello()], run.world.now_ms)
    end_all(run)
    run.history.is_bound_exceeded = True
    run.go()
    restarts = [data["cursors"] for _, kind, data in run.history.core_events if kind == "cell_restarted"]
    assert set(restarts[0]) == {"s0.g2", "s1.g1", "s1.g2"}


def end_domains_of_server_0(run: Run) -> None:
    wait(run, 1)
    for domain in sorted(run.servers[0].domains):
        run.servers[0].kill_domain(domain)
    run.history.is_bound_exceeded = True


def test_a_server_whose_domains_have_all_ended_stays_and_replaces_them() -> None:
    run = Run(0, newest())
    end_domains_of_server_0(run)
    run.go()
    events = run.history.events
    assert (events["server_leaves"], events["cell_reboots"], run.history.repairs[0]) == (0, 0, 2)


def test_a_server_without_domains_or_disks_keeps_its_place_in_the_quorum() -> None:
    run = Run(0, newest())
    wait(run, 1)
    run.witnesses[0].crash()
    for domain in sorted(run.servers[0].domains):
        run.history.faulty[domain] = "it says Hello twice"
        run.servers[0].core.on_domain_frames(domain, [run.servers[0].domains[domain].hello()], run.world.now_ms)
    run.history.is_bound_exceeded = True
    run.go()
    assert (run.history.events["server_leaves"], run.history.repairs[0]) == (0, 2)


def test_ended_domains_are_booted_again_when_the_others_do_not_agree_on_a_state() -> None:
    run = Run(0, replace(newest(), requests_per_client=0))
    wait(run, 1)
    liar = DomainId("s1.g2")
    run.history.faulty[liar] = "its state is wrong"
    run.servers[1].domains[liar].rows[b"forged"] = b"row"
    end_domains_of_server_0(run)
    wait(run, 30)
    assert (run.history.events["server_leaves"], run.history.events["cell_restarted"] > 0) == (0, True)
    run.servers[1].core.order_checkpoint(1)
    wait(run, 5)
    assert all(b"forged" not in one.rows for one in run.servers[0].domains.values())
    assert run.faults.budget.is_whole()


def test_a_server_that_cannot_replace_its_domains_leaves_after_a_minute() -> None:
    run = Run(0, replace(newest(), requests_per_client=0))
    end_domains_of_server_0(run)
    run.servers[0].hosted.is_full = True
    run.servers[1].on_link_new(run.servers[0].own)  # it says that it serves
    wait(run, 55)
    assert run.history.events["server_leaves"] == 0
    wait(run, 30)
    assert run.history.events["server_leaves"] == 1


def time_to_reboot_us(run: Run) -> int:
    """End all domains as soon as the cell serves; return how long it waits before it restarts."""
    assert run.world.run_until(60_000_000, lambda: all(server.is_serving for server in run.servers))
    end_all(run)
    ended_us = run.world.now_us
    assert run.world.run_until(60_000_000, lambda: not any(server.is_serving for server in run.servers))
    return run.world.now_us - ended_us


def test_restarts_that_do_not_help_come_ever_later() -> None:
    run = Run(0, replace(newest(), requests_per_client=0))
    wait(run, 1)
    times_us = [time_to_reboot_us(run) for _ in range(4)]
    assert times_us == sorted(times_us)
    assert times_us[0] < 2_000_000 < 4_000_000 <= times_us[-1]


def test_an_operator_cannot_retire_the_domains_that_the_cell_needs() -> None:
    run = Run(0, newest())
    wait(run, 1)
    core = run.servers[0].core
    for domain in list(core.cell.domains):
        core.order_retirement(domain, "all of them")
    wait(run, 0.2)
    assert len(core.cell.domains_in(Role.RETIRED)) == 2


def test_a_request_from_before_a_power_cut_is_never_skipped_automatically() -> None:
    """It may have been answered.  It is retried, and goes through once it does not kill any more."""
    run = Run(0, with_common_cause(replace(quiet(1), requests_per_client=10), ""))
    wait(run, 1)
    run.clients[0].is_to_kill = True
    for server in run.servers:
        server.core.settings = server.core.parts.settings = replace(
            server.core.settings, resolves_held=False
        )  # until they start again
    assert run.world.run_until(5_000_000, lambda: bool(run.history.held))
    run.faults.of_servers.lose_power(is_first=False)
    wait(run, 15)
    assert run.history.events["retry"] > 0
    run.history.lethal.clear()
    run.options = replace(run.options, common_cause=ALL_END)  # the retries have ended all domains
    run.go()
    assert run.history.events["skip"] == 0


def test_a_skipped_request_is_not_reported_as_executed_after_the_log_is_cut() -> None:
    run = Run(0, replace(newest(), checkpoint_entries=20))
    wait(run, 1)
    run.clients[0].is_to_kill = True
    run.go()
    (skipped, *_) = (one for one in run.history.operations if one.is_skipped)
    for core in (server.core for server in run.servers):
        restarted = Admission(CellState.decode(core.cell.encode()), 10, 1000, 1000)
        sink, output = RecordingSink(), CoreOutput()
        restarted.wait(output, sink, Submission(skipped.client, skipped.number, skipped.payload))
        (sequence, *_) = (at for at, request in run.history.requests() if request.payload == skipped.payload)
        restarted.on_repeated(output, RequestRepeated(skipped.client, skipped.number, sequence), None, has_others=True)
        assert [reply.outcome for reply in output.replies] == [Outcome.SKIPPED]


def test_a_server_without_domains_leaves_soon_if_the_others_can_answer_only_then() -> None:
    """With f = 2 a broken host and a crashed server are within the bound."""
    run = Run(0, replace(newest(2), requests_per_client=0))
    end_domains_of_server_0(run)
    run.servers[0].hosted.is_full = True
    run.servers[2].stop(with_domains=True)
    cell = run.servers[1].core.cell
    assert run.world.run_until(15_000_000, lambda: cell.live_servers == (1,))
    assert (cell.threshold, run.history.events["cell_reboots"]) == (2, 0)


def lose_a_domain_and_then_the_other_server(run: Run, absence: str) -> None:
    """Server 0 is left with one domain. Server 1 is away for much longer than the crash timeout, and then returns."""
    first, second = run.servers
    wait(run, 1)
    run.history.is_bound_exceeded = True
    first.kill_domain(DomainId("s0.g1"))
    assert run.world.run_until(5_000_000, lambda: "s0.g1" not in disks(run))
    if absence == "partition":
        for other in (first, *run.witnesses):
            run.network.cut(second.own, other.own)
            run.network.cut(other.own, second.own)
    else:
        second.stop(with_domains=True)
    wait(run, 15)
    if absence == "shutdown":
        first.stop(with_domains=True)
        first.start(MemberState.RETURNING)
        wait(run, 15)
    if absence == "partition":
        run.network.heal_all()
    else:
        second.start(MemberState.RETURNING)


@pytest.mark.parametrize("absence", ["partition", "crash", "shutdown"])
def test_d3_the_cell_waits_for_a_server_with_its_last_copies(absence: str) -> None:
    run = Run(0, newest())
    lose_a_domain_and_then_the_other_server(run, absence)
    assert (run.servers[0].core.cell.live_servers, run.history.repairs[0]) == ((0, 1), 0)
    run.go()
    assert len(copies(run.servers[0].core.cell)) == 4


def test_d3_a_corrupt_last_domain_is_outvoted_by_the_disks_of_the_returning_server() -> None:
    run, last = Run(0, newest()), DomainId("s0.g2")
    wait(run, 1)
    run.history.faulty[last] = "it has a forged row"
    run.servers[0].domains[last].rows[b"forged"] = b"row"
    lose_a_domain_and_then_the_other_server(run, "crash")
    run.go()
    assert [b"forged" in one.rows for server in run.servers for one in server.domains.values()] == [False] * 4
    assert run.history.events["rejoining"] == 0


def test_d3_the_copies_of_one_silent_server_do_not_justify_the_removal_of_another() -> None:
    run = Run(0, newest(2))
    wait(run, 1)
    run.history.is_bound_exceeded = True
    run.servers[0].kill_domain(DomainId("s0.g1"))
    wait(run, 0.1)
    for server in run.servers[1:]:
        server.stop(with_domains=True)
    wait(run, 15)
    assert run.servers[0].core.cell.live_servers == (0, 1, 2)
    for server in run.servers[1:]:
        server.start(MemberState.RETURNING)
        wait(run, 15)
    run.go()


@pytest.mark.parametrize("absence", ["partition", "crash", "shutdown"])
@pytest.mark.long
def test_without_d3_the_cell_never_answers_again(absence: str) -> None:
    run = Run(0, newest(), lambda server: server.agreement.keep_needed_servers(lambda _: False))
    lose_a_domain_and_then_the_other_server(run, absence)
    wait(run, 60)
    cell = run.servers[0].core.cell
    assert (cell.live_servers, len(copies(cell)), cell.threshold) == ((0,), 1, 2)


@pytest.mark.parametrize("number", [0, 1], ids=["leader", "follower"])
def test_a_server_leaves_and_rejoins_while_the_witness_is_down(number: int) -> None:
    run = Run(0, newest())
    wait(run, 1)
    run.witnesses[0].crash()
    run.servers[number].propose_change(ServerLeft(number, fenced=False))
    run.go()
    assert run.history.events["rejoining"] == 1


def test_a_server_keeps_its_disks_in_the_cell_while_a_common_cause_spreads() -> None:
    """Server 2 has crashed, so the departure of server 0 would help. But the domains of server 1 end just then."""
    run = Run(0, replace(newest(2), requests_per_client=0))
    end_domains_of_server_0(run)
    run.servers[0].hosted.is_full = True
    run.servers[2].stop(with_domains=True)
    assert run.world.run_until(15_000_000, lambda: departure_helps(run.servers[0].core.cell))
    with reaching(Mark(RebootMonitor.may_leave, "return not has_disks", "has_disks")):
        wait(run, 0.2)
    for domain in list(run.servers[1].domains):
        run.servers[1].kill_domain(domain)
    assert run.world.run_until(30_000_000, lambda: run.history.events["cell_reboots"] > 0)
    assert run.history.events["server_leaves"] == 0
