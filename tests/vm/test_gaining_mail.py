"""A site without rules gains mail and outside calls by an ordinary upgrade, and keeps its data."""

import json
import lzma
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from benchmarks.sites.client import Client, FlowFailed, send_to
from benchmarks.sites.outside_costs import SENDER, create_shop
from images.catalog import Catalog
from images.services.schema import File
from replica_manager.protocol.addresses import parse_address
from replica_manager.services.site import Site
from tests.images.conftest import BUILDER
from tests.outside.servers import MailServer, PaymentServer
from tests.outside.shop_cell import require_secrets_only_in_the_gateway
from tests.tiers import release
from tests.upgrade.recordings import RECORDED, unpack_program
from tests.vm.probe_cell import ProbeCell, repeating
from tests.vm.site_cell import write_site_file
from tests.waiting import until

pytestmark = [pytest.mark.netns, pytest.mark.long, pytest.mark.needs(*BUILDER, "gcc")]

COMPILE = """\
import sys, msgspec
from images.services.compiler import compile_description
from images.services.schema import ServiceDescription

compiled = compile_description(msgspec.toml.decode(sys.stdin.read(), type=ServiceDescription))
print(compiled.to_json().replace(compiled.shim_path, "/opt/release/shim.so"))
"""
QUOTE = {"item": "quote", "email": "customer@example.test"}


def with_release_0_2_0(site: Site) -> Site:
    """Let the image run that release's wrapper, adapter and shim, with the description that it would compile."""
    program, text = unpack_program(3, site.directory / "release"), (site.directory / "service.toml").read_text()
    compiled = subprocess.check_output([sys.executable, "-c", COMPILE], input=text, cwd=program, text=True)
    (program / "shim.c").write_bytes(lzma.decompress((RECORDED / "version-3" / "shim.c.xz").read_bytes()))
    subprocess.run(
        ["gcc", "-O2", "-shared", "-fPIC", "-fno-delete-null-pointer-checks", "-o", "shim.so", "shim.c"],
        cwd=program,
        check=True,
    )
    files = [
        File("/opt/release/shim.so", source="release/shim.so"),
        File("/opt/release/exec_wrapper", source="release/exec_wrapper"),
        File("/opt/spare/lib/sitecustomize.py", content="import sys; sys.path.insert(0, '/opt/release')"),
        File("/etc/spare/service.json", content=compiled),
    ]
    return replace(site, description=msgspec.structs.replace(site.description, file=[*site.description.file, *files]))


@pytest.mark.parametrize(
    ("version", "command"),
    [
        ("0.2.0", "image roll"),
        release("today", "service upgrade"),
        release("0.2.0", "service upgrade"),
        release("today", "image roll"),
    ],
)
def test_a_site_gains_mail_and_keeps_its_data(directory: Path, catalog: Catalog, version: str, command: str) -> None:
    place = directory / str(time.monotonic_ns())
    secrets, file = catalog.directory / ".secrets" / "shop", place / "site" / "spare.toml"

    def use(site: Site) -> None:
        write_site_file(file, site.build(catalog))

    old = create_shop(file.parent, secrets, "")
    use(with_release_0_2_0(old) if version == "0.2.0" else old)
    with PaymentServer(place) as payments, MailServer(place) as relay, ProbeCell(file).running() as cell:
        direct = Client(send_to(cell.client_addresses[0]))
        for number in range(10):
            direct.post("/carts", {"item": f"cart {number}"})
        if version == "0.2.0":
            with pytest.raises(FlowFailed, match="Connection refused"):
                direct.post("/quotes", QUOTE)
        else:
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
        subjects = {f"Receipt {order['id']}", *["Quote 11"] * (version == "today")}
        until(lambda: {mail.message["Subject"] for mail in relay.mails} == subjects, "the mail arrives")
        cell.spare("checkpoint")
        require_secrets_only_in_the_gateway(cell, new, order["charge"], new.build(catalog).directory / "rootfs.tar")
