"""Messages between a kept server, its daemon and a command, in a cell of child processes."""

import ast
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from images.catalog import Catalog
from replica_manager.deploy.machine.cell import spare_command
from replica_manager.services.site import open_site
from tests.power_loss.cell import BOOT_S
from tests.vm.probe_cell import ProbeCell
from tests.vm.vm_cell import new_cell_file, require_equal_states, write_cell
from tests.waiting import until

pytestmark = [pytest.mark.vm, pytest.mark.long]

SOURCE = Path(__file__).parents[1] / "exec_wrapper/adapters/daemons/message_site.py"
WAYS = ["channel", "pattern", "pop", "notify"]
DESCRIPTION = f"""
name = "messages"
packages = ["python3-redis", "python3-psycopg2"]
state = ["/var/lib/site"]

[environment]
WAYS = "{" ".join(WAYS)}"
DATA = "/var/lib/site"
REDIS_HOST = "127.0.0.1"
DSN = "dbname=site"

[gunicorn]
app = "message_site:serve()"
directory = "/srv/site"

[postgresql]
database = "site"

[redis]

[[daemon]]
name = "echo"
command = ["python3", "/srv/site/message_site.py"]

[[command]]
name = "send"
command = ["python3", "/srv/site/message_site.py"]

[[file]]
path = "/srv/site"
source = "site"
"""


class MessageCell(ProbeCell):
    def get(self, target: str):
        status, text = self.fetch(target, "POST")
        assert status == 200, text
        return ast.literal_eval(text)

    def require_each_way_works(self, name: str) -> None:
        until(lambda: self.serves() and len(self.domains("active")) == 4, "all domains run the server", BOOT_S)
        until(lambda: self.get("/daemon/probe") == [1] * len(WAYS), "the daemon listens")
        subprocess.run(spare_command("service", "run", "-c", str(self.file), "send", "daemon", name), check=True)
        until(lambda: all(texts.count(name + "!") == 1 for texts in self.get("/").values()))


def test_no_message_is_lost_or_repeated_at_a_lie_or_a_recovery(directory: Path, catalog: Catalog) -> None:
    (site := directory / "messages/site").mkdir(parents=True)
    shutil.copy(SOURCE, site)
    (site.parent / "service.toml").write_text(DESCRIPTION)
    image, sections = open_site(site.parent, catalog).build(catalog), {"drills": {"enabled": True}}
    receivers: list[list[int]] = []
    is_done = False

    def send() -> None:
        while not is_done:
            assert cell.get(f"/server/{len(receivers)}") == [1] * len(WAYS)
            receivers.append(cell.get(f"/daemon/{len(receivers)}"))

    file = write_cell(new_cell_file(directory), image, "subprocess", recovery={"dissent_interval_s": 1}, **sections)
    with MessageCell(file).running() as cell, ThreadPoolExecutor() as pool:
        cell.require_each_way_works("start")
        task = pool.submit(send)
        try:
            cell.spare("drill", "lie", "--yes")
            cell.require_each_way_works("lie")
            cell.spare("recover", "--yes")
            cell.require_each_way_works("recovery")
        finally:
            is_done = True
        task.result()
        heard = cell.get("/")
        for at, way in enumerate(WAYS):
            assert [int(text) for text in heard[way] if text.isdigit()] == [*range(len(receivers))], way
            echoed = [int(text[:-1]) for text in heard[way] if text[0].isdigit() and text.endswith("!")]
            if way == "notify":  # Its sender does not learn whether the daemon was stopped.
                assert echoed == sorted(set(echoed))
            else:
                assert echoed == [number for number, counts in enumerate(receivers) if counts[at]], way
        assert cell.events("request_disputed")
        assert cell.events("background_skipped", "internal_error", "stray_change") == []
        require_equal_states(cell)
