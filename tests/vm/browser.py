"""Chromium's arguments, and the steps in a browser that several tests share."""

from pathlib import Path
from typing import Any

from playwright.sync_api import Browser, Page, expect

from tests.waiting import TIMEOUT_S

SCREENSHOTS = Path(__file__).parents[2] / "var" / "screenshots"
SITE_NAME = "WordPress in a cell"
CHROMIUM_ARGUMENTS = [
    "--no-sandbox",
    "--disable-background-networking",
    "--disable-component-update",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


def open_page(browser: Browser, origin: str, **options: Any) -> Page:
    """Return a page with its own cookies, and with timeouts for a busy machine."""
    page = browser.new_page(base_url=origin, **options)
    page.set_default_timeout(1000 * TIMEOUT_S)
    expect.set_options(timeout=1000 * TIMEOUT_S)
    return page


def log_in(page: Page, password: str) -> None:
    """Log in to WordPress."""
    page.goto("/wp-login.php")
    assert SITE_NAME in page.title()
    # The page clears the password field when it moves the focus, shortly after loading.
    expect(page.locator("#user_login")).to_be_focused()
    page.fill("#user_login", "admin")
    page.fill("#user_pass", password)
    page.click("#wp-submit")
    expect(page.locator("#wp-admin-bar-site-name > a")).to_have_text(SITE_NAME)
    page.screenshot(path=SCREENSHOTS / "wordpress-dashboard.png")
