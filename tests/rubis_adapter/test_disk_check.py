"""The adapter finds a changed byte in either database."""

import pytest

from tests.exec_wrapper.scrub.replicas import damage_in
from tests.rubis_adapter.conftest import DatabaseKind, running

pytestmark = [pytest.mark.db, pytest.mark.long]


@pytest.fixture(params=[DatabaseKind.MARIADB, DatabaseKind.POSTGRESQL])
def own_site(request):
    yield from running(request.param)


def test_a_changed_byte_of_a_row_is_found(own_site):
    assert not damage_in(own_site.adapter.check_disk())
    data = own_site.configuration.data_dir
    path = next(one for one in (*data.glob("*/*.ibd"), *data.glob("base/*/*")) if b"password7" in one.read_bytes())
    with path.open("r+b") as file:
        file.seek(path.read_bytes().index(b"password7"))
        file.write(b"q")
    assert str(path) in damage_in(own_site.adapter.check_disk())
