"""A server that cannot serve names the true cause, and the command for its kind of cell."""

import pytest

from agreement.identifiers import MemberId
from agreement.paxos.configuration import Configuration
from agreement.progress import Progress
from replica_manager.core.health.outage import Diagnosis
from replica_manager.protocol.member_state import NOT_SYNCED
from replica_manager.protocol.peer_messages import LogReport
from tests.agreement.local_cell import S0, S1, S2, W0, W1

GOOD = LogReport(Progress(1, 9, ()))
EMPTY = LogReport(Progress(7, 1, ()), "the log is empty")
UNSYNCED = LogReport(Progress(7, 1, ()), NOT_SYNCED, has_former_log=True)
Peers = dict[MemberId, LogReport | None]


def cell(servers: int, witnesses: int) -> Configuration:
    return Configuration(1, *(tuple((number, 1) for number in range(count)) for count in (servers, witnesses)))


@pytest.mark.parametrize(
    ("members", "peers", "vouched", "flags", "is_final"),
    [
        (cell(2, 1), {S1: EMPTY, W0: GOOD}, (), None, False),
        (cell(2, 1), {S1: EMPTY, W0: None}, (), None, False),
        (cell(2, 1), {S1: GOOD}, (), None, False),
        (cell(2, 1), {W0: EMPTY}, (1,), None, False),
        (cell(2, 1), {S1: EMPTY, W0: EMPTY}, (), "--without 1", True),
        (cell(2, 1), {S1: EMPTY}, (), "--without 1", False),
        (cell(2, 0), {S1: EMPTY}, (), "--without 1", True),
        (cell(2, 0), {}, (), "--without 1", False),
        (cell(3, 2), {S1: EMPTY, S2: GOOD, W0: EMPTY, W1: GOOD}, (), None, False),
        (cell(3, 2), {S1: EMPTY, S2: GOOD, W0: EMPTY, W1: EMPTY}, (), "--without 1", True),
        (cell(3, 2), {S2: EMPTY, W0: EMPTY, W1: GOOD}, (1,), "--without 1 --without 2", True),
    ],
)
def test_a_server_with_its_log(
    members: Configuration, peers: Peers, vouched: tuple[int, ...], flags: str | None, is_final: bool
) -> None:
    outage = Diagnosis(S0, members.server_ids, vouched, has_hosts=True).without_quorum(members, peers)
    assert (outage is None) is (flags is None)
    if outage is not None:
        assert f"`spare server run --id 0 {flags}`" in outage.hint
        assert outage.is_final is is_final
        assert ("that this server was not replaced" in outage.hint) is ("no link" in outage.reason)


@pytest.mark.parametrize(
    ("own", "peers", "words", "is_final"),
    [
        (UNSYNCED, {S1: UNSYNCED}, "`spare deploy --accept-loss`", True),
        (EMPTY, {S1: UNSYNCED}, "`spare deploy --without 0 --accept-loss`", True),
        (EMPTY, {S1: EMPTY}, "backup", True),
        (UNSYNCED, {}, "start server 1", False),
    ],
)
def test_a_server_without_a_log(own: LogReport, peers: Peers, words: str, is_final: bool) -> None:
    diagnosis = Diagnosis(S0, (S0, S1), (), has_hosts=False)
    outage = diagnosis.without_log(own, peers)
    assert outage is not None
    assert (words in outage.hint, f"server 0: {own.loss}" in outage.reason, outage.is_final) == (True, True, is_final)
    assert diagnosis.without_log(own, {S1: GOOD}) is None
