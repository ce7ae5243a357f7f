"""An intruder changes the files and rows of one replica. The cell finds and repairs each change."""

import pytest

from replica_manager.protocol.reasons import DISSENT
from tests.power_loss.cell import BOOT_S
from tests.vm.probe_cell import Writers, probe_cell
from tests.waiting import until

pytestmark = [pytest.mark.vm, pytest.mark.disk, pytest.mark.long]

FORGE = "UPDATE token SET text = 'FORGED' WHERE text = 'genuine'"
FALSIFY = {
    "files": "sed -i s/genuine/FORGED/ /var/lib/site/tokens",
    "sqlite": f'''php -r '(new PDO("sqlite:/var/lib/site/site.db"))->exec($argv[1]) or exit(1);' "{FORGE}"''',
    "mariadb": f'mariadb site -e "SET sql_log_bin = 0; {FORGE}"',
    "postgresql": f'''setpriv --reuid postgres psql -q site -c "SET session_replication_role = replica; {FORGE}"''',
}
"""Changes by an intruder, who switches capture off where that is possible."""


@pytest.fixture(scope="module")
def shared_cell(directory, catalog):
    """Passive domains keep running, so that the intruder can reach their databases."""
    with probe_cell(directory, catalog, passive_mode="running", dissent_interval_s=1) as cell:
        yield cell


@pytest.fixture
def cell(shared_cell):
    shared_cell.begin_test()
    return shared_cell


def test_a_falsified_file_is_restored_and_an_alarm_names_it(cell):
    writers, domains = Writers(cell), cell.in_use()
    for store, role, name in (("files", "active", "tokens"), ("sqlite", "passive", "site.db")):
        victim = cell.domains(role)[0]
        cell.intrude(victim, FALSIFY[store])
        with writers.running():
            writers.wait_for_more()
        cell.spare("checkpoint")  # A passive domain finds the change when it wakes.

        def is_named(victim=victim, name=name):
            alarms = [event["data"] for event in cell.events("stray_change")]
            return any(one["domain"] == victim and f"file {name}" in one["reason"] for one in alarms)

        until(is_named, f"an alarm names {name} in {victim}", BOOT_S)
        cell.spare("service", "acknowledge", "--yes")
        cell.require_whole_and_equal()
    assert (writers.errors, cell.in_use()) == ([], domains)
    writers.require_exactly_what_was_acknowledged()


def test_a_falsified_row_is_found_and_repaired(cell):
    writers = Writers(cell)
    for store in ("mariadb", "postgresql"):
        for role in ("active", "passive"):
            with writers.running():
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
