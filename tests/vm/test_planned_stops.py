"""Planned stops of a cell of containers, while a daemon has a job in hand and a kept server has unsaved data."""

from pathlib import Path

import pytest

from images.catalog import Catalog
from tests.containers.local_images import PYTHON, TOOLS, base_layer, write_image
from tests.vm.compose_cell import ask_gateway, compose_cell
from tests.vm.vm_cell import run_spare
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.long, pytest.mark.needs(*TOOLS), pytest.mark.timeout(3600)]

SERVER = """\
import signal, sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

unsaved = []

def save_and_exit(*_):
    if unsaved:
        with open("/data/log", "a") as log:
            print(*unsaved, file=log)
    sys.exit()

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        if self.path == "/remember":
            unsaved.append("remembered")
        else:
            Path("/data/job").write_text(self.path[1:])
        self.do_GET()

    def do_GET(self):
        body = Path("/data/log").read_bytes() if Path("/data/log").exists() else b""
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

signal.signal(signal.SIGTERM, save_and_exit)
HTTPServer(("", 8000), Handler).serve_forever()
"""
WORKER = """\
import signal, time
from pathlib import Path

def note(text):
    with open("/data/log", "a") as log:
        print(text, file=log)

stops, job = [], Path("/data/job")
signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
while not stops:
    if job.exists():
        name = job.read_text()
        job.unlink()
        note("begin-" + name)
        while not stops:  # The job is in hand until the stop signal, however slow the command is.
            time.sleep(0.5)
        time.sleep(4)
        note("end-" + name)
    time.sleep(0.5)
"""


@pytest.mark.parametrize(("mode", "server"), [("spare", "kept"), ("spare", "replaceable"), ("rebft", "replaceable")])
def test_a_planned_stop_finishes_the_job_in_hand_and_lets_a_kept_server_save(
    directory: Path, catalog: Catalog, mode: str, server: str
) -> None:
    (work := directory / f"{mode}-{server}").mkdir()
    files = {"server.py": SERVER, "worker.py": WORKER}
    image = write_image(work / "app.tar", base_layer(*PYTHON), files, Cmd=["false"])
    web, worker = {"command": "python3 /server.py", "ports": ["8080:8000"]}, {"command": "python3 /worker.py"}
    services, is_kept = {"web": web, "worker": worker}, server == "kept"
    with compose_cell(work / f"stops-{work.name}", catalog, image, services, mode=mode, is_kept=is_kept) as cell:

        def spare(*words: str) -> str:
            print(said := run_spare(cell, *words).stderr)
            return said

        def begin(job: str) -> None:
            ask_gateway(cell, f"/{job}", "POST")
            until(lambda: f"begin-{job}" in ask_gateway(cell, "/"), "the job has begun", BOOT_TIMEOUT_S)

        begin("upgrade")
        assert "had in hand: worker" in spare("service", "dump", str(work / "dump"))
        assert "may lose" not in spare("service", "upgrade", "--yes")
        assert ask_gateway(cell, "/").split() == ["begin-upgrade", "end-upgrade"]
        assert cell.events("background_skipped") == []
        begin("apply")
        spare("cell", "apply", "--restart", "--yes")
        assert ask_gateway(cell, "/").split()[2:] == ["begin-apply", "end-apply"]
        begin("down")
        if is_kept:
            ask_gateway(cell, "/remember", "POST")
        assert "warning" not in spare("cell", "down")
        spare("cell", "up")
        assert ask_gateway(cell, "/").split()[4:] == ["begin-down", "end-down", *["remembered"] * is_kept]
        assert cell.events("background_skipped", "stray_change") == []
