"""A dead gateway and a silent provider stop no read, and stop writes once. Beyond each limit comes a refusal."""

import json
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from exec_wrapper.protocol import outside_messages as messages
from tests.outside.servers import Answer
from tests.outside.shop_cell import DEADLINE_S, ShopCell, shop_cell
from tests.tiers import release
from tests.vm.probe_cell import repeating
from tests.waiting import until

pytestmark = [pytest.mark.disk, pytest.mark.netns, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1800)]

SILENCE_S = 10
"""The timeout of a call to the silent provider."""
CUSTOMER = "customer@example.test"


@contextmanager
def reading(cell: ShopCell, is_direct: bool) -> Iterator[None]:
    statuses = []
    with repeating(lambda: (statuses.append(cell.send("GET /orders", is_direct)[0]), time.sleep(0.2))):
        yield
    assert set(statuses) == {200}
    print(len(statuses), "reads, all answered")


@pytest.mark.parametrize("deadline_s", [10, release(DEADLINE_S)])
def test_a_dead_gateway_stops_writes_once(deadline_s: int) -> None:
    def is_written() -> bool:
        status, body = cell.send("POST /quotes", True, item="quote", email=CUSTOMER)
        assert status == 200 or (status, "Nothing was changed" in body) == (503, True), body
        return status == 200

    with shop_cell(deadline_s=deadline_s) as cell, reading(cell, is_direct=True), ThreadPoolExecutor() as pool:
        cell.payments.answering.clear()
        pool.submit(cell.send, "POST /orders", item="interrupted")
        until(lambda: cell.payments.charges, "the order is charged")
        cell.kill_gateway()
        cell.payments.answering.set()
        assert cell.send("GET /orders", True)[0] == 200
        assert not is_written(), "the read must be answered while writes are stopped"
        until(is_written, "writes go on")
        for number in range(3):
            assert cell.send("POST /orders", True, item=f"refused {number}")[0] == 424
            assert cell.send("POST /carts", True, item=f"cart {number}")[0] == 200
        until(lambda: "no gateway" in cell.spare("status", codes=(0, 1, 2, 3)), "status says why mail waits")
        assert (cell.relay.mails, len(cell.payments.charges)) == ([], 1)

        cell.start_gateway()
        until(lambda: cell.relay.mails, "the quote arrives")
        assert cell.send("POST /orders", item="later")[0] == 200
        assert (cell.rows()["interrupted"]["state"], len(cell.payments.charges)) == ("pending", 2)


def test_a_client_is_told_that_its_payment_may_have_been_made() -> None:
    """The gateway pauses during a payment, and continues only after another write has ended the hold."""
    with shop_cell(deadline_s=8) as cell, ThreadPoolExecutor() as pool:
        cell.payments.on_call = lambda call: cell.kill("proxy 0", number=signal.SIGSTOP)
        order = pool.submit(cell.send, "POST /orders", item="interrupted")
        try:
            until(lambda: cell.payments.charges, "the order is charged")
            until(lambda: cell.send("POST /carts", True, item="cart")[0] == 200, "writes go on")
        finally:
            cell.kill("proxy 0", number=signal.SIGCONT)
        require_refusal(order.result(), 502, "may have been made")
        assert [charge["order"] for charge in cell.payments.charges] == ["1"]
        rows = {item: (row["id"], row["state"]) for item, row in cell.rows().items()}
        assert rows == {"interrupted": (1, "pending"), "cart": (2, "cart")}


def test_a_silent_provider_stops_writes_once() -> None:
    with (
        shop_cell(call_timeout_s=SILENCE_S) as cell,
        reading(cell, is_direct=False),
        ThreadPoolExecutor() as pool,
    ):
        cell.payments.answering.clear()
        lookup = pool.submit(cell.send, "GET /prices", currency="EUR")
        until(lambda: cell.payments.calls, "the lookup arrives")
        assert cell.send("POST /carts", item="during a lookup")[0] == 200
        assert not lookup.done(), "the write has waited for the lookup"
        assert lookup.result()[0] == 424

        order = pool.submit(cell.send, "POST /orders", item="unanswered")
        until(lambda: cell.payments.charges, "the order is charged")
        assert cell.send("GET /orders")[0] == 200
        assert not order.done(), "the read has waited for the effect"
        assert cell.send("POST /carts", item="during an effect")[0] == 200
        assert order.result()[0] == 424
        for number in range(3):
            assert cell.send("POST /orders", item=f"refused {number}")[0] == 424
        assert (cell.rows()["unanswered"]["state"], len(cell.payments.charges)) == ("pending", 1)


def require_refusal(reply: tuple[int, str], status: int, words: str) -> None:
    print(reply[0], reply[1].strip())
    assert (reply[0], words in reply[1]) == (status, True)


def test_each_limit_has_a_refusal() -> None:
    with shop_cell(timeout_s=120) as cell:
        assert cell.send("GET /prices", currency=",".join(["EUR"] * messages.CALLS_MAX))[0] == 200
        currencies = ",".join(["EUR"] * (messages.CALLS_MAX + 1))
        require_refusal(cell.send("GET /prices", currency=currencies), 508, "more than 16 outside calls")
        require_refusal(cell.send("POST /orders", item="a", note="x" * messages.RECORD_BYTES_MAX), 507, "exceed 4 MiB")
        cell.payments.answer = lambda call: Answer(body=bytes(messages.ANSWER_BYTES_MAX + 1))
        require_refusal(cell.send("GET /prices", currency="EUR"), 424, "512 KiB")
        line = "x" * 70 + "\n"
        too_large = line * (messages.ITEM_BYTES_MAX // len(line))
        require_refusal(cell.send("POST /quotes", email=CUSTOMER, text=too_large), 424, "at most 10485760 bytes")
        assert (cell.payments.charges, cell.relay.mails) == ([], [])

        cell.kill_gateway()
        large = line * (messages.OUTBOX_BYTES_MAX // 15 // len(line))
        assert {cell.send("POST /quotes", True, email=CUSTOMER, text=large)[0] for _ in range(14)} == {200}
        require_refusal(cell.send("POST /quotes", True, email=CUSTOMER, text=large), 424, "outbox is full")
        assert len(json.loads(cell.spare("outbox", "list", "-o", "json"))["items"]) == 14

        assert {cell.send("GET /prices", True, currency="EUR")[0] for _ in range(messages.PARKED_MAX)} == {504}
        require_refusal(cell.send("GET /prices", True, currency="EUR"), 503, "64 requests are waiting")


def test_calls_beyond_the_rate_limit_are_not_made() -> None:
    with shop_cell(per_minute=2) as cell:
        assert [cell.send("POST /orders", item=item)[0] for item in "ab"] == [200, 200]
        require_refusal(cell.send("POST /orders", item="c"), 424, "per_minute")
        assert len(cell.payments.charges) == 2
