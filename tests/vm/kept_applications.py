"""Takes a real application, as a kept server, through a lie, a recovery and a restart. A plain record checks it.

As root: `python -m tests.vm.kept_applications NAME`. Exits with 1 if the server has crashed, if a run has had no
winner, or if more than two correct replicas were outvoted.
"""

import argparse
import json
import re
import shutil
import sys
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlencode

from images.catalog import Catalog
from images.overlay import PROJECT_ROOT
from images.services.schema import TEMPLATES
from replica_manager.services.site import Site, open_site
from tests.outside.servers import Endpoint
from tests.vm import gitea_client
from tests.vm.compose_cell import compose_cell
from tests.vm.probe_cell import ProbeCell
from tests.vm.site_cell import address_of, site_cell
from tests.vm.vm_cell import require_equal_states
from tests.waiting import BOOT_TIMEOUT_S, until

KEPT, LIAR = 'server = "kept"\n', "s1.g1"
OPENREFINE = Path(__file__).parent / "openrefine"
OUTVOTED_MAX = 2
Visit = Callable[[], int]
"""Writes something, checks what was written, and returns the number of requests so far."""


class Browser:
    def __init__(self, address: str) -> None:
        self._address, self.count = address, 0
        self._opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())

    def open(self, path: str, body: str | None = None, method: str | None = None, **headers: str) -> str:
        request = urllib.request.Request(
            f"http://{self._address}{path}", body and body.encode(), headers, method=method
        )
        self.count += 1
        with self._opener.open(request, timeout=BOOT_TIMEOUT_S) as reply:
            return reply.read().decode()


def soul(browser: Browser, site: Site) -> Visit:
    def call(method: str, path: str, **body: object):
        content = json.dumps(body) if body else None
        return json.loads(browser.open(f"/api/{path}", content, method, **{"Content-Type": "application/json"}))["data"]

    def log_in() -> None:
        call("POST", "auth/token/obtain", fields={"username": "admin", "password": site.secret("admin_password")})

    def visit() -> int:
        if len(titles) % 100 == 99:
            log_in()
        rows = [call("POST", "tables/book/rows", fields={"title": "Draft"})["lastInsertRowid"] for _ in range(2)]
        titles.append(f"Volume {len(titles)}")
        call("PUT", f"tables/book/rows/{rows[0]}", fields={"title": titles[-1]})
        call("DELETE", f"tables/book/rows/{rows[1]}")
        assert [row["title"] for row in call("GET", "tables/book/rows?_ordering=id&_limit=99999")] == titles
        return browser.count

    titles: list[str] = []
    log_in()
    call("POST", "tables", name="book", schema=[{"name": "title", "type": "TEXT"}])
    return visit


def openrefine(browser: Browser, _site: Site) -> Visit:
    def get(command: str, **fields: object):
        return json.loads(browser.open(f"/command/core/{command}?{urlencode(fields)}"))

    def post(command: str, body: str, **headers: str) -> str:
        """A token lasts only until a restart, and a browser then asks for another."""
        for _ in range(3):
            query = urlencode({"csrf_token": get("get-csrf-token")["token"]})
            if "invalid csrf_token" not in (reply := browser.open(f"/command/core/{command}?{query}", body, **headers)):
                return reply
        raise AssertionError(reply)

    def create_project() -> None:
        table = "title\n" + "draft\n" * 20
        parts = {'name="project-file"; filename="books.csv"': table, 'name="format"': "text/line-based/*sv"}
        body = "".join(f"--b\r\nContent-Disposition: form-data; {key}\r\n\r\n{text}\r\n" for key, text in parts.items())
        post("create-project-from-upload", body + "--b--\r\n", **{"Content-Type": "multipart/form-data; boundary=b"})
        (project,) = get("get-all-project-metadata")["projects"].keys() - titles.keys()
        titles[project] = ["draft"] * 20

    def visit() -> int:
        if "draft" not in next(reversed(titles.values()), ()):
            create_project()
        project, own = next(reversed(titles.items()))
        row = own.index("draft")
        own[row] = f"café {browser.count}"
        post("edit-one-cell", urlencode({"project": project, "row": row, "cell": 0, "type": "text", "value": own[row]}))
        for one in {project, list(titles)[browser.count % len(titles)]}:
            assert [row["cells"][0]["v"] for row in get("get-rows", project=one, limit=99)["rows"]] == titles[one]
        assert len(get("get-history", project=project)["past"]) == row + 1
        return browser.count

    titles: dict[str, list[str]] = {}
    return visit


def redmine(browser: Browser, site: Site) -> Visit:
    def submit(page: str, path: str, form: dict[str, str]) -> str:
        token = re.search(r'name="csrf-token" content="(.*?)"', browser.open(page))[1]
        return browser.open(path, urlencode({"authenticity_token": token, **form}))

    def visit() -> int:
        titles.append(f"headline-{len(titles)}-end")
        submit("/projects/one/news/new", "/projects/one/news", {"news[title]": titles[-1], "news[description]": "text"})
        for number in (1, len(titles) // 2 + 1, len(titles))[: len(titles)]:
            assert titles[number - 1] in browser.open(f"/news/{number}")
        assert f"/{len(titles)})" in browser.open("/projects/one/news")
        assert "Logged in as" in browser.open("/projects")
        return browser.count + len(titles)

    titles: list[str] = []
    submit("/login", "/login", {"username": "admin", "password": site.secret("admin_password")})
    submit("/projects/new", "/projects", {"project[name]": "one", "project[identifier]": "one"})
    return visit


CLIENTS = {"soul": soul, "java": openrefine, "redmine": redmine}


@contextmanager
def from_description(name: str, work: Path, catalog: Catalog, driver: str) -> Iterator[tuple[ProbeCell, Visit]]:
    file = shutil.copytree(OPENREFINE if name == "java" else TEMPLATES / name, work / name) / "service.toml"
    text = re.sub(r"(?m)^server = .*\n", "", file.read_text())
    file.write_text(KEPT + text.replace(f'name = "{name}"', f'name = "kept-{name}"', 1))
    site = open_site(str(file.parent), catalog)
    with site_cell(work, catalog, site, driver=driver) as cell:
        yield cell, CLIENTS[name](Browser(address_of(cell)), site)


@contextmanager
def gitea(program: str, work: Path, catalog: Catalog, driver: str) -> Iterator[tuple[ProbeCell, Visit]]:
    def prepare(site: Path) -> None:
        rule = f'url = "{gitea_client.HOOK_URL}"\nmethods = ["POST"]\nkind = "deferred"\n'
        rule += f'address = "127.0.0.1:{hooks.server_port}"\n'
        text = re.sub(r"(?m)^settle_s = .*\n", KEPT, (site / "service.toml").read_text())
        (site / "service.toml").write_text(f"{text}\n[[outside]]\n{rule}")

    def visit() -> int:
        client.mix(20)
        for _ in range(50):  # Most of the mix starts git, and takes ten times as long.
            client.read_issue()
        client.read_issues()
        assert not client.counts["refused"]
        return client.counts["requests"]

    image = gitea_client.write_gitea(Path(program), work / "app.tar")
    services = {"web": {"ports": ["3000:3000"], "environment": gitea_client.ENVIRONMENT}}
    with (
        Endpoint(work, tls=False) as hooks,
        compose_cell(work / "kept-gitea", catalog, image, services, driver, prepare=prepare) as cell,
    ):
        (work / "client").mkdir()
        client = gitea_client.Client(int(cell.config.gateway.address.rpartition(":")[2]), work / "client")
        yield cell, visit
        client.check_all()
        print(dict(client.counts))


def disturb(cell: ProbeCell, visit: Visit, request_count: int) -> None:
    def visit_until(share: float) -> None:
        while (count := visit()) < share * request_count:
            print(f"{count} requests", end="\r", flush=True)
        print(f"{count} requests", flush=True)

    def visit_during(*words: str) -> None:
        until(cell.serves, "all domains have the server", BOOT_TIMEOUT_S)
        with ThreadPoolExecutor() as pool:
            command = pool.submit(cell.spare, *words, "--yes")
            while not command.done():
                visit()
            command.result()

    visit_until(0.1)
    visit_during("drill", "lie", LIAR)
    visit_until(0.5)
    visit_during("recover")
    visit_until(0.75)
    until(cell.serves, "all domains have the server", BOOT_TIMEOUT_S)
    cell.spare("deploy", "--stop", "--yes")
    cell.up()
    visit_until(1)
    until(cell.serves, "all domains have the server", BOOT_TIMEOUT_S)
    require_equal_states(cell)


def report(cell: ProbeCell) -> bool:
    """Print what has gone wrong, and return whether that is within the limits."""
    disputes = {event["data"]["sequence"]: event["data"] for event in cell.events("request_disputed")}
    void = [one for one in disputes.values() if one["case"] in ("void", "reply_disputed")]
    outvoted = [one for one in disputes.values() if set(one["dissenters"]) - {LIAR}]
    alarms = {event["data"].get("reason") for event in cell.events("background_skipped", "internal_error")}
    print(*void[:5], *outvoted[:5], *alarms, sep="\n")
    print(f"runs without a winner: {len(void)}; outvoted correct replicas: {len(outvoted)}; alarms: {len(alarms)}")
    return not void and not alarms and len(outvoted) <= OUTVOTED_MAX


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.vm.kept_applications", description=__doc__)
    parser.add_argument("name", help=f"{', '.join(CLIENTS)}, or the path of a build of Gitea with SQLite")
    parser.add_argument("--requests", type=int, default=5000)
    parser.add_argument("--driver", choices=("lxc", "libvirt"), default="lxc", help="libvirt runs virtual machines")
    options = parser.parse_args()
    with TemporaryDirectory(dir=PROJECT_ROOT / "var") as directory:
        work, catalog = Path(directory), Catalog(PROJECT_ROOT / "var/images")
        work.chmod(0o755)
        run = from_description if options.name in CLIENTS else gitea
        with run(options.name, work, catalog, options.driver) as (cell, visit):
            try:
                disturb(cell, visit, options.requests)
            finally:
                is_good = report(cell)
    return int(not is_good)


if __name__ == "__main__":
    sys.exit(main())
