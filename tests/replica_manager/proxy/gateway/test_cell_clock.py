"""A gateway's messages are current in a cell with `clock_start_us` too."""

import pytest

from exec_wrapper.adapters.outside.ledger import Ledger
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.service_adapter import RequestContext
from replica_manager.proxy.gateway.cell_clock import CellClock

WALL_US = 1_800_000_000_500_000


@pytest.mark.parametrize("service_us", [10**9, 2 * WALL_US])
@pytest.mark.parametrize(("is_own", "second"), [(True, m.LISTED), (False, m.REFUSED)])
def test_only_a_clock_of_the_service_is_followed(service_us, is_own, second):
    clock, ledger = CellClock(is_own=is_own), Ledger({}, (), 1000, lambda *_: True, lambda _: {})

    def poll(passed_us):
        payload = m.encode_message(m.Message(m.LIST), clock.now_us(WALL_US + passed_us), lambda _: bytes(64))
        verdict = ledger.begin(payload, RequestContext(1, service_us + passed_us, bytes(32)))
        reply = http.canonical_reply(verdict.reply, b"POST", service_us + passed_us, 1 << 20)
        clock.on_reply(reply, WALL_US + passed_us)
        return m.read_status(reply).state

    assert [poll(0), poll(10**9)] == [m.REFUSED, second]
