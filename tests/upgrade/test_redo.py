"""A killed record store of a release opens whole; `stored_records` describes it."""

from contextlib import closing

import pytest

from exec_wrapper.examples import slow_records
from exec_wrapper.protocol.buckets import ANSWERED
from exec_wrapper.service_adapter import RequestContext
from tests.upgrade.recordings import unpack_recorded, versions_with
from tests.upgrade.stored_records import BALANCES


def balances_in(directory) -> list[bytes]:
    with closing(slow_records.create_adapter(["--directory", str(directory)])) as store:
        contexts = (RequestContext(sequence, sequence, bytes(32)) for sequence in range(100, 200))
        return [store.execute(slow_records.encode_get(key), next(contexts)).reply for key in BALANCES]


@pytest.mark.parametrize("version", versions_with("redo.tar.xz"))
def test_the_rows_of_the_redo_file_are_there(version, tmp_path) -> None:
    whole, without = (unpack_recorded(version, "redo", tmp_path / name) for name in ("whole", "without"))
    next(without.glob("*-redo.db")).unlink()
    expected = [b"%c%d" % (ANSWERED, amount) for amount in BALANCES.values()]
    assert balances_in(whole) == expected != balances_in(without)
