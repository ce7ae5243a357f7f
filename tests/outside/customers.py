"""Customers of the shop, and the audit of their orders, charges and receipts."""

import itertools
import json
import time
from collections import defaultdict

from benchmarks.harness.ledger import Ledger
from tests.outside.shop_cell import ShopCell
from tests.power_loss.cell import BOOT_S
from tests.vm.probe_cell import NO_REPLY
from tests.waiting import until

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
    ledger = Ledger()
    for item, reply in (customers.orders | customers.carts).items():
        ledger.sent(item)
        if reply[0] == 200:
            ledger.acknowledged(item)
            assert json.loads(reply[1]).items() <= rows.get(item, {}).items(), (item, reply)
        elif says_not_executed(reply):
            ledger.refused(item)
    ledger.require_stored(rows.keys() & ledger.statuses.keys())  # The other rows are those of other customers.


def require_receipts(cell: ShopCell) -> None:
    """Each paid order gets its receipt. A repetition has the same Message-ID."""
    wanted = {f"Receipt {row['id']}" for row in cell.rows().values() if row["state"] == "paid"}
    until(lambda: len({mail.data for mail in list(cell.relay.mails)}) >= len(wanted), "all receipts arrive")
    ids = defaultdict(set)
    for mail in cell.relay.mails:
        ids[mail.message["Subject"]].add(mail.message["Message-ID"])
    assert (ids.keys(), {len(found) for found in ids.values()}) == (wanted, {1})
