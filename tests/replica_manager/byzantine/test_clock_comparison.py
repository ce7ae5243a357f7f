"""Rule K5 on one server: what it concludes from the beacons of its peers. The tolerance is one second."""

import pytest

from replica_manager.byzantine.clocks import FORGET_LOOKS, Clocks
from replica_manager.byzantine.messages import Beacon
from tests.replica_manager.byzantine.lockstep import START_US
from tests.replica_manager.byzantine.one_server import OneServer

SECOND_US = 1_000_000


def compare(clocks, offsets_s, count=1):
    """Have each peer show that its clock is this far ahead, over a link without delay, and then look."""
    for _ in range(count):
        for peer, offset_s in offsets_s.items():
            offset_us = round(offset_s * SECOND_US)
            clocks.on_beacon(peer, Beacon(START_US + offset_us, max(0, -offset_us), True))
        clocks.look()


@pytest.mark.parametrize(
    ("offsets_s", "wrong"),
    [
        ({0: 1, 2: -1, 3: 0}, {}),
        ({0: 1.000001, 2: 0, 3: 0}, {0: "1 s ahead of"}),
        ({0: 0, 2: 0, 3: -5}, {3: "5 s behind"}),
        ({0: 5, 2: -7, 3: 0}, {0: "5 s ahead of", 2: "7 s behind"}),
        ({0: 5, 2: 7, 3: 0}, {1: "5 s behind"}),
        ({0: -5, 2: -9000, 3: -7}, {1: "7 s ahead of"}),
    ],
)
def test_a_server_doubts_its_own_clock_only_if_two_peers_differ_in_one_direction(offsets_s, wrong):
    clocks = Clocks(OneServer().context)
    compare(clocks, offsets_s, 3)
    assert clocks.wrong == {one: f"the clock of server {one} is {words} the others" for one, words in wrong.items()}


def test_a_clock_is_reported_once_after_three_findings_in_a_row():
    server = OneServer()
    clocks = Clocks(server.context)
    for offset_s in (5, 5, 0, 5, 5):
        compare(clocks, {2: offset_s})
    assert not server.take("events")
    compare(clocks, {2: 5})
    assert [(kind, data["clock_of"]) for kind, data in server.take("events")] == [("clock_wrong", "s2")]
    compare(clocks, {2: 5})
    assert not server.take("events")


def test_the_alarm_ends_when_the_last_clock_is_right():
    server = OneServer()
    clocks = Clocks(server.context)
    compare(clocks, {2: 5, 3: -5}, 3)
    server.take("events")
    compare(clocks, {2: 0, 3: -5})
    assert not server.take("events")
    compare(clocks, {2: 0, 3: 0}, 2)
    assert [event.kind for event in server.take("events")] == ["clock_right"]


def test_the_reading_of_a_peer_that_has_fallen_silent_is_forgotten():
    clocks = Clocks(OneServer().context)
    compare(clocks, {2: 5}, 3)
    compare(clocks, {}, FORGET_LOOKS - 1)
    assert list(clocks.wrong) == [2]
    clocks.look()
    assert not clocks.wrong


def test_a_server_that_has_left_is_not_compared():
    server = OneServer()
    clocks = Clocks(server.context)
    compare(clocks, {3: 5}, 3)
    server.learn_epoch(servers=server.first.servers[:3])
    clocks.look()
    assert not clocks.wrong


def test_only_a_peer_that_is_ahead_is_told_a_lead():
    clocks = Clocks(OneServer().context)
    compare(clocks, {0: 2, 2: -2})
    assert [clocks.lead_us(peer) for peer in (0, 2, 3)] == [2 * SECOND_US, 0, 0]
