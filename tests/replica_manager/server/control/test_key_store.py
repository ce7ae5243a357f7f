"""A member stores only certificates and revocations that the right authority has signed."""

import asyncio
import datetime
import shutil
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from agreement.identifiers import MemberId
from replica_manager.admin.pki import keys, operators
from replica_manager.admin.pki.certificates import authority_certificate
from replica_manager.admin.pki.keys import certificate_bytes, load_certificate, load_key, new_key, utc_now
from replica_manager.config.key_files import mark_of, revoked_keys
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.server.control.key_store import KeyStore

W0, S0 = MemberId.witness(0), MemberId.server(0)
KEY = "ab" * 16


def make_keys(directory: Path) -> Path:
    keys.init(directory, "c", utc_now() - datetime.timedelta(days=3000))
    operators.init_operators(directory, "c", "admin")
    for member in (W0, S0):
        keys.issue(directory, "c", member, now=utc_now() - datetime.timedelta(days=70))
    return directory


def call(directory: Path, method: str, **parameters: Any) -> Any:
    return asyncio.run(KeyStore(directory, "c", W0, lambda _holder: None).by_name()[method](parameters))


def renewed(directory: Path, member: MemberId = W0, days_ahead: int = 0) -> str:
    present = load_certificate(directory / ("server-0.crt" if member.is_server else "witness-0.crt"))
    now = utc_now() + datetime.timedelta(days=days_ahead)
    return certificate_bytes(keys.recertify(directory, "c", member, present, now)).decode()


def unsigned_authority(directory: Path) -> str:
    """Return the authority's name and key in a longer-lived certificate that another key has signed."""
    real = load_certificate(directory / "authority.crt")
    builder = x509.CertificateBuilder(
        real.subject,
        real.subject,
        real.public_key(),
        1,
        real.not_valid_before_utc.replace(tzinfo=None),
        None,
        list(real.extensions),
    )
    builder = builder.not_valid_after(utc_now() + datetime.timedelta(days=9000))
    return certificate_bytes(builder.sign(new_key(), hashes.SHA256())).decode()


def test_a_renewed_certificate_and_authority_are_stored(tmp_path: Path) -> None:
    own = make_keys(tmp_path)
    authority = certificate_bytes(authority_certificate("c", load_key(own / "authority.key"), utc_now())).decode()
    certificate = renewed(own)
    call(own, "install_certificate", certificate=certificate, authority=authority)
    assert ((own / "witness-0.crt").read_text(), (own / "authority.crt").read_text()) == (certificate, authority)


def test_any_other_certificate_is_refused_and_changes_nothing(tmp_path: Path) -> None:
    own, other = make_keys(tmp_path / "own"), make_keys(tmp_path / "other")
    good, authority, foreign = renewed(own), (own / "authority.crt").read_text(), (other / "authority.crt").read_text()
    before = {path.name: path.read_bytes() for path in own.iterdir() if path.is_file()}
    cases = {
        "another member": (renewed(own, S0), authority),
        "another cell": (renewed(other), foreign),
        "an older one": (renewed(own, days_ahead=-80), authority),
        "not valid yet": (renewed(own, days_ahead=401), authority),
        "a second authority": (good, authority + foreign),
        "an authority that did not sign itself": (good, unsigned_authority(own)),
        "garbage": ("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n", authority),
        "nothing": ("", ""),
    }
    for case, (certificate, signer) in cases.items():
        with pytest.raises(RequestRefused, match="not accepted"):
            call(own, "install_certificate", certificate=certificate, authority=signer)
        assert {path.name: path.read_bytes() for path in own.iterdir() if path.is_file()} == before, case


def test_a_certificate_from_a_clock_that_was_years_ahead_is_replaced(tmp_path: Path) -> None:
    own = make_keys(tmp_path)
    good, authority = renewed(own), (own / "authority.crt").read_text()
    (own / "witness-0.crt").write_text(renewed(own, days_ahead=500))
    call(own, "install_certificate", certificate=good, authority=authority)
    assert (own / "witness-0.crt").read_text() == good

    (own / "witness-0.crt").write_text(renewed(own, days_ahead=500))
    (own / "server-0.crt").write_text(renewed(own, S0, days_ahead=365))
    assert keys.renew(own, "c") == (W0,), "a certificate that is valid stays, or a clock that is behind would spoil it"


def test_only_the_operators_authority_can_revoke(tmp_path: Path) -> None:
    own, other = make_keys(tmp_path / "own"), make_keys(tmp_path / "other")
    for directory in (own, other):
        operators.revoke(directory, "c", KEY, "bob")
    file = own / "revoked" / f"{KEY}.pem"
    genuine = file.read_text()
    file.unlink()
    mark_of(file).unlink()
    for forged in ((other / "revoked" / file.name).read_text(), (own / "operator.pem").read_text(), "x"):
        with pytest.raises(RequestRefused, match="not accepted"):
            call(own, "install_revocation", revocation=forged)
    with pytest.raises(RequestRefused, match="not a revocation of this holder"):
        call(own, "install_revocation", revocation=genuine, holder="alice")
    assert revoked_keys(own) == set()
    assert call(own, "install_revocation", revocation=genuine) == {"installed": True}
    assert call(own, "install_revocation", revocation=genuine) == {"installed": False}
    assert revoked_keys(own) == {KEY}


def test_a_deleted_revocation_stays_in_force_and_is_asked_for_again(tmp_path: Path) -> None:
    own = make_keys(tmp_path)
    operators.revoke(own, "c", KEY, "bob")
    file = own / "revoked" / f"{KEY}.pem"
    genuine, store = file.read_text(), KeyStore(own, "c", W0, lambda _holder: None)
    mark_of(file).unlink()  # as if a deployment had copied the file
    asyncio.run(store.apply_files())
    shutil.rmtree(file.parent)
    assert (revoked_keys(own), store.held(), store.revocations()) == ({KEY}, set(), {"keys": [], "new": []})
    asyncio.run(store.install_revocation(genuine))
    assert store.revocations() == {"keys": [KEY], "new": [genuine]}
