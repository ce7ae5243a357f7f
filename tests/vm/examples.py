"""A shipped example service in a cell, which sends its mail through the gateway to a real SMTP server."""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.sites.client import Client, send_to
from benchmarks.sites.outside_costs import copy_site
from images.catalog import Catalog
from images.services.schema import DESCRIPTION_FILE
from replica_manager.protocol.addresses import parse_address
from replica_manager.services.site import Site, open_site
from tests.outside.servers import Mail, MailServer
from tests.vm.probe_cell import ProbeCell
from tests.vm.site_cell import site_cell
from tests.waiting import until


@dataclass
class Example:
    site: Site
    cell: ProbeCell
    relay: MailServer
    password: str
    """The administrator's. A test that resets it stores the new one here."""

    @property
    def address(self) -> str:
        return self.cell.config.gateway.address

    def mail(self, text: str) -> Mail:
        """Wait for the one mail that contains `text`."""
        (mail,) = until(lambda: [mail for mail in self.relay.mails if text in mail.text], f"a mail with {text!r}")
        return mail

    def link(self, mail: Mail, pattern: str) -> str:
        """Return the path of a link. Links name the site's URL, not the address that the client has used."""
        assert f"//{self.address}" not in mail.text
        return re.search(f"{re.escape(self.site.description.url)}({pattern})", mail.text)[1]

    def client(self) -> Client:
        return Client(send_to(parse_address(self.address)), f"http://{self.address}")


@contextmanager
def running_example(name: str, directory: Path, catalog: Catalog, mode: str = "spare") -> Iterator[Example]:
    """Run a shipped example, whose `[mail]` gains only the relay."""
    shipped, place = open_site(name, catalog), directory / str(time.monotonic_ns())
    with MailServer(place) as relay:
        section = relay.section(*shipped.description.mail.senders)
        text = re.sub(r"\[mail\]\nsenders = .*\n", section, (shipped.directory / DESCRIPTION_FILE).read_text())
        site = copy_site(shipped.directory, place / name, shipped.secrets_directory, text)
        with site_cell(directory, catalog, site, mode) as cell:
            yield Example(site, cell, relay, site.secret("admin_password"))
