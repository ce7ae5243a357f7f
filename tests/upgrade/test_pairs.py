"""A primary and its standby go on where a release has left them; `stored_pairs` describes them."""

import pytest

from tests.upgrade.recordings import versions_with
from tests.upgrade.stored_files import append_all, require_every_write
from tests.upgrade.stored_pairs import APPENDS, MODES, following, standby_keys, standby_of
from tests.upgrade.stored_services import configure_as_stored, restore_service

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("version", versions_with("pair-spare.tar.xz"))
def test_the_standby_catches_up_and_takes_over_with_every_write(make_cell, version, mode) -> None:
    primary = make_cell()
    facts = restore_service(primary, version, f"pair-{mode}")
    with standby_of(primary, mode) as standby:
        configure_as_stored(standby)
        standby.ok("cell", "up")
        primary.ok("cell", "up")
        with following(primary, standby):
            append_all(primary, [b"after the upgrade"])
        assert set(facts["keys"]) - standby_keys(primary) == set()
        assert "no acknowledged write is lost" in primary.ok("standby", "promote", str(standby.directory), "--yes")
        require_every_write(standby, [*APPENDS, b"after the upgrade"])
