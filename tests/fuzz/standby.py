"""What a follower gets from a primary's server, and what an applier gets from a follower.

A sample lists the fields of its messages, so that `FieldMutator` can change them. They arrive as JSON objects.
"""

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any

import msgspec
from msgspec.structs import astuple, replace

from replica_manager.admin.byzantine.verdict import checked
from replica_manager.protocol import applying
from replica_manager.protocol.control_errors import InvalidAnswer, RequestRefused
from replica_manager.protocol.following import Offer, StandbyStatus, Standing
from replica_manager.records.archive.chain import Link
from replica_manager.records.archive.offers import Collector, offer_of
from replica_manager.records.archive.segment import Kind, Record, Segment, encode_segment
from replica_manager.server.standby.applier import Applier
from replica_manager.server.standby.journal import Journal
from replica_manager.state.standby.judgement import Judgement, judge, rival_of

REFUSALS = (InvalidAnswer, RequestRefused)
HISTORY = "1" * 64
PLACE = applying.Place(HISTORY, 0, HISTORY, 0)
SEGMENT = Segment(0, 5, [Record(Kind.UPDATE, sequence, 7, "", b"update") for sequence in (1, 2, 4)])
STANDING = Standing("confirms", HISTORY, True, "shop", 5, False, StandbyStatus("b", HISTORY), ("shop-1",))
ANSWERS = [offer_of(SEGMENT, 0), STANDING]
REQUESTS = [applying.Piece("one", 0, encode_segment(SEGMENT)), applying.Append("one", PLACE, 0, is_final=False)]


def corpus(messages: list[Any]) -> list[bytes]:
    def fields(value: Any) -> Any:
        return list(map(fields, astuple(value))) if isinstance(value, msgspec.Struct) else value

    return [msgspec.msgpack.encode(list(map(fields, messages)))]


def _received(data: bytes, originals: list[Any]) -> Any:
    def named(value: Any, original: Any) -> Any:
        if isinstance(original, msgspec.Struct) and isinstance(value, list):
            return dict(
                zip(original.__struct_fields__, map(named, value, astuple(original), strict=False), strict=False)
            )
        return value

    try:
        values = msgspec.msgpack.decode(data, type=tuple[Any, Any])
        return msgspec.json.decode(msgspec.json.encode(list(map(named, values, originals, strict=False))))
    except (msgspec.MsgspecError, ValueError, TypeError, RecursionError) as error:
        raise InvalidAnswer(f"it has no form in JSON: {error}") from error


def parse_answers(data: bytes) -> None:
    """One server of four changes neither the updates nor the judgement."""
    offer, standing = _received(data, ANSWERS)
    collector = Collector(Link(0, HISTORY), 2)
    for server, one in enumerate((checked(offer, Offer, 0), offer_of(SEGMENT, 0), offer_of(SEGMENT, 0))):
        collector.add(server, one)
    assert collector.take() == SEGMENT
    standings, lagging = {0: checked(standing, Standing, 0), 1: STANDING}, replace(STANDING, relation="behind")
    assert judge(standings | {2: STANDING}, 4, 2, 0, "shop") == Judgement(True)
    assert not judge(standings | {2: lagging, 3: lagging}, 4, 2, 0, "shop").refusal
    assert not rival_of("own", standings, 2)


def parse_requests(data: bytes) -> None:
    """The journal takes the whole segment, or nothing."""
    piece, append = _received(data, REQUESTS)
    domains = {0: SimpleNamespace(synced=0)}
    replicas: Any = SimpleNamespace(all=domains, current=domains, is_settled=True, wake=int)
    replicas.domains = SimpleNamespace(images=tuple)
    config: Any = SimpleNamespace(
        cell=SimpleNamespace(max_protocol_version=5), limits=SimpleNamespace(frame_bytes_max=1000)
    )
    with TemporaryDirectory(dir="/dev/shm") as directory:
        journal = Journal(Path(directory) / "notes.json", 10_000, PLACE)
        methods: Any = Applier(config, journal, replicas, lambda *_, **__: None, print).handlers()
        try:
            asyncio.run(methods["applier_upload"](piece))
            asyncio.run(methods["applier_append"](append))
        except RequestRefused:
            assert journal.place == PLACE
            raise
        assert journal.read(0) == SEGMENT
