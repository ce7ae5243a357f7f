"""The example `wordpress` in one cell: its mail, its random order, and a server that resumes."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, expect

from benchmarks.sites.client import Client, send_to
from benchmarks.sites.flows import Article, visit
from images.catalog import Catalog
from tests.tiers import release
from tests.vm.browser import log_in, open_page
from tests.vm.examples import Example, running_example
from tests.vm.probe_cell import repeating
from tests.vm.site_cell import address_of, require_undisturbed
from tests.vm.vm_cell import miss_and_resume, require_equal_states

pytestmark = [pytest.mark.vm, pytest.mark.long]

NEW_PASSWORD = "a new and long password, 4711"


@pytest.fixture(scope="module", params=["spare"])
def shared_example(request: pytest.FixtureRequest, directory: Path, catalog: Catalog) -> Iterator[Example]:
    with running_example("wordpress", directory, catalog, request.param) as example:
        yield example


@pytest.fixture
def wordpress(shared_example: Example) -> Example:
    shared_example.cell.begin_test()
    return shared_example


@pytest.mark.parametrize("requests", [20, release(200)])
def test_all_replicas_sort_by_rand_alike(wordpress: Example, requests: int) -> None:
    cell, others = wordpress.cell, Counter()
    with repeating(lambda: others.update([cell.fetch("/hello-world/")[0]])):
        statuses = Counter(cell.fetch("/?orderby=rand")[0] for _ in range(requests))
    assert (statuses, set(others)) == ({200: requests}, {200})
    require_undisturbed(cell)


@pytest.mark.browser
@pytest.mark.parametrize("shared_example", ["spare", release("rebft")], indirect=True)
def test_wordpress_resets_a_password(wordpress: Example, browser: Browser) -> None:
    page = open_page(browser, f"http://{wordpress.address}")
    page.goto("/wp-login.php")
    page.click("text=Lost your password?")
    page.fill("#user_login", "admin")
    page.click("#wp-submit")
    expect(page.locator("#login")).to_contain_text("Check your email")
    mail = wordpress.mail("action=rp")
    assert (mail.sender, mail.recipients) == ("wordpress@example.org", ["admin@example.org"])

    page.goto(wordpress.link(mail, r"/wp-login\.php\?\S+"))
    expect(page.locator("#pass1")).not_to_have_value("")  # The page suggests a password.
    page.fill("#pass1", NEW_PASSWORD)
    page.click("#wp-submit")
    expect(page.locator("#login")).to_contain_text("Your password has been reset")
    wordpress.password = NEW_PASSWORD
    log_in(page, NEW_PASSWORD)
    require_undisturbed(wordpress.cell)


def test_a_killed_server_resumes_with_its_database_and_files(wordpress: Example) -> None:
    cell, articles = wordpress.cell, map(Article.of, ("before", "missed", "after"))

    def write() -> None:
        client = Client(send_to(cell.client_addresses[0]), f"http://{address_of(cell)}")
        visit("wordpress", client, wordpress.password, next(articles))

    miss_and_resume(cell, write)
    require_equal_states(cell)
