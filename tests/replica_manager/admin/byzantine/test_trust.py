"""Rule K3: which handovers the operator believes, and what the key directory remembers of them."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from agreement.pbft.membership import OPERATOR
from replica_manager.admin.byzantine.verdict import believed
from replica_manager.config import signing_files
from replica_manager.config.key_files import HANDOVERS
from tests.agreement.pbft.fake_signer import FakeSigner, handover_of, key_of, membership_of

FIRST = membership_of()
SECOND, OTHER = FIRST.successor(clients=()), FIRST.successor(f=0)
SERVERS = FakeSigner(*FIRST.server_keys.values())
WITH_OPERATOR = FakeSigner(*SERVERS.keys, key_of(OPERATOR))
SIGNED, UNSIGNED = handover_of(FIRST, SECOND, WITH_OPERATOR), handover_of(FIRST, SECOND, SERVERS)


def test_one_server_suffices_only_for_a_handover_that_the_operator_has_signed() -> None:
    assert believed({0: [SIGNED], 1: []}, 2) == [SIGNED]
    assert believed({0: [UNSIGNED], 1: []}, 2) == []
    assert believed({0: [UNSIGNED], 1: [UNSIGNED]}, 2) == [UNSIGNED]


def test_a_signed_handover_that_is_contradicted_needs_enough_servers() -> None:
    """The operator may have signed an order that never took effect."""
    abandoned = handover_of(FIRST, OTHER, WITH_OPERATOR)
    assert believed({0: [abandoned], 1: [SIGNED]}, 2) == []
    assert believed({0: [abandoned], 1: [SIGNED], 2: [SIGNED]}, 2) == [SIGNED]


def test_the_keys_count_as_unsigned_until_the_file_ends_with_a_signed_handover(tmp_path: Path) -> None:
    signing_files.write_membership(tmp_path, FIRST)
    assert not signing_files.has_unsigned_keys(tmp_path)
    (tmp_path / HANDOVERS).write_bytes(b"\xc0")  # nil, as `spare keys migrate --accept-unsigned` of 0.5.0 left it
    assert (signing_files.read_trust(tmp_path, FIRST), signing_files.has_unsigned_keys(tmp_path)) == ([], True)
    for handover in (UNSIGNED, SIGNED):
        signing_files.write_handovers(tmp_path, [handover])
        assert not signing_files.migrate_handovers(tmp_path)
        assert signing_files.read_trust(tmp_path, FIRST) == [handover]
        assert signing_files.has_unsigned_keys(tmp_path) == (handover is UNSIGNED)


@pytest.mark.parametrize("is_of_another_cell", [False, True])
def test_missing_handovers_are_an_error_until_they_are_migrated(tmp_path: Path, is_of_another_cell: bool) -> None:
    signing_files.write_membership(tmp_path, first := replace(FIRST, origin=b"x" * 32))
    (tmp_path / HANDOVERS).unlink()
    if is_of_another_cell:
        signing_files.write_handovers(tmp_path, [SIGNED])
    with pytest.raises(signing_files.SigningFileError, match="handovers is missing"):
        signing_files.read_trust(tmp_path, first)
    assert signing_files.migrate_handovers(tmp_path)
    assert signing_files.read_trust(tmp_path, first) == []


def test_a_damaged_file_of_handovers_is_an_error(tmp_path: Path) -> None:
    (tmp_path / HANDOVERS).write_bytes(b"\x91")
    with pytest.raises(signing_files.SigningFileError, match="is damaged"):
        signing_files.read_trust(tmp_path, FIRST)
