"""The proxy's signatures and labels, and the rotation of its key."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from exec_wrapper.adapters.sql.adapter import request_decoder
from exec_wrapper.protocol.checked_requests import encode_mark
from exec_wrapper.protocol.nfs.payloads import Call, encode_payload
from exec_wrapper.protocol.sql.requests import READ, Request
from exec_wrapper.protocol.sql.signing import PUBLIC_KEY
from exec_wrapper.protocol.sql.wire import message
from images.catalog import Catalog
from images.services.compiler import define_service
from images.services.front_key import public_half
from replica_manager.cli.root import spare
from replica_manager.intake.http_payloads import is_one_request
from replica_manager.protocol.requests import request_label
from replica_manager.proxy.postgresql.payloads import Signer
from replica_manager.proxy.postgresql.transcript import new_step
from replica_manager.services.site import open_site

KEY = b"the key"


def query(text: str) -> Request:
    return Request(READ, session=b'[{"user": "app"}, [], 0]', tail=new_step() + message(b"Q", text.encode() + b"\0"))


def test_a_replica_accepts_only_what_the_front_has_signed() -> None:
    request, decode = query("SELECT 1"), request_decoder(public_half(KEY))
    payload = Signer(KEY).encode(request)
    assert decode(payload) == request
    for at in range(payload.index(b"\r\n\r\n"), len(payload)):
        assert decode(payload[:at] + bytes([payload[at] ^ 1]) + payload[at + 1 :]) is None
    for other in (b"", request.encode(), Signer(public_half(KEY)).encode(request)):
        assert decode(other) is None


def test_n1_a_replica_accepts_a_mark_only_with_its_key_and_before_an_sql_request() -> None:
    request, decode = query("SELECT 1"), request_decoder(public_half(KEY))
    own, other, unsigned = bytes.fromhex(public_half(KEY).decode()), bytes(32), Signer(KEY).encode_unsigned(request)
    for keys in ([own], [own, other], [other, own]):
        assert decode(encode_mark(keys, is_read=True) + unsigned) == request
    assert decode(unsigned) is None
    assert decode(encode_mark([other], is_read=True) + unsigned) is None
    call = encode_payload(Call(bytes(4), unsigned), is_read=True)
    assert decode(encode_mark([own], is_read=True) + call) is None


@pytest.mark.parametrize(
    ("text", "start"),
    [
        ("/* hush */ SELECT\r\n pg_sleep(30)", " SELECT pg_sleep("),
        ("UPDATE \"t1\" SET pin = 'hush'", ' UPDATE "t1" SET pin'),
        ("SELECT $$hush$$", " SELECT"),
        ("SET app.key TO hush", " SET"),
        ("/* /* */ hush */ SELECT 1", ""),
        ("SELECT " + "a" * 5000, " SELECT " + "a" * 108),
    ],
    ids=range(6),
)
def test_a_label_has_the_role_and_no_value(text: str, start: str) -> None:
    payload = Signer(KEY).encode(query(text))
    assert request_label(payload) == f"app:{start}..."
    assert is_one_request(payload, 10_000)


def test_no_image_has_the_secret_and_the_front_serves_both_images_of_a_rotation(tmp_path: Path) -> None:
    site, request = tmp_path / "db", query("SELECT 1")
    assert CliRunner().invoke(spare, ["init", str(site), "--service", "postgresql"]).exit_code == 0
    file = site / "secrets/front_key"

    def run(*words: str) -> int:
        return CliRunner().invoke(spare, ["keys", "front", *words, "-c", str(site / "spare.toml")]).exit_code

    def build() -> bytes:
        definition = define_service(open_site(site, Catalog(tmp_path / "images")).description, site, file.parent)
        assert file.read_text()[:64] not in str([definition.recipe, definition.service.secrets])
        return definition.service.secrets[PUBLIC_KEY]

    def accepting(line: bytes) -> list[bool]:
        payload = Signer(line).encode(request)
        return [bool(request_decoder(one)(payload)) for one in (old, new)]

    first, old = file.read_bytes().strip(), build()
    assert [run("finish", "--yes"), run("rotate"), run("rotate")] == [1, 0, 1]
    new = build()
    assert accepting(first) == [True, False]
    assert accepting(file.read_bytes()) == [True, True]
    assert run("finish", "--yes") == 0
    assert accepting(file.read_bytes()) == [False, True]
    assert (build(), file.stat().st_mode & 0o777) == (new, 0o600)


def test_a_payload_does_not_depend_on_earlier_ones() -> None:
    signer, requests = Signer(KEY), [query(text) for text in ("TABLE a", "TABLE pg_locks", "TABLE c")]
    for order in ([0], [0, 1], [0, 1, 2], [0, 1], [0], [0, 2], [2, 0, 1]):
        request = requests[0]._replace(tail=b"".join(requests[at].tail for at in order))
        assert signer.encode(request) == Signer(KEY).encode(request)
