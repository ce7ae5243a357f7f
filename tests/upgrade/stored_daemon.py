"""Makes `daemon.tar.xz`: a stopped shop whose daemon has packed two carts, and its state file."""

import json
import subprocess
import sys
import urllib.request
from pathlib import Path

from exec_wrapper.adapters import supervisor
from replica_manager.deploy.machine.loopback_ports import free_port
from tests.operations.live_cell import LiveCell
from tests.operations.mailing_site import set_rules
from tests.upgrade.stored_services import configure_wrapped, install_domain, store_cell

PACKER = """\
import shop, time
database = shop.connect()
database.execute("INSERT INTO orders (item, state) VALUES ('start', 'noted')")
while True:
    database.execute("UPDATE orders SET state = 'packed' WHERE state = 'cart'")
    time.sleep(1)
"""


def make_daemon(directory: Path) -> None:
    """Write the archive."""
    store_cell(directory / "daemon.tar.xz", _fill)


def install_daemon(cell: LiveCell) -> None:
    """Write what takes the place of an image."""
    install_domain(cell, "outbox")
    domain, command = cell.directory / "domain", [sys.executable, "-Bc", PACKER]
    subprocess.run(supervisor.compile_command(str(domain / supervisor.NAME)), check=True)
    description = json.loads((domain / "service.json").read_text())
    daemons = [{"name": "packer", "command": command, "working_directory": "@HERE@", "stop_grace_s": 1}]
    (domain / "service.json").write_text(json.dumps(description | {"daemons": daemons}))
    set_rules(cell.directory, '[[daemon]]\nname = "packer"\ncommand = ["packer"]\n')


def pack(cell: LiveCell, item: str) -> list[list[str]]:
    """Add a cart, and wait for the daemon. Return the item and the state of each row, the oldest first."""

    def ask(path: str, form: bytes | None = None):
        with urllib.request.urlopen(f"http://{cell.config.gateway.address}{path}", form) as reply:
            return json.load(reply)

    def rows() -> list[list[str]]:
        return [[row["item"], row["state"]] for row in sorted(ask("/orders?count=99"), key=lambda row: row["id"])]

    ask("/carts", f"item={item}".encode())
    cell.wait("the daemon's work", lambda: [item, "packed"] in rows())
    return rows()


def _fill(cell: LiveCell) -> dict:
    install_daemon(cell)
    configure_wrapped(cell, f'[gateway]\naddress = "127.0.0.1:{free_port()}"\nservice = "site"\n')
    cell.ok("cell", "up")
    pack(cell, "first")
    rows = pack(cell, "second")
    cell.ok("state", "export", str(cell.directory / "backup.state"))
    return {"rows": rows}
