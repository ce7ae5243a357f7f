"""A site without rules gains mail and outside calls by an ordinary upgrade, and keeps its data."""

import json
import time
from pathlib import Path

import pytest

from benchmarks.sites.client import Client, send_to
from benchmarks.sites.outside_costs import SENDER, create_shop
from images.catalog import Catalog
from replica_manager.protocol.addresses import parse_address
from replica_manager.services.site import Site
from tests.images.conftest import BUILDER
from tests.outside.servers import MailServer, PaymentServer
from tests.outside.shop_cell import require_secrets_only_in_the_gateway
from tests.tiers import release
from tests.vm.probe_cell import ProbeCell, repeating
from tests.vm.site_cell import write_site_file
from tests.waiting import until

pytestmark = [pytest.mark.netns, pytest.mark.long, pytest.mark.needs(*BUILDER, "gcc")]

QUOTE = {"item": "quote", "email": "customer@example.test"}


@pytest.mark.parametrize("command", ["image roll", release("service upgrade")])
def test_a_site_gains_mail_and_keeps_its_data(directory: Path, catalog: Catalog, command: str) -> None:
    place = directory / str(time.monotonic_ns())
    secrets, file = catalog.directory / ".secrets" / "shop", place / "site" / "spare.toml"

    def use(site: Site) -> None:
        write_site_file(file, site.build(catalog))

    old = create_shop(file.parent, secrets, "")
    use(old)
    with PaymentServer(place) as payments, MailServer(place) as relay, ProbeCell(file).running() as cell:
        direct = Client(send_to(cell.client_addresses[0]))
        for number in range(10):
            direct.post("/carts", {"item": f"cart {number}"})
        direct.post("/quotes", QUOTE)  # Its mail waits for a gateway.
        rows = json.loads(direct.get("/orders").body)

        new = create_shop(place / "new", secrets, relay.section(SENDER) + payments.rules())
        (old.directory / "service.toml").write_bytes((new.directory / "service.toml").read_bytes())
        use(new)
        with repeating(*[lambda: direct.post("/carts", {})] * (command == "image roll"), pause_s=0.05):
            print(cell.spare(*command.split(), *["--yes"] * (command == "service upgrade")))
        print(cell.spare("cell", "up"))

        client = Client(send_to(parse_address(cell.config.gateway.address)))
        assert json.loads(client.get("/orders?count=-1").body)[-len(rows) :] == rows
        order = json.loads(client.post("/orders", QUOTE).body)
        assert [charge["id"] for charge in payments.charges] == [order["charge"]]
        subjects = {f"Receipt {order['id']}", "Quote 11"}
        until(lambda: {mail.message["Subject"] for mail in relay.mails} == subjects, "the mail arrives")
        cell.spare("checkpoint")
        require_secrets_only_in_the_gateway(cell, new, order["charge"], new.build(catalog).directory / "rootfs.tar")
