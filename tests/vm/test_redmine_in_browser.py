"""Chromium uses the example `redmine` in one cell: it gets mail, and works through a lie drill and a recovery."""

import itertools
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from benchmarks.sites.flows import Article
from images.catalog import Catalog
from tests.tiers import release
from tests.vm.browser import open_page
from tests.vm.examples import Example, running_example
from tests.vm.probe_cell import ProbeCell
from tests.vm.site_cell import address_of, require_undisturbed
from tests.vm.vm_cell import require_equal_states

pytestmark = [pytest.mark.vm, pytest.mark.browser, pytest.mark.long]

THINKING_MS = 3000
SESSION_S_MIN = 600


@pytest.fixture(scope="module", params=["spare"])
def shared_example(request: pytest.FixtureRequest, directory: Path, catalog: Catalog) -> Iterator[Example]:
    with running_example("redmine", directory, catalog, request.param) as example:
        yield example


@pytest.fixture
def redmine(shared_example: Example) -> Example:
    shared_example.cell.begin_test()
    return shared_example


def create_project(page: Page, password: str) -> str:
    """Log in and create a project. Return the path of the form for a new issue."""
    name = f"cell-{time.monotonic_ns()}"
    page.goto("/login")
    page.fill("#username", "admin")
    page.fill("#password", password)
    page.click("#login-submit")
    page.goto("/projects/new")
    page.fill("#project_name", name)
    page.fill("#project_identifier", name)
    page.click("input[name=commit]")
    expect(page.locator("#flash_notice")).to_be_visible()
    return f"/projects/{name}/issues/new"


def create_edit_and_search(page: Page, form: str, article: Article) -> None:
    name, kind, content = article.picture
    page.goto(form)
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


def disturb(cell: ProbeCell, liar: str) -> None:
    cell.spare("drill", "lie", liar, "--yes")
    cell.spare("recover")


@pytest.mark.parametrize("shared_example", ["spare", release("rebft")], indirect=True)
def test_redmine_announces_an_issue(redmine: Example, browser: Browser) -> None:
    page = open_page(browser, f"http://{redmine.address}")
    form = create_project(page, redmine.password)
    page.goto("/my/account")
    page.uncheck("#pref_no_self_notified")
    page.locator("input[name=commit]:visible").first.click()
    expect(page.locator("#flash_notice")).to_be_visible()
    for subject in ("The first issue", "Grüße aus der Zelle"):
        page.goto(form)
        page.fill("#issue_subject", subject)
        page.click("input[name=commit]")
        mail = redmine.mail(subject)
        assert subject in mail.message["Subject"]
        page.goto(redmine.link(mail, r"/issues/\d+"))
        expect(page.locator(".subject h3")).to_have_text(subject)
    require_undisturbed(redmine.cell)


@pytest.mark.release
def test_a_user_works_through_a_lie_and_a_recovery(redmine: Example, browser: Browser) -> None:
    cell, failures = redmine.cell, []
    liar = cell.domain(1, "active")
    with ThreadPoolExecutor() as pool:
        page = open_page(browser, f"http://{address_of(cell)}")
        page.on("response", lambda reply: reply.status >= 500 and failures.append((reply.status, reply.url)))
        form = create_project(page, redmine.password)
        articles = (Article.of(str(number), 100_000) for number in itertools.count())
        create_edit_and_search(page, form, next(articles))
        disturbance, end_s = pool.submit(disturb, cell, liar), time.monotonic() + SESSION_S_MIN
        while not failures and (time.monotonic() < end_s or not disturbance.done()):
            create_edit_and_search(page, form, next(articles))
            page.wait_for_timeout(THINKING_MS)
        disturbance.result()
        create_edit_and_search(page, form, next(articles))
        assert failures == []
        disputes = [event["data"] for event in cell.events("request_disputed")]
        assert {(domain, "drill" in one) for one in disputes for domain in one["dissenters"]} == {(liar, True)}
        assert len({one["sequence"] for one in disputes}) == 1
        require_equal_states(cell)
