"""Chromium creates, edits and searches issues in a Redmine cell, during a lie drill and a recovery."""

import itertools
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from benchmarks.sites.flows import Article
from images.catalog import Catalog
from replica_manager.admin.operations import take_checkpoint
from replica_manager.lab.cell import LocalCell
from replica_manager.services.site import open_site
from tests.vm.site_cell import address_of, site_cell, spare
from tests.vm.test_wordpress_in_browser import browser
from tests.waiting import BOOT_TIMEOUT_S, TIMEOUT_S

__all__ = ["browser"]
pytestmark = [pytest.mark.vm, pytest.mark.browser, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(3600)]

SESSION_S = float(os.environ.get("SPARE_REDMINE_SESSION_S", "600"))
THINKING_MS = 3000


def create_project(page: Page, password: str) -> None:
    page.goto("/login")
    page.fill("#username", "admin")
    page.fill("#password", password)
    page.click("#login-submit")
    page.goto("/projects/new")
    page.fill("#project_name", "Cell")
    page.fill("#project_identifier", "cell")
    page.click("input[name=commit]")
    expect(page.locator("#flash_notice")).to_be_visible()


def create_edit_and_search(page: Page, article: Article) -> None:
    name, kind, content = article.picture
    page.goto("/projects/cell/issues/new")
    page.fill("#issue_subject", article.title)
    page.fill("#issue_description", article.draft)
    with page.expect_response("**/uploads.js*"):
        page.set_input_files("input.file_selector", {"name": name, "mimeType": kind, "buffer": content})
    page.wait_for_function("document.querySelector('.attachments_fields input.token')?.value")
    page.click("input[name=commit]")
    link = page.locator(".attachments a.icon-download").first.get_attribute("href")
    assert page.request.get(link).body() == content
    page.locator("a.icon-edit").first.click()
    page.fill("#issue_notes", article.text)
    page.locator("#issue-form input[name=commit]").click()
    expect(page.locator(".journal .wiki")).to_contain_text(article.text)
    page.fill("#q", article.keyword)
    page.press("#q", "Enter")
    expect(page.locator("#search-results dt")).to_have_count(1)
    expect(page.locator("#search-results dt")).to_contain_text(article.title)


def disturb(cell: LocalCell) -> None:
    spare(cell, "drill", "lie", "s1.g1", "--yes")
    spare(cell, "recover")


def test_a_user_works_through_a_lie_and_a_recovery(directory: Path, catalog: Catalog, browser: Browser) -> None:
    site, failures = open_site("redmine", catalog), []
    with site_cell(directory, catalog, site) as cell, ThreadPoolExecutor() as pool:
        page = browser.new_page(base_url=f"http://{address_of(cell)}")
        page.set_default_timeout(1000 * TIMEOUT_S)
        expect.set_options(timeout=1000 * TIMEOUT_S)
        page.on("response", lambda reply: reply.status >= 500 and failures.append((reply.status, reply.url)))
        create_project(page, site.secret("admin_password"))
        articles = (Article.of(str(number), 100_000) for number in itertools.count())
        create_edit_and_search(page, next(articles))
        disturbance, end_s = pool.submit(disturb, cell), time.monotonic() + SESSION_S
        while not failures and (time.monotonic() < end_s or not disturbance.done()):
            create_edit_and_search(page, next(articles))
            page.wait_for_timeout(THINKING_MS)
        disturbance.result()
        assert failures == []
        disputes = [event["data"] for event in cell.events("request_disputed")]
        assert {(domain, "drill" in one) for one in disputes for domain in one["dissenters"]} == {("s1.g1", True)}
        assert len({one["sequence"] for one in disputes}) == 1
        digests = take_checkpoint(cell.config, BOOT_TIMEOUT_S).digests
        assert (len(digests), len(set(digests.values()))) == (4, 1)
