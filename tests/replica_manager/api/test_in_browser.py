"""The page in Chromium, against a real cell."""

import http.client
import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Literal

import pytest
from playwright.sync_api import Browser, ConsoleMessage, Page, expect, sync_playwright

from replica_manager.api.models import Confirmed, Outbox, Standby
from replica_manager.api.tokens import Role
from tests.replica_manager.api.live_dashboard import TIMEOUT_S, Dashboard
from tests.replica_manager.api.lying_site import REPLY_COOKIE

pytestmark = [pytest.mark.browser, pytest.mark.slow]

CHROMIUM = Path("/usr/bin/chromium")
SECRETS = ("cookie-from-the-request", "c2VjcmV0LWJhc2lj", "password-from-the-form", REPLY_COOKIE.decode())
LOW_CONTRAST = """() => {
  const channels = (colour) => colour.match(/[0-9.]+/g).map(Number);
  const light = (colour) => channels(colour).slice(0, 3).map((one) => one / 255)
    .map((one) => (one <= 0.04045 ? one / 12.92 : ((one + 0.055) / 1.055) ** 2.4))
    .reduce((sum, one, index) => sum + one * [0.2126, 0.7152, 0.0722][index], 0.05);
  const behind = (node) => channels(getComputedStyle(node).backgroundColor)[3] === 0
    ? behind(node.parentElement) : getComputedStyle(node).backgroundColor;
  return [...document.querySelectorAll("body *")]
    .filter((node) => node.checkVisibility() && [...node.childNodes].some((one) => one.data?.trim()))
    .filter((node) => Math.abs(Math.log(light(getComputedStyle(node).color) / light(behind(node)))) < Math.log(4.5))
    .map((node) => node.textContent);
}"""
"""Returns the texts whose contrast is below 4.5:1. Source: WCAG 2.2, criterion 1.4.3."""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    assert CHROMIUM.exists(), "install the Debian package chromium"
    expect.set_options(timeout=TIMEOUT_S * 1000)
    with sync_playwright() as playwright:
        launched = playwright.chromium.launch(executable_path=str(CHROMIUM), args=["--no-sandbox"])
        yield launched
        launched.close()
    expect.set_options(timeout=None)


@pytest.fixture
def errors() -> list[str]:
    """What the page wrote to the console. A test that expects an error removes it."""
    return []


@pytest.fixture
def page(browser: Browser, dashboard: Dashboard, errors: list[str]) -> Iterator[Page]:
    """A page that must log no error, request nothing from elsewhere, and put no token into a URL."""
    requested: list[str] = []

    def note(message: ConsoleMessage) -> None:
        if message.type in ("error", "warning"):
            errors.append(message.text)

    with browser.new_context(viewport={"width": 1280, "height": 900}) as context:
        context.set_default_timeout(TIMEOUT_S * 1000)
        opened = context.new_page()
        opened.on("console", note)
        opened.on("pageerror", lambda error: errors.append(str(error)))
        opened.on("request", lambda request: requested.append(request.url))
        yield opened
        assert context.cookies() == []
    assert errors == []
    assert [url for url in requested if not url.startswith(dashboard.url) or dashboard.token("admin") in url] == []


def log_in(page: Page, dashboard: Dashboard, role: Role = "admin") -> None:
    page.goto(dashboard.login_url(role))
    expect(page.get_by_role("heading", level=1)).to_have_text("Serving, and tolerates 1 fault")
    assert page.url == dashboard.url, "the token has left the address bar"


def cause_lie(dashboard: Dashboard) -> str:
    """Send a hostile request that an active domain answers with a hostile lie; return that domain."""
    liar = dashboard.cell.domain(1, "active")
    headers = {"X-Liar": liar, "Cookie": f"id={SECRETS[0]}", "Authorization": f"Basic {SECRETS[1]}"}
    headers["Content-Type"] = "application/x-www-form-urlencoded"
    body = f"password={SECRETS[2]}&note=<script>window.attacked=3</script>\x1b]0;title\x07"
    connection = http.client.HTTPConnection(dashboard.cell.addresses[0], timeout=TIMEOUT_S)
    connection.request("POST", "/account?q=<script>window.attacked=4</script>", body, headers)
    assert b"Balance: 100<" in connection.getresponse().read()
    connection.close()
    return liar


def assert_usable(page: Page, width: int, scheme: Literal["light", "dark"]) -> None:
    page.set_viewport_size({"width": width, "height": 900})
    page.emulate_media(color_scheme=scheme)
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    assert page.evaluate("[...document.querySelectorAll('.diff')].every((one) => one.scrollWidth <= one.clientWidth)")
    assert page.evaluate(LOW_CONTRAST) == []


def test_a_lie_appears_live_with_its_diff_and_hostile_bytes_stay_text(page: Page, dashboard: Dashboard) -> None:
    page.set_viewport_size({"width": 1280, "height": 500})  # lower than the page, so that it can scroll
    log_in(page, dashboard)
    page.get_by_role("button", name="15 min").focus()
    page.evaluate("getSelection().selectAllChildren(document.querySelector('.server h3')); scrollTo(0, 200)")
    assert page.evaluate("scrollY") == 200
    liar = cause_lie(dashboard)

    panel = page.locator("#dispute")
    expect(panel).to_contain_text(f"{liar} was outvoted")
    expect(panel.locator("td.ok", has_text="Balance").locator("mark")).to_have_text("100")
    lie = panel.locator("td.critical", has_text="Balance").locator("mark")
    expect(lie).to_contain_text(
        "<script>window.attacked=1</script><img src=x onerror=window.attacked=2>\\x1b[2J\\u202e"
    )
    expect(page.locator("#timeline")).to_contain_text(f"{liar} was proven faulty")
    expect(page.locator(".domain.faulty", has_text=liar)).to_be_visible()
    expect(page.locator("#throughput .mark").first).to_be_attached()

    expect(page.get_by_role("button", name="15 min")).to_be_focused()
    assert page.evaluate("String(getSelection())") == "Server 0"
    assert page.evaluate("scrollY") > 0

    panel.locator("summary").click()
    expect(panel.locator("summary")).to_contain_text("POST /account?q=<script>window.attacked=4</script>")
    expect(panel.locator("pre")).to_contain_text("<script>window.attacked=3</script>\\x1b]0;title\\x07")
    expect(panel.locator("pre")).to_contain_text("Cookie: [masked")
    assert page.evaluate("[window.attacked, document.querySelectorAll('main :is(script, img)').length]") == [None, 0]
    served = [
        dashboard.get(name) for name in ("events", "disputes", f"disputes/{dashboard.get('disputes')[0]['sequence']}")
    ]
    assert [one for one in (*SECRETS, "\x1b", "\u202e") if one in page.content() + str(served)] == []

    for width in (1280, 400):
        assert_usable(page, width, "light")
        assert_usable(page, width, "dark")


def tab_to(page: Page, name: str) -> None:
    for _ in range(20):
        page.keyboard.press("Tab")
        if page.evaluate("document.activeElement.textContent") == name:
            return
    raise AssertionError(f"Tab does not reach {name!r}")


@pytest.mark.long
def test_an_admin_logs_in_and_runs_a_recovery_and_a_drill_by_keyboard(page: Page, dashboard: Dashboard) -> None:
    page.goto(dashboard.url)
    page.get_by_label("Login token").press_sequentially(dashboard.token("admin") + "\n")
    expect(page.locator("#connection")).to_have_text("Live")
    operations, recoveries = dashboard.changes()

    tab_to(page, "Start a recovery…")
    page.keyboard.press("Enter")
    page.keyboard.press("Escape")
    expect(page.get_by_role("button", name="Start a recovery…")).to_be_focused()
    assert dashboard.changes() == (operations, recoveries), "nothing starts without confirmation"
    page.keyboard.press("Enter")
    page.keyboard.press("ArrowDown")
    tab_to(page, "Start recovery")
    page.keyboard.press("Enter")
    expect(page.locator("#activity")).to_contain_text("Resilient recovery: succeeded")
    assert dashboard.changes() == (operations + 1, recoveries + 1)

    dashboard.wait_until_idle()
    page.get_by_role("button", name="Run a drill…").press("Enter")
    tab_to(page, "Start drill")
    page.keyboard.press("Enter")
    expect(page.locator("#activity")).to_contain_text("Lie drill: succeeded")
    expect(page.locator("#timeline .tag").first).to_have_text("drill")
    page.locator("#throughput").press("ArrowLeft")
    expect(page.locator("#throughput .tip")).to_contain_text(re.compile(r"\d\d:\d\d:\d\d"))


@pytest.mark.long
def test_a_viewer_gets_no_controls_and_a_lost_connection_withdraws_the_guarantee(
    page: Page, dashboard: Dashboard, errors: list[str]
) -> None:
    log_in(page, dashboard, "viewer")
    expect(page.locator("#actions")).to_have_text("Recoveries and drills need the admin token.")
    page.context.set_offline(True)
    expect(page.locator("#connection")).to_have_text("Disconnected")
    expect(page.get_by_role("heading", level=1)).to_have_text("State unknown")
    page.context.set_offline(False)
    expect(page.locator("#connection")).to_have_text("Live")
    page.evaluate("location.hash = 'token=wrong'")
    expect(page.locator("#notice")).to_contain_text("not valid")
    page.reload()
    expect(page.locator("#identity")).to_contain_text("viewer")
    page.get_by_role("button", name="Log out").click()
    page.evaluate("location.hash = 'token=wrong'")
    expect(page.locator("#login-error")).to_contain_text("not valid")
    expect(page.locator("#dashboard")).to_be_hidden()
    errors[:] = [one for one in errors if "ERR_INTERNET_DISCONNECTED" not in one and "401" not in one]


@pytest.mark.long
def test_a_new_dispute_replaces_the_chosen_one_and_logging_out_leaves_nothing(page, dashboard):
    page.goto(dashboard.url)
    page.get_by_label("Login token").fill(dashboard.login_url("admin"))
    page.keyboard.press("Enter")
    for _ in range(2):
        dashboard.wait_until_idle()
        liar = cause_lie(dashboard)
        expect(page.locator("#dispute")).to_contain_text(f"{liar} was outvoted")
        expect(page.locator(".domain.faulty", has_text=liar)).to_be_visible()
        page.get_by_role("button", name="Show the diff").first.click()
    assert_usable(page, 320, "light")
    assert page.evaluate("[...document.querySelectorAll('.figure')].every((one) => one.scrollWidth <= one.clientWidth)")

    page.get_by_role("button", name="Log out").click()
    page.set_viewport_size({"width": 1280, "height": 900})
    former = ("Balance", liar, dashboard.cell.config.cell.name, "requests/s")
    assert [one for one in former if one in page.content()] == []


@pytest.mark.long
def test_the_drill_dialog_sends_one_request_and_opens_with_its_defaults(page, dashboard, errors):
    held = []
    page.route("**/drills", lambda route: held.append(route))
    log_in(page, dashboard)
    page.get_by_role("button", name="Run a drill…").click()
    page.get_by_label("Crash").check()
    start = page.get_by_role("button", name="Start drill")
    with page.expect_request("**/drills"):
        start.dblclick(force=True)
    expect(start).to_be_disabled()
    (route,) = held
    route.fulfill(status=409, json={"message": "busy", "hint": "see `spare status`"})
    expect(page.locator("#drill-dialog .refusal code")).to_have_text("spare status")
    expect(start).to_be_enabled()
    page.keyboard.press("Escape")
    page.get_by_role("button", name="Run a drill…").click()
    expect(page.locator("#drill-dialog [value=lie]")).to_be_checked()
    errors[:] = [one for one in errors if "409" not in one]


def test_the_panels_of_other_kinds_of_cell_are_drawn(page, dashboard):
    cell = dashboard.get("cell")
    facts = {"epoch": 2, "view": None, "leader": "s1", "active": [0, 1, 2], "passive": [3], "delivered": 9, "stable": 8}
    facts = Confirmed(**facts, checkpoint_slot=0, faults_tolerated={"safety": 1, "liveness": 0})
    unknown = dict.fromkeys(("behind", "lag_s", "report_age_s"))
    standby = Standby(role="primary", text="standby b lags", copied=7, name="b", state="lagging", waits=True, **unknown)
    parts = {"confirmed": facts, "standby": standby, "outbox": Outbox(waiting=3, failed=1, used_bytes=1, bytes_max=2)}
    cell |= {name: part.model_dump() for name, part in parts.items()}
    cell |= {"mode": "rebft", "backup": None, "upkeep": None, "servers": [], "witnesses": []}
    page.route("**/api/v1/cell", lambda route: route.fulfill(json=cell))
    log_in(page, dashboard)
    expect(page.locator("#cpu")).to_contain_text("ViewunconfirmedLeaders1Actives0, s1, s2Passives3")
    expect(page.locator("#standby")).to_contain_text("Standby b lagsCopied up to request 7 · Replies wait")
    expect(page.locator("#outbox")).to_contain_text("3 waiting1 failed")
    expect(page.locator("#storage")).to_contain_text("No member responds")
    expect(page.locator("#actions")).to_have_text("Start a recovery…")
    expect(page.locator("#disputes")).to_be_hidden()


@pytest.fixture
def other_site() -> Iterator[str]:
    """An empty page on another port of the dashboard's host, where the replicated site would be."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(b"<body></body>")

        def log_message(self, format: str, *arguments: object) -> None:
            """Print nothing."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_address[1]}/"
        server.shutdown()


def test_another_site_in_the_same_tab_reads_and_changes_nothing(
    browser: Browser, dashboard: Dashboard, other_site: str
) -> None:
    attempts = """async ([url, token]) => {
      const post = { method: "POST", body: '{"kind": "lightweight"}', credentials: "include" };
      const headers = { Authorization: `Bearer ${token}`, "Content-Type": "application/json" };
      const results = await Promise.allSettled([
        fetch(`${url}api/v1/recoveries`, { ...post, mode: "no-cors" }),
        fetch(`${url}api/v1/recoveries`, { ...post, headers }),
        fetch(`${url}api/v1/cell`, { credentials: "include" }),
      ]);
      const frame = Object.assign(document.createElement("iframe"), { src: url });
      await new Promise((onload) => document.body.append(Object.assign(frame, { onload })));
      return [results.map((one) => one.status), sessionStorage.length, document.cookie];
    }"""
    before = dashboard.changes()
    with browser.new_context() as context:
        page = context.new_page()
        log_in(page, dashboard)
        page.goto(other_site)
        assert page.evaluate(attempts, [dashboard.url, dashboard.token("admin")]) == [["rejected"] * 3, 0, ""]
        assert page.frames[1].url.startswith("chrome-error:")
        with page.expect_response(f"{dashboard.url}api/v1/recoveries") as submitted:
            page.set_content(
                f'<form method="post" action="{dashboard.url}api/v1/recoveries"><button>Go</button></form>'
            )
            page.get_by_role("button").click()
        assert submitted.value.status == 403
    assert dashboard.changes() == before


def test_the_window_of_vulnerability_is_shown_as_text(page: Page, dashboard: Dashboard) -> None:
    log_in(page, dashboard)
    render = """async (window) => {
      const load = (name) => import(new URL(name, document.querySelector("script[src]").src));
      const [{ storage }, { render }] = await Promise.all([load("cell.js"), load("dom.js")]);
      const routine = { interval_s: 0, age_s: null, is_overdue: false };
      const upkeep = { scrub: routine, recovery: routine, not_covered: [], window };
      const panel = document.createElement("div");
      render(panel, storage({ upkeep, servers: [], witnesses: [] }));
      return panel.textContent;
    }"""
    window = {"interval_s": 3600, "age_s": 10_800, "is_overdue": True, "reason": "<b>s2</b> was renewed longest ago"}
    assert re.search(r"Window of vulnerability began 3 .* ago, overdue<b>s2</b> was", page.evaluate(render, window))
    assert "Window of vulnerability unknown" in page.evaluate(render, window | {"age_s": None})


def test_each_clean_disk_is_shown_with_its_age(page: Page, dashboard: Dashboard) -> None:
    log_in(page, dashboard)
    render = """async (clean_disks) => {
      const load = (name) => import(new URL(name, document.querySelector("script[src]").src));
      const [{ storage }, { render }] = await Promise.all([load("cell.js"), load("dom.js")]);
      const routine = { interval_s: 0, age_s: null, is_overdue: false };
      const upkeep = { scrub: routine, recovery: routine, not_covered: [], clean_disks };
      const panel = document.createElement("div");
      render(panel, storage({ upkeep, servers: [], witnesses: [] }));
      return panel.textContent;
    }"""
    disk = {"server": 1, "directory": 0, "age_s": 10_800, "due_in_s": 600, "is_overdue": False, "is_rebuilding": False}
    assert re.search(r"Clean disk 0 of server 1 built 3 .* agoRebuild due in 10 min", page.evaluate(render, [disk]))
    assert "overdueRebuild due now" in page.evaluate(render, [disk | {"due_in_s": 0, "is_overdue": True}])
    assert "is missingA rebuild is running" in page.evaluate(render, [disk | {"age_s": None, "is_rebuilding": True}])
    assert "Clean disk" not in page.evaluate(render, [])
