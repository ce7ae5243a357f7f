"""An unmodified site in a cell: no store loses anything, and no client harms the others."""

import random
from collections import Counter
from itertools import pairwise

import pytest

from benchmarks.linearizability.checker import check
from replica_manager.protocol.reasons import DISSENT
from tests.power_loss.cell import BOOT_S
from tests.simulation.cell.registers import RegisterModel
from tests.tiers import release
from tests.vm.probe_cell import STORES, ProbeCell, RegisterClients, Writers, probe_cell, repeating
from tests.waiting import until

pytestmark = [pytest.mark.vm, pytest.mark.disk, pytest.mark.long]

HOSTILE_PAGES = {"/noise": "executed; the replicas disagree", "/write-noise": "not executed", "/crash": "crashed"}
DISSENT_INTERVAL_S = 15


@pytest.fixture(scope="module")
def shared_cell(directory, catalog):
    with probe_cell(directory, catalog, dissent_interval_s=DISSENT_INTERVAL_S) as cell:
        yield cell


@pytest.fixture
def cell(shared_cell):
    shared_cell.begin_test()
    return shared_cell


def cut_power(cell: ProbeCell, chance: random.Random) -> None:
    assert cell.disk_count == 3, "a member has no disk of its own, so nothing would be lost"
    cell.cut_power(chance)
    cell.up()


def crash_server(cell: ProbeCell, server: int, work) -> None:
    """Kill a server, go on without it, and let it rejoin."""
    cell.kill_member("server", server)
    work()
    cell.start_members([("server", server)])
    cell.wait_for_states(lambda states: set(states) == {"serving"}, BOOT_S)


def require_only_dissenters_are_replaced(cell: ProbeCell, faulty=()) -> None:
    """Correct domains are replaced for dissent alone, and at most one per interval."""
    assert not [event for event in cell.events("role_changed") if event["data"]["reason"].startswith("convicted")]
    first = {}
    for event in cell.events("domain_suspected"):
        first.setdefault(event["data"]["domain"], event)
    correct = [event for domain, event in first.items() if domain not in faulty]
    assert {event["data"]["reason"] for event in correct} <= {DISSENT}
    times_s = sorted(event["at_us"] / 1e6 for event in correct)
    assert all(later - earlier > DISSENT_INTERVAL_S - 1 for earlier, later in pairwise(times_s)), times_s


@pytest.mark.parametrize(("requests", "cuts"), [(5, 2), release(200, 10)])
def test_hostile_pages_and_power_cuts_lose_nothing(cell, requests, cuts):
    writers, first_domains, before = Writers(cell), cell.in_use(), Counter(cell.status(0)["counters"])
    with writers.running():
        for page, text in HOSTILE_PAGES.items():
            replies = Counter(cell.fetch(page) for _ in range(requests))
            assert all(status == 502 and text in body for status, body in replies), (page, replies)
        writers.wait_for_more()
    assert writers.errors == []
    require_only_dissenters_are_replaced(cell)
    assert cell.in_use() == first_domains
    alarms = {event["data"]["case"]: event["data"] for event in cell.events("request_disputed")}
    assert (alarms["void"]["request"], alarms["void"]["differs_in"]) == ("GET /write-noise", "update")
    counters = Counter(cell.status(0)["counters"]) - before
    assert (counters["disputes_reply_disputed"], counters["disputes_void"]) == (requests, requests)

    chance = random.Random(1)
    with writers.running(pause_s=0.02):  # so that writes are under way at each cut
        for _ in range(cuts):
            writers.wait_for_more(chance.randint(1, 30))
            cut_power(cell, chance)
        writers.wait_for_more()
    assert len(writers.errors) <= cuts * len(STORES), "only requests that were under way at a cut may fail"
    writers.require_exactly_what_was_acknowledged()
    cell.require_whole_and_equal()


def test_a_request_that_hangs_is_undone_and_a_server_crash_is_invisible(cell):
    writers = Writers(cell)
    with writers.running():
        assert cell.fetch("/hang")[0] == 504
        for server in (0, 1):
            writers.wait_for_more()
            crash_server(cell, server, writers.wait_for_more)
    assert writers.errors == []
    writers.require_exactly_what_was_acknowledged()
    cell.require_whole_and_equal()


def test_a_random_bit_stays_linearizable_under_each_fault(cell):
    clients, faulty = RegisterClients(cell), []

    def flip(count=40):
        for _ in range(count):
            clients.flip()

    with repeating(*[clients.read] * 3, pause_s=0.05):
        flip()
        for script in ("touch /srv/lie", "kill -STOP -1"):
            cell.require_whole_and_equal()
            faulty.append(cell.domains("active")[0])
            cell.intrude(faulty[-1], script)
            flip()
            until(lambda: faulty[-1] not in cell.in_use(), "the faulty domain is replaced", BOOT_S)
        cell.require_whole_and_equal()
        require_only_dissenters_are_replaced(cell, faulty)
        crash_server(cell, 0, flip)
        assert clients.errors == []
        with repeating(clients.flip):
            flip(20)
            cut_power(cell, random.Random(2))
        flip(20)
    assert len(clients.errors) <= 3, "only reads that were under way at the cut may fail"
    history = clients.history()
    assert Counter(one.client for one in history)["flip"] >= 100
    verdict = check(history, RegisterModel())
    assert verdict.is_proven, verdict.explain()
    cell.require_whole_and_equal()
