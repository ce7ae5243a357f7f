"""When certificates run out, as members read it."""

import contextlib
import datetime
import ssl
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agreement.identifiers import MemberId
from replica_manager.admin.pki import keys
from replica_manager.server.peers.certificate_watch import expiry_of

SERVER = MemberId.server(0)


@pytest.mark.parametrize("year", [2025, 2045, 2055])
def test_the_time_is_that_of_the_cryptographic_library(tmp_path: Path, year: int) -> None:
    """From 2050 on certificates write years with four digits; an authority of 2045 runs out after that."""
    now = datetime.datetime(year, 2, 3, 4, 5, 6, tzinfo=datetime.UTC)
    keys.init(tmp_path, "shop", now)
    keys.issue(tmp_path, "shop", SERVER, now=now)
    shown = {status.name: status.expires for status in keys.show(tmp_path)}
    assert {name: expiry_of(tmp_path / f"{name}.crt") for name in shown} == shown


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """One of a cell."""
    directory = tmp_path_factory.mktemp("keys")
    keys.init(directory, "shop")
    return directory / "authority.crt"


@given(position=st.integers(0, 200), byte=st.integers(0, 255), length=st.integers(0, 400))
def test_a_damaged_certificate_is_a_value_error_or_another_time(
    certificate: Path, position: int, byte: int, length: int
) -> None:
    """Either way, the watch continues."""
    der = bytearray(ssl.PEM_cert_to_DER_cert(certificate.read_text()))
    der[position] = byte
    damaged = certificate.with_name("damaged.crt")
    damaged.write_text(ssl.DER_cert_to_PEM_cert(bytes(der[:length])))
    with contextlib.suppress(ValueError):
        assert expiry_of(damaged).tzinfo is datetime.UTC


@pytest.mark.parametrize("content", [b"", b"nonsense", b"\xff\xfe"])
def test_a_file_that_is_no_certificate_is_a_value_error(tmp_path: Path, content: bytes) -> None:
    """Such as one that was being copied when the power went."""
    (tmp_path / "server-0.crt").write_bytes(content)
    with pytest.raises(ValueError):
        expiry_of(tmp_path / "server-0.crt")
