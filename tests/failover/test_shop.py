"""The shop takes orders through a gateway at each site, and its primary is cut off in the middle of a payment."""

import copy
from contextlib import ExitStack

import pytest

from replica_manager.lab.cell import LocalCell, write_config
from tests.failover.sites import FAR_USER, Sites, private_network
from tests.outside.shop_cell import NAME, cell_text, shop_cell
from tests.outside.test_orders import Customers, require_consistent_books, require_receipts
from tests.tiers import release
from tests.vm.probe_cell import repeating

pytestmark = [pytest.mark.disk, pytest.mark.netns, pytest.mark.slow, pytest.mark.timeout(1800)]

CLIENTS = ["near", "far"]
DEADLINE_S = 15


@pytest.mark.parametrize("mode", [release("pbft")])
def test_no_payment_lacks_its_order(mode: str) -> None:
    with private_network(), shop_cell(mode, DEADLINE_S, clients=CLIENTS) as near, ExitStack() as stack:
        text = cell_text(near.site, mode, DEADLINE_S, "loopback", CLIENTS).replace(NAME, f"{NAME}-b")
        sites = Sites(near, LocalCell(write_config(near.file.parent / "b" / "spare.toml", text)), stack)
        here = Customers(near, 0.3)
        here.order()
        sites.create("--wait", deadline_s=DEADLINE_S)
        far = copy.copy(near)
        far.port = sites.start_far_proxy("far", "--listen", "--outside", str(near.site.directory), "--user", FAR_USER)
        there = Customers(far, 0.3, first_item=10**6)
        with repeating(here.order, here.order, here.fill_cart, there.order, there.fill_cart):
            here.wait_for(4)
            there.wait_for(3)
            with ExitStack() as cut:
                with near.during_a_payment():
                    cut.enter_context(sites.cut())
                sites.command("promote")
                there.wait_for(there.paid + 3)
                assert near.send("POST /orders", item="only in the old primary")[0] in (503, 504)
            here.wait_for(here.paid + 3)
        there.orders |= here.orders
        there.carts |= here.carts
        require_consistent_books(far, there)
        require_receipts(far)
