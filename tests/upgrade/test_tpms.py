"""The cells with TPMs that a release has stored open whole; `stored_tpms` describes them."""

import pytest

from replica_manager.protocol.modes import TPM_MODES
from tests.upgrade.recordings import versions_with
from tests.upgrade.stored_files import append_all, require_every_write
from tests.upgrade.stored_services import restore_service
from tests.upgrade.stored_tpms import APPENDS

pytestmark = [pytest.mark.long, pytest.mark.needs("swtpm"), pytest.mark.timeout(1200)]


@pytest.mark.parametrize("mode", sorted(TPM_MODES))
@pytest.mark.parametrize("version", versions_with("tpm-minbft.tar.xz"))
def test_the_cell_enrols_its_tpms_again_and_has_every_write(make_cell, version, mode) -> None:
    cell = make_cell()
    facts = restore_service(cell, version, f"tpm-{mode}")
    assert "enrol the TPMs of s0, s1, s2" in cell.ok("cell", "up")
    append_all(cell, [b"after the upgrade"])
    require_every_write(cell, [*APPENDS, b"after the upgrade"])
    confirmed = cell.spare_status()["confirmed"]
    assert (confirmed["epoch"] > facts["epoch"], confirmed["faults_tolerated"]["liveness"]) == (True, 1)

    cell.ok("restore", str(cell.directory / "backup.state"), "--fresh", "--yes")
    require_every_write(cell, APPENDS)
