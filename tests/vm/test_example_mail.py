"""The example services send mail through the gateway to a real SMTP server, and a user acts on it."""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
from playwright.sync_api import Browser, Page, expect

from benchmarks.sites.client import Client, send_to
from benchmarks.sites.flows import FLOWS
from benchmarks.sites.outside_costs import copy_site
from images.catalog import Catalog
from images.services.schema import DESCRIPTION_FILE
from replica_manager.protocol.addresses import parse_address
from replica_manager.services.site import Site, open_site
from tests.outside.servers import Mail, MailServer
from tests.vm.site_cell import require_undisturbed, site_cell
from tests.vm.test_redmine_in_browser import create_project
from tests.vm.test_wordpress_in_browser import browser, log_in
from tests.waiting import TIMEOUT_S, until

__all__ = ["browser"]
pytestmark = [pytest.mark.vm, pytest.mark.browser, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(3600)]

NEW_PASSWORD = "a new and long password, 4711"


class Example(NamedTuple):
    site: Site
    relay: MailServer
    address: str

    def mail(self, number: int = 1) -> Mail:
        until(lambda: len(self.relay.mails) >= number, f"mail number {number} arrives")
        mail = self.relay.mails[number - 1]
        print(f"mail from {mail.sender} to {mail.recipients}: {mail.message['Subject']}")
        return mail

    def link(self, mail: Mail, pattern: str) -> str:
        """Return the path of a link. Links name the site's URL, not the address that the client has used."""
        assert f"//{self.address}" not in mail.text
        return re.search(f"{re.escape(self.site.description.url)}({pattern})", mail.text)[1]

    def open(self, browser: Browser) -> Page:
        page = browser.new_page(base_url=f"http://{self.address}")
        page.set_default_timeout(1000 * TIMEOUT_S)
        expect.set_options(timeout=1000 * TIMEOUT_S)
        return page

    def client(self) -> Client:
        return Client(send_to(parse_address(self.address)), f"http://{self.address}")


@contextmanager
def example(name: str, directory: Path, catalog: Catalog, mode: str = "spare") -> Iterator[Example]:
    """Run a shipped example, whose `[mail]` gains only the relay."""
    shipped, place = open_site(name, catalog), directory / str(time.monotonic_ns())
    with MailServer(place) as relay:
        section = relay.section(*shipped.description.mail.senders)
        text = re.sub(r"\[mail\]\nsenders = .*\n", section, (shipped.directory / DESCRIPTION_FILE).read_text())
        site = copy_site(shipped.directory, place / name, shipped.secrets_directory, text)
        with site_cell(directory, catalog, site, mode) as cell:
            yield Example(site, relay, cell.config.gateway.address)
            require_undisturbed(cell)


@pytest.mark.parametrize("mode", ["spare", "rebft"])
def test_wordpress_resets_a_password(directory: Path, catalog: Catalog, browser: Browser, mode: str) -> None:
    with example("wordpress", directory, catalog, mode) as wordpress:
        page = wordpress.open(browser)
        page.goto("/wp-login.php")
        page.click("text=Lost your password?")
        page.fill("#user_login", "admin")
        page.click("#wp-submit")
        expect(page.locator("#login")).to_contain_text("Check your email")
        mail = wordpress.mail()
        assert (mail.sender, mail.recipients) == ("wordpress@example.org", ["admin@example.org"])

        page.goto(wordpress.link(mail, r"/wp-login\.php\?\S+"))
        expect(page.locator("#pass1")).not_to_have_value("")  # The page suggests a password.
        page.fill("#pass1", NEW_PASSWORD)
        page.click("#wp-submit")
        expect(page.locator("#login")).to_contain_text("Your password has been reset")
        log_in(page, NEW_PASSWORD)


@pytest.mark.parametrize("mode", ["spare", "rebft"])
def test_redmine_announces_an_issue(directory: Path, catalog: Catalog, browser: Browser, mode: str) -> None:
    with example("redmine", directory, catalog, mode) as redmine:
        page = redmine.open(browser)
        create_project(page, redmine.site.secret("admin_password"))
        page.goto("/my/account")
        page.uncheck("#pref_no_self_notified")
        page.locator("input[name=commit]:visible").first.click()
        expect(page.locator("#flash_notice")).to_be_visible()
        for number, subject in enumerate(("The first issue", "Grüße aus der Zelle"), 1):
            page.goto("/projects/cell/issues/new")
            page.fill("#issue_subject", subject)
            page.click("input[name=commit]")
            mail = redmine.mail(number)
            assert subject in mail.message["Subject"]
            page.goto(redmine.link(mail, r"/issues/\d+"))
            expect(page.locator(".subject h3")).to_have_text(subject)


def test_mediawiki_confirms_an_address(directory: Path, catalog: Catalog) -> None:
    with example("mediawiki", directory, catalog) as wiki:
        client = wiki.client()
        FLOWS["mediawiki"](client).log_in(wiki.site.secret("admin_password"))
        client.submit(
            client.get("/index.php?title=Special:ChangeEmail"), "wpNewEmail", {"wpNewEmail": "a@example.test"}
        )
        mail = wiki.mail()
        assert (mail.sender, mail.recipients) == ("wiki@example.org", ["a@example.test"])
        client.get(wiki.link(mail, r"/\S+ConfirmEmail/\w+")).expect("has now been confirmed")


def test_dokuwiki_resets_a_password(directory: Path, catalog: Catalog) -> None:
    with example("dokuwiki", directory, catalog) as wiki:
        client = wiki.client()
        client.submit(client.get("/doku.php?id=start&do=resendpwd"), "login", {"login": "admin"})
        client.get(wiki.link(wiki.mail(), r"/doku\.php\?\S+pwauth=\w+"))
        FLOWS["dokuwiki"](client).log_in(re.search(r"Password *: (\S+)", wiki.mail(2).text)[1])
