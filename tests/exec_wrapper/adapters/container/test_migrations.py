"""A replica reports a state that its container image would migrate, and no other."""

from contextlib import closing
from dataclasses import replace

import pytest

from exec_wrapper.adapters import offline
from exec_wrapper.adapters.container.preparation import prepare_tree
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.protocol.description import Command, Description
from exec_wrapper.protocol.wire import WARM_UP_FAILED
from tests.exec_wrapper.adapters.container.conftest import SERVER, Box

pytestmark = pytest.mark.long


def complaint(description: Description) -> str:
    with closing(GenericAdapter(description)) as adapter:
        return next(notice.text for notice in adapter.take_notices() if notice.kind == WARM_UP_FAILED)


def test_a_migration_is_reported_until_an_upgrade_has_kept_it(box: Box) -> None:
    old = offline.set_up(prepare_tree(box.describe(f"exec {SERVER}")))

    def migrating(script: str) -> Description:
        command = Command("migration", ["sh", "-c", script], root=str(box.root))
        return replace(old, container=replace(old.container, migrations=[command]))

    assert complaint(migrating("true")) == ""
    assert "failed with status 3" in complaint(migrating("exit 3"))
    with pytest.raises(StartFailed):
        offline.migrate(migrating("echo half >>/data/schema; exit 3"))
    new = migrating("echo once >>/data/schema")
    assert complaint(new).endswith("its start changes data: file schema")
    offline.migrate(new)
    assert complaint(new) == ""
    assert (box.root / "data/schema").read_text() == "once\n"


@pytest.mark.parametrize("operation", [offline.migrate, complaint])
def test_a_volume_that_is_a_link_on_the_disk_is_not_followed(box: Box, operation) -> None:
    old, outside = offline.set_up(prepare_tree(box.describe(f"exec {SERVER}"))), box.place / "outside"
    outside.mkdir()
    (outside / "kept").touch()
    (box.root / "data").rmdir()
    (box.root / "data").symlink_to(outside)
    with pytest.raises(StartFailed, match="turned /data into a link"):
        operation(old)
    assert (outside / "kept").exists()
