"""What the log does with a checked request (N3), and what the archive does with one (N4)."""

from collections.abc import Callable
from types import SimpleNamespace

import pytest

from exec_wrapper.protocol import checked_requests as checked
from exec_wrapper.protocol.nfs.constants import Procedure
from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.wire import message
from replica_manager.admin.disputes.evidence import masked_evidence, masked_request_line
from replica_manager.core.cell.effects import RequestAccepted, RequestRefused, RequestRepeated
from replica_manager.core.cell.entries import HaltRollOut, OpenClient, Request, SettleImage, VersionRaised
from replica_manager.core.cell.transitions.images import only_image
from replica_manager.protocol.requests import Outcome, request_label, request_line
from replica_manager.protocol.version import CHECKED_REQUESTS_SINCE
from replica_manager.proxy.postgresql.payloads import Signer
from replica_manager.proxy.postgresql.transcript import new_step
from replica_manager.server.storage.archive_feed import ArchiveFeed
from tests.replica_manager.admin.disputes.samples import request as nfs_request
from tests.replica_manager.core.cell.transitions.rolling_cell import FRESH, NEW, OLD, Cell

READ, WRITE = (checked.encode_mark([bytes(32)], is_read=is_read) for is_read in (True, False))


def new_cell(*images: str) -> Cell:
    cell = Cell(is_settled=False)
    cell.order(VersionRaised(CHECKED_REQUESTS_SINCE, 0))
    for server, image in enumerate(images):
        cell.order(SettleImage(server, image, 1))
    return cell


def sender(cell: Cell) -> Callable[[int, bytes], object]:
    client = cell.order(OpenClient(bytes(16), 0))[0].client
    return lambda number, payload: cell.order(Request(client, number, 1000, bytes(16), payload))[0]


@pytest.mark.parametrize(
    ("images", "only"),
    [((), ""), ((OLD,), None), ((OLD, OLD), OLD), ((OLD, NEW), None), ((f"{OLD},{NEW}",) * 2, None)],
)
@pytest.mark.parametrize("payload", [READ, WRITE, checked.KEY_QUESTION])
def test_n3_the_log_takes_a_checked_request_only_with_one_image(images, only: str | None, payload: bytes) -> None:
    send = sender(cell := new_cell(*images))
    assert only_image(cell.state) == only
    assert type(send(1, payload)) is (RequestRefused if only is None else RequestAccepted)
    assert type(send(2, b"signed")) is RequestAccepted


def test_n3_a_roll_out_refuses_new_checked_requests_until_it_has_ended_and_answers_repeated_ones() -> None:
    send = sender(cell := new_cell(OLD, OLD))
    assert type(send(1, WRITE)) is RequestAccepted
    for step in (lambda: cell.roll(0, 1), lambda: cell.replace(FRESH), lambda: cell.order(HaltRollOut(1, "a test"))):
        step()
        assert type(send(1, WRITE)) is RequestRepeated
        assert send(2, WRITE).outcome is Outcome.MALFORMED
    cell.state.roll_outs.end(cell.state.sequence)
    assert send(2, WRITE).outcome is Outcome.MALFORMED, "a domain on the other image is left"
    cell.finish_roll_out(OLD)
    assert type(send(2, WRITE)) is RequestAccepted


@pytest.mark.parametrize(("payload", "is_archived"), [(b"signed", True), (READ, True), (WRITE, False)])
def test_n4_the_archive_gets_a_gap_instead_of_a_checked_write(payload: bytes, is_archived: bool) -> None:
    flags = {"is_complete": False, "is_settled": True, "is_held": False, "is_skipped": False}
    record = SimpleNamespace(payload=payload, payload_bytes=len(payload), seed=bytes(32), timestamp_us=1, **flags)
    added, advanced = [], []
    archive = SimpleNamespace(through=0, add=added.append, advance=advanced.append, skip_to=lambda _: None)
    core = SimpleNamespace(cell=Cell().state, stable=0, request=lambda _: record, is_command=lambda _: False)
    ArchiveFeed(archive, core).before_skip(1)
    assert (bool(added), 1 in advanced) == (is_archived, is_archived)


def test_events_and_evidence_name_a_checked_request_like_a_signed_one() -> None:
    tail = new_step() + message(b"Q", b"SELECT " + b"long_name, " * 20 + b"'secret'\0")
    query, signer = requests.Request(requests.READ, session=b'[{"user": "app"}, [], 0]', tail=tail), Signer(b"key")
    signed, unsigned = signer.encode(query), READ + signer.encode_unsigned(query)
    assert request_label(unsigned).startswith("app: SELECT long_name")
    for name in (request_label, request_line):
        assert name(memoryview(unsigned)) == name(signed)
    call = nfs_request(Procedure.GETATTR, b"")
    for plain, marked in ((signed, unsigned), (call, READ + call)):
        assert masked_request_line(marked) == masked_request_line(plain)
        assert masked_evidence(marked, {}, b"key", 0) == masked_evidence(plain, {}, b"key", 0)
