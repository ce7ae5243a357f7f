"""Clean disks of containers and of virtual machines (docs/internals/rules/clean-disks.md)."""

from pathlib import Path

import pytest

from exec_wrapper.examples.key_value_commands import OK, encode_field, encode_get, encode_set
from images.catalog import Image
from replica_manager.deploy.machine.cell import kill_and_wait
from tests.vm.framed_users import framed_users
from tests.vm.vm_cell import key_value_cell, require_equal_states
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.long, pytest.mark.timeout(1800)]

UPDATES_MAX = 10
VALUE = b"precious" * 6000
STATE_BYTES_MIN = 20 * len(VALUE)


@pytest.mark.parametrize("driver", ["lxc", "libvirt"])
def test_recoveries_and_repairs_start_on_clean_disks(directory: Path, key_value_image: Image, driver: str) -> None:
    recovery = {"clean_disk_bytes_min": STATE_BYTES_MIN, "clean_disk_updates_max": UPDATES_MAX}
    emulated = {"acceleration": "tcg"} if driver == "libvirt" else {}
    cell = key_value_cell(directory, key_value_image, driver, recovery=recovery, hypervisor=emulated)
    keys: list[bytes] = []

    def write(count: int) -> None:
        for _ in range(count):
            keys.append(b"%d" % len(keys))
            assert user.ask(encode_set(keys[-1], VALUE)) == OK

    def wait_for(kind: str, count: int) -> None:
        until(lambda: len(cell.events(kind)) >= count and cell.is_whole(), kind, BOOT_TIMEOUT_S)

    with cell.running(), framed_users(cell) as users:
        user = users.enter(0)
        until(lambda: all(status["version"]["cell"] >= 7 for status in cell.statuses()), "protocol version 7")
        write(21)
        require_equal_states(cell)
        wait_for("clean_disk_built", 4)
        write(UPDATES_MAX + 1)
        wait_for("clean_disk_updated", 4)
        write(1)
        cell.spare("recover")
        wait_for("domain_cloned", 2)
        write(1)
        kill_and_wait([cell.domain_process(cell.domain(1, "active"))])
        write(1)
        wait_for("repaired", 1)
        require_equal_states(cell)
        assert {user.ask(encode_get(key)) for key in keys} == {OK + encode_field(VALUE)}
        assert len(cell.events("domain_cloned")) >= 3
        assert not cell.events("filling_began", "clean_disk_discarded", "vote_contradicts", "destroy_failed")
