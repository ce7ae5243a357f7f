"""`spare logs` and `spare service upgrade` on real hosts, with a wrapped service."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import tomlkit

from images.catalog import Catalog
from replica_manager.services.site import open_site
from replica_manager.system.directories import data_directory
from tests.hosts.test_deployment import ENVIRONMENT, SITE, SPARE, Site
from tests.hosts.testbed import Bed, wait_for

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]

GET = """
import sys, urllib.request as web
print(web.build_opener(web.ProxyHandler({})).open("http://127.0.0.1:8080/" + sys.argv[1]).read().decode())
"""
DESCRIPTION = r"""
name = "guestbook"
state = ["/var/lib/guestbook"]

[http]
socket = "127.0.0.1:8000"

[[process]]
name = "web"
command = ["python3", "-Bu", "/srv/guestbook.py", "{file}"]
ready = "127.0.0.1:8000"

[[command]]
name = "migrate"
command = ["mv", "/var/lib/guestbook/first", "/var/lib/guestbook/second"]

[[command]]
name = "broken"
command = ["false"]

[[file]]
path = "/srv/guestbook.py"
content = '''
import http.server, pathlib, sys
file = pathlib.Path("/var/lib/guestbook", sys.argv[1])
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with file.open("a") as tokens:
            tokens.write(self.path[1:] + " ")
        self.reply("added")
    def do_GET(self):
        if self.path == "/hostile":
            print("<0>\x1b[2J password=hunter2\nPRIORITY=0")
        if self.path == "/flood":
            print("flood\n" * 500_000 + "calm again")
        self.reply(file.name + " " + (file.read_text() if file.exists() else ""))
    def reply(self, text):
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(text), text.encode()))
http.server.HTTPServer(("127.0.0.1", 8000), Handler).serve_forever()
'''
"""


class Guestbook(Site):
    """A site whose second version reads the tokens from another file."""

    def __init__(self, bed: Bed, directory: Path, package: Path, mode: str) -> None:
        super().__init__(bed, directory, package, ("alpha", "beta", "gamma", "delta")[: 3 + (mode != "spare")], mode)
        self.images = data_directory().absolute() / "images"
        self.options = ["--ssh-config", str(bed.ssh_config), "--images", str(self.images)]

    def use(self, file: str) -> None:
        (self.directory / "service.toml").write_text(DESCRIPTION.replace("{file}", file))
        image = open_site(self.directory, Catalog(self.images)).build(Catalog(self.images))
        document: Any = tomlkit.parse(self.file.read_text())
        document["service"] = {"image": image.image_id, "listen": "http"}
        document["hypervisor"]["isolation"] = "none"
        document["gateway"] = {"enabled": False}
        document["timeouts"] = {"stall_start_ms": 20_000}
        for server in document["server"] if "witness" in document else ():
            server["framed_address"] = f"{server['host']}:7701"
        self.file.write_text(tomlkit.dumps(document))

    @contextlib.contextmanager
    def running(self, *words: str) -> Iterator[Path]:
        """Run a command until the block ends, and yield the file with its output."""
        command, output = [*self.bed.enter, *SPARE, *words], self.directory / f"{words[0]}.out"
        with output.open("w") as file:
            streams: Any = {"stdout": file, "stderr": file}
            with subprocess.Popen(command, cwd=self.directory, env=ENVIRONMENT, **streams) as process:
                try:
                    yield output
                finally:
                    process.terminate()

    def get(self, path: str = "") -> list[str]:
        command = [*self.bed.enter, sys.executable, "-c", GET, path]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()

    def logs(self, *words: str) -> list[dict[str, Any]]:
        with self.start("logs", *self.options[:2], "-o", "json", *words) as process:
            output = process.communicate()[0]
        return list(json.loads(output[output.index("{") :])["entries"])

    def upgrade(self, *words: str, code: int = 0) -> str:
        return self.run("service", "upgrade", "--yes", *self.options, *words, code=code)

    def kill_upgrade(self, after: str) -> None:
        with self.start("service", "upgrade", "--yes", *self.options) as process:
            assert any(print(line, end="") or after in line for line in process.stdout)
            os.killpg(process.pid, signal.SIGKILL)


def read_the_logs(site: Guestbook) -> None:
    alpha, beta = site.hosts[:2]
    site.get("hostile")
    hostile = wait_for("the service's output", lambda: site.logs("-m", "s0", "--source", "service", "-g", "PASSWORD"))
    assert {(one["level"], one["text"], one["host"]) for one in hostile} == {
        ("info", r"<0>\x1b[2J password=[masked]", alpha.address)
    }
    assert alpha.run("journalctl -q -p 0..2 SPARE_CELL=shop; journalctl | grep hunter2 || true") == ""
    started = site.logs("--source", "event", "-g", "server started")
    assert {"s0", "s1"} <= {one["member"] for one in started}
    assert site.logs("--source", "process", "-m", "s1", "-g", "Started")
    assert site.logs("--since", "1h", "--until", "30m") == site.logs("-g", "nowhere to be found") == []

    site.get("flood")
    wait_for("the end of the flood", lambda: site.logs("-m", "s0", "-g", "calm again"))
    assert site.logs("-m", "s0", "--level", "warning", "-g", "exceed the rate limit")
    assert len(site.logs("-m", "s0", "--since", "1h", "-g", "flood")) < 10_000

    with site.running("logs", "-f", "-n", "1", "-m", "s1", "--source", "event", *site.options[:2]) as output:
        wait_for("the last event", output.read_text)
        beta.cut_power()
        wait_for("the warning", lambda: f"the journal of {beta.address} cannot be read" in output.read_text())
        assert f"the journal of {beta.address} cannot be read" in site.run("logs", "-n", "3", *site.options[:2])
        site.bed.power_on(beta)
        wait_for("new events", lambda: "server started" in output.read_text())
    print(output.read_text())

    def entries(text: str) -> str:
        return "\n".join(" ".join(line.split()) for line in text.splitlines() if "  s1  " in line)

    whole = site.run("logs", "-n", "1000", "-m", "s1", "--source", "event", *site.options[:2])
    assert "server started" in (followed := entries(output.read_text()))
    assert followed in entries(whole), "the outage has lost or repeated an entry"
    site.run("deploy")  # waits until the cell is whole


def upgrade_with_interruptions(site: Guestbook, mode: str) -> None:
    site.use("second")
    if mode == "spare":
        assert "the service is unchanged" in site.upgrade("--run", "broken", code=1)
        assert site.get()[0] == "first"
        site.kill_upgrade("requests are paused")
        site.run("status", code=4)
    site.kill_upgrade("bootstrapped server")
    site.upgrade()


@pytest.mark.parametrize("mode", ["spare", "rebft"])
def test_logs_are_read_and_an_interrupted_upgrade_loses_no_write(
    bed: Bed, tmp_path: Path, package: Path, mode: str
) -> None:
    site = Guestbook(bed, tmp_path, package, mode)
    site.use("first")
    site.run("deploy")
    with site.running("proxy", "--listen", "127.0.0.1:8080"), (tmp_path / "load").open("w") as load:
        wait_for("the proxy", site.get)
        if mode == "spare":
            read_the_logs(site)
        command = [*bed.enter, sys.executable, str(SITE), "t"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=load):
            wait_for("writes", lambda: len(site.get()) > 20)
            upgrade_with_interruptions(site, mode)
    requests = [json.loads(line) for line in (tmp_path / "load").read_text().splitlines()]
    acknowledged = {token for token, outcome, _ in requests if outcome == "200 added"}
    with site.running("proxy", "--listen", "127.0.0.1:8080"):  # with `rebft`, the restored cell has new keys
        version, *tokens = wait_for("the proxy", site.get)
    print(f"{len(acknowledged)} of {len(requests)} writes were acknowledged")
    assert (version, acknowledged - set(tokens), len(tokens)) == ("second", set(), len(set(tokens)))
    assert len(acknowledged) > 10
    assert not list(site.directory.glob("*.upgrade.json"))
