"""A small web service that knows nothing of SPARE, wrapped into an image. It keeps tokens in a file."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from images.catalog import Catalog
from images.services.secrets import ensure_secrets
from replica_manager.services.site import open_site
from replica_manager.system.directories import data_directory
from tests.hosts.guest_root import cached
from tests.hosts.sites import ENVIRONMENT, SPARE, Site, add_framed_addresses, json_in
from tests.hosts.testbed import Bed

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

    description = DESCRIPTION

    def __init__(self, bed: Bed, directory: Path, mode: str = "spare", driver: str = "subprocess") -> None:
        super().__init__(bed, directory, mode, images=data_directory().absolute() / "images", driver=driver)
        self.init("key-value")
        if mode != "spare":
            self.description = f'server = "replaceable"\n{self.description}'
        with self.editing() as document:
            add_framed_addresses(document)
            document["gateway"] = {"enabled": False}
            document["timeouts"] = {"stall_start_ms": 20_000}
        # New secrets would require a new image.
        secrets = cached("guestbook-secrets", lambda directory: ensure_secrets(directory, []))
        shutil.copytree(secrets, self.directory / "secrets")
        self.image = self.use("first")
        for host in self.hosts[: len(document["server"])]:
            host.add_image(self.image)

    def use(self, file: str) -> Path:
        """Name the image of one version in the cell file, and return its directory."""
        (self.directory / "service.toml").write_text(self.description.replace("{file}", file))
        image = open_site(self.directory, Catalog(self.images)).build(Catalog(self.images))
        with self.editing() as document:
            document["service"] = {"image": image.image_id, "listen": "http"}
        return image.directory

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
            return json_in(process.communicate()[0])["entries"]

    def upgrade(self, *words: str, code: int = 0) -> str:
        return self.run("service", "upgrade", "--yes", *self.options, *words, code=code)

    def kill_upgrade(self, after: str) -> None:
        with self.start("service", "upgrade", "--yes", *self.options) as process:
            assert any(print(line, end="") or after in line for line in process.stdout)
            os.killpg(process.pid, signal.SIGKILL)
