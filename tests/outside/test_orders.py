"""Orders with a payment each, under other writes and faults: nothing is paid twice, lost or disowned."""

import itertools
import json
import random
import time
from collections import Counter, defaultdict
from collections.abc import Callable

import pytest

from tests.outside.shop_cell import DEADLINE_S, ShopCell, require_secrets_only_in_the_gateway, shop_cell
from tests.power_loss.cell import BOOT_S
from tests.tiers import long, release
from tests.vm.probe_cell import NO_REPLY, repeating
from tests.waiting import until

pytestmark = [pytest.mark.disk, pytest.mark.netns, pytest.mark.slow, pytest.mark.timeout(3600)]

Reply = tuple[int, str]


class Customers:
    """Each request names an item of its own, and is sent only once."""

    def __init__(self, cell: ShopCell, pause_s: float, first_item: int = 0) -> None:
        self._cell = cell
        self._numbers = itertools.count(first_item)
        self._pause_s = pause_s
        self.orders: dict[str, Reply] = {}
        self.carts: dict[str, Reply] = {}

    def order(self) -> None:
        self._send(self.orders, "POST /orders", {"email": "customer@example.test"})

    def fill_cart(self) -> None:
        self._send(self.carts, "POST /carts", {})

    def _send(self, replies: dict[str, Reply], request: str, form: dict[str, str]) -> None:
        item = f"item-{next(self._numbers)}"
        replies[item] = reply = self._cell.send(request, item=item, **form)
        time.sleep(self._pause_s if reply[0] == 200 else 0.3)

    @property
    def paid(self) -> int:
        return sum(status == 200 for status, _ in list(self.orders.values()))

    def wait_for(self, paid: int) -> None:
        until(lambda: self.paid >= paid, f"{paid} orders are paid", BOOT_S)


def says_not_executed(reply: Reply) -> bool:
    """Every reply counts as such, unless it is known to leave the outcome open."""
    status, body = reply
    is_open = any(words in body for words in ("may have been made", "may still be", "executed; the replicas disagree"))
    is_open |= status == 502 and "was executed" in body
    return not (is_open or status in (200, 424, NO_REPLY))


def require_consistent_books(cell: ShopCell, customers: Customers) -> None:
    rows, charges = cell.rows(), cell.payments.charges
    charged = {charge["item"]: charge for charge in charges}
    assert len(charged) == len({charge["order"] for charge in charges}) == len(charges), "something was paid twice"
    for item, charge in charged.items():
        assert charge == {"order": str(rows[item]["id"]), "item": item, "cents": "1000", "id": charge["id"]}
        assert (rows[item]["state"], rows[item]["charge"]) in (("paid", charge["id"]), ("pending", None))
        assert not says_not_executed(customers.orders[item]), (item, customers.orders[item])
    assert {item for item, row in rows.items() if row["state"] == "paid"} <= charged.keys()
    for item, reply in (customers.orders | customers.carts).items():
        if reply[0] == 200:
            assert json.loads(reply[1]).items() <= rows[item].items(), (item, reply)
        assert not (says_not_executed(reply) and item in rows), (item, reply)


def require_receipts(cell: ShopCell) -> None:
    """Each paid order gets its receipt. A repetition has the same Message-ID."""
    wanted = {f"Receipt {row['id']}" for row in cell.rows().values() if row["state"] == "paid"}
    until(lambda: len({mail.data for mail in list(cell.relay.mails)}) >= len(wanted), "all receipts arrive")
    ids = defaultdict(set)
    for mail in cell.relay.mails:
        ids[mail.message["Subject"]].add(mail.message["Message-ID"])
    assert (ids.keys(), {len(found) for found in ids.values()}) == (wanted, {1})


def lie(cell: ShopCell, chance: random.Random) -> None:
    liar = cell.corrupt(chance.choice(["alters a call", "hides a call", "invents a call"]))
    charges = len(cell.payments.charges)
    until(lambda: len(cell.payments.charges) > charges + 1, "the liar has executed an order")
    cell.wait_until_replaced(liar)


def crash_server(cell: ShopCell, chance: random.Random) -> None:
    server = chance.choice(cell.servers)
    with cell.during_a_payment():
        cell.kill_member("server", server)
    charges = len(cell.payments.charges)
    until(lambda: len(cell.payments.charges) > charges, "payments go on without the server")
    cell.start_members([("server", server)])
    cell.wait_for_states(lambda states: set(states) == {"serving"}, BOOT_S)


def kill_gateway(cell: ShopCell, _chance: random.Random) -> None:
    with cell.during_a_payment():
        cell.kill_gateway()
    cell.start_gateway()


def kill_gateway_at_any_time(cell: ShopCell, chance: random.Random) -> None:
    time.sleep(chance.random())
    cell.kill_gateway()
    cell.start_gateway()


def cut_power(cell: ShopCell, chance: random.Random) -> None:
    assert cell.disk_count >= 3, "a member has no disk of its own, so nothing would be lost"
    with cell.during_a_payment():
        cell.cut_power(chance)
    cell.up()


def cut_power_at_any_time(cell: ShopCell, chance: random.Random) -> None:
    time.sleep(chance.random())
    cell.cut_power(chance)
    cell.up()


SHORT = [lie, crash_server, kill_gateway, cut_power]
EACH = [*SHORT, kill_gateway_at_any_time, cut_power_at_any_time]
LONG = [*EACH, lie, crash_server, kill_gateway_at_any_time]


@pytest.mark.parametrize(
    ("mode", "orders", "faults", "deadline_s", "pause_s"),
    [
        long("spare", 40, EACH, 8, 0.2, id="40"),
        long("rebft", 40, SHORT, 8, 0.2, id="40 with rebft"),
        release("spare", 500, LONG, DEADLINE_S, 0, id="500"),
    ],
)
def test_each_payment_is_made_once_and_has_its_order(
    mode: str,
    orders: int,
    faults: list[Callable[[ShopCell, random.Random], None]],
    deadline_s: int,
    pause_s: float,
) -> None:
    chance = random.Random(orders)
    with shop_cell(mode, deadline_s) as cell:
        customers = Customers(cell, pause_s)
        with repeating(customers.order, customers.order, customers.fill_cart):
            for number, fault in enumerate(faults, 1):
                customers.wait_for(max(orders * number // (len(faults) + 1), customers.paid + 1))
                fault(cell, chance)
            customers.wait_for(max(orders, customers.paid + 1))
        require_consistent_books(cell, customers)
        require_receipts(cell)
        cell.require_equal_states()
        require_secrets_only_in_the_gateway(cell, cell.site, cell.payments.charges[-1]["id"])

        rows, charges = cell.rows(), cell.payments.charges
        unanswered = [charge for charge in charges if rows[charge["item"]]["state"] == "pending"]
        assert len(unanswered) >= 2, "the gateway's death and the power cut each interrupt a payment"
        assert cell.events("effect_abandoned")
        assert sum(status == 200 for status, _ in customers.carts.values()) >= orders // 10
        for name, replies in (("orders", customers.orders), ("other writes", customers.carts)):
            print(name, "by status:", dict(Counter(status for status, _ in replies.values())))
        print(
            len(charges), "charges,", len(unanswered), "of them with a pending order;", len(cell.relay.mails), "mails"
        )
