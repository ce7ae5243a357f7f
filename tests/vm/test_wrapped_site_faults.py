"""An unmodified site in a cell: no store loses anything, and no client harms the others."""

import random
from collections import Counter
from itertools import pairwise

import pytest

from benchmarks.linearizability.checker import check
from replica_manager.protocol.reasons import DISSENT
from tests.power_loss.cell import BOOT_S
from tests.simulation.cell.registers import RegisterModel
from tests.vm.probe_cell import STORES, ProbeCell, RegisterClients, Writers, probe_cell, repeating
from tests.waiting import until

pytestmark = [pytest.mark.vm, pytest.mark.disk, pytest.mark.slow, pytest.mark.timeout(3600)]

FORGE = "UPDATE token SET text = 'FORGED' WHERE text = 'genuine'"
FALSIFY = {
    "files": "sed -i s/genuine/FORGED/ /var/lib/site/tokens",
    "sqlite": f'''php -r '(new PDO("sqlite:/var/lib/site/site.db"))->exec($argv[1]) or exit(1);' "{FORGE}"''',
    "mariadb": f'mariadb site -e "SET sql_log_bin = 0; {FORGE}"',
    "postgresql": f'''setpriv --reuid postgres psql -q site -c "SET session_replication_role = replica; {FORGE}"''',
}
"""Changes by an intruder, who switches capture off where that is possible."""
HOSTILE_PAGES = {"/noise": "executed; the replicas disagree", "/write-noise": "not executed", "/crash": "crashed"}
DISSENT_INTERVAL_S = 15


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


@pytest.mark.parametrize(("requests", "cuts"), [(3, 1), pytest.param(200, 10, marks=pytest.mark.long)])
def test_hostile_pages_and_power_cuts_lose_nothing(directory, catalog, requests, cuts):
    with probe_cell(directory, catalog, dissent_interval_s=DISSENT_INTERVAL_S) as cell:
        writers, first_domains = Writers(cell), cell.in_use()
        with repeating(*writers.actions):
            for page, text in HOSTILE_PAGES.items():
                replies = Counter(cell.fetch(page) for _ in range(requests))
                assert all(status == 502 and text in body for status, body in replies), (page, replies)
            writers.wait_for_more()
        assert writers.errors == []
        require_only_dissenters_are_replaced(cell)
        assert cell.in_use() == first_domains
        alarms = {event["data"]["case"]: event["data"] for event in cell.events("request_disputed")}
        assert (alarms["void"]["request"], alarms["void"]["differs_in"]) == ("GET /write-noise", "update")
        counters = cell.status(0)["counters"]
        assert (counters["disputes_reply_disputed"], counters["disputes_void"]) == (requests, requests)

        chance = random.Random(1)
        with repeating(*writers.actions):
            for _ in range(cuts):
                writers.wait_for_more(chance.randint(1, 30))
                cut_power(cell, chance)
            writers.wait_for_more()
        assert len(writers.errors) <= cuts * len(STORES), "only requests that were under way at a cut may fail"
        writers.require_exactly_what_was_acknowledged()
        cell.require_whole_and_equal()


@pytest.mark.long
def test_a_request_that_hangs_is_undone_and_a_server_crash_is_invisible(directory, catalog):
    with probe_cell(directory, catalog) as cell:
        writers = Writers(cell)
        with repeating(*writers.actions):
            assert cell.fetch("/hang")[0] == 504
            for server in (0, 1):
                writers.wait_for_more()
                crash_server(cell, server, writers.wait_for_more)
        assert writers.errors == []
        writers.require_exactly_what_was_acknowledged()
        cell.require_whole_and_equal()


@pytest.mark.long
def test_a_falsified_file_is_restored_and_an_alarm_names_it(directory, catalog):
    with probe_cell(directory, catalog, passive_mode="running") as cell:
        writers, domains = Writers(cell), cell.in_use()
        for store, role, name in (("files", "active", "tokens"), ("sqlite", "passive", "site.db")):
            victim = cell.domains(role)[0]
            cell.intrude(victim, FALSIFY[store])
            with repeating(*writers.actions):
                writers.wait_for_more()
            cell.require_whole_and_equal()
            alarms = [event["data"] for event in cell.events("stray_change")]
            assert any(one["domain"] == victim and f"file {name}" in one["reason"] for one in alarms), alarms
        assert (writers.errors, cell.in_use()) == ([], domains)
        writers.require_exactly_what_was_acknowledged()


@pytest.mark.long
def test_a_falsified_row_is_found_and_repaired(directory, catalog):
    """Passive domains keep running, so that the intruder can reach their databases."""
    with probe_cell(directory, catalog, passive_mode="running", dissent_interval_s=1) as cell:
        writers = Writers(cell)
        for store in ("mariadb", "postgresql"):
            for role in ("active", "passive"):
                with repeating(*writers.actions):
                    victim = cell.domains(role)[0]
                    cell.intrude(victim, FALSIFY[store])
                    writers.wait_for_more()
                    if role == "passive":
                        cell.spare("recover", "--resilient")
                    until(lambda victim=victim: victim not in cell.in_use(), f"{victim} is replaced", BOOT_S)
                changes = [event["data"] for event in cell.events("role_changed") if event["data"]["domain"] == victim]
                found = ("convicted: its state", DISSENT)
                assert any(text in changes[-1]["reason"] for text in found), (store, role, changes)
                cell.require_whole_and_equal()
        assert writers.errors == []
        writers.require_exactly_what_was_acknowledged()


@pytest.mark.long
def test_a_random_bit_stays_linearizable_under_each_fault(directory, catalog):
    with probe_cell(directory, catalog, dissent_interval_s=DISSENT_INTERVAL_S) as cell:
        clients, faulty = RegisterClients(cell), []

        def flip(count=40):
            for _ in range(count):
                clients.flip()

        with repeating(*[clients.read] * 3):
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


@pytest.mark.long
def test_wordpress_sorts_by_rand_alike_on_all_replicas(directory, catalog):
    with probe_cell(directory, catalog, site="wordpress") as cell:
        first_domains, others = cell.in_use(), Counter()
        with repeating(lambda: others.update([cell.fetch("/hello-world/")[0]])):
            statuses = Counter(cell.fetch("/?orderby=rand")[0] for _ in range(200))
        assert (statuses, set(others)) == ({200: 200}, {200})
        assert (cell.events("request_disputed"), cell.in_use()) == ([], first_domains)
        cell.require_whole_and_equal()
