"""Collects the JSON keys of the commands, the control socket and the admin routes from a running cell.

A key is written as `source: path`, such as `spare status: .servers[].state`.  `*` stands for a domain or server.
"""

import http.client
import json
import re
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from replica_manager.admin.control_client import ControlClient
from replica_manager.cli.root import spare
from replica_manager.protocol.addresses import parse_address
from replica_manager.protocol.requests import Outcome
from tests.operations.live_cell import COMMAND_S, LiveCell
from tests.operations.poisonous_service import POISON
from tests.replica_manager.cli.approval_desk import FILE, Desk
from tests.upgrade.stored_files import add_image
from tests.upgrade.vocabulary import metric_names

POISONOUS_PROGRAM = """\
import sys
from exec_wrapper.main import run
from tests.operations.poisonous_service import create_adapter
channel, disk, image = sys.argv[1:]
sys.exit(run(create_adapter(["--directory", disk]), "unix:" + channel, image))
"""


def key_paths(value: Any, path: str = "") -> Iterator[str]:
    """Yield the path of every key in a JSON document."""
    if isinstance(value, list):
        for item in value:
            yield from key_paths(item, f"{path}[]")
    elif isinstance(value, dict):
        for key, item in value.items():
            below = f"{path}.{'*' if re.fullmatch(r'[sw]?[0-9]+([.]g[0-9]+)?', key) else key}"
            yield below
            yield from key_paths(item, below)


def image_keys(directory: Path) -> set[str]:
    """Return the keys of the commands that need a catalog and no cell."""
    desk = Desk(directory)
    documents = {"keygen": json.loads(desk.ok("keygen", "-o", "json"))}
    desk.file.write_text(f'{FILE}[approval]\npublic_key = "{documents["keygen"]["public_key"]}"\n')
    for verb, *words in (("list",), ("approve", "auction"), ("revoke", desk.new.image_id), ("history",)):
        documents[verb] = json.loads(desk.ok(verb, *words, "-o", "json"))
    return {f"spare image {verb}: {path}" for verb, document in documents.items() for path in key_paths(document)}


class KeyCollector:
    """Uses every command and method that prints JSON on the stored cell, once it serves."""

    def __init__(self, cell: LiveCell) -> None:
        self._cell = cell
        self.keys: set[str] = set()
        self.event_keys: dict[str, list[set[str]]] = {}
        """By kind, the keys of each event's data."""

    def collect(self) -> None:
        """Run everything; server 1 is stopped in the end."""
        self._change_roles()
        self._roll_out()
        self._skip_a_request()
        self._export()
        self._export_by_control_socket()
        self._read()
        self._command("server leave", "1", "--yes")
        self._command("server join", "1")
        for event in self._cell.events():
            self.event_keys.setdefault(event["kind"], []).append(set(event["data"]))
        self._call("stop", server=1)

    def collect_byzantine(self) -> None:
        """Run the commands of a cell with `pbft` or `rebft`."""
        self._export()
        self._command("keys refresh", "s2", "operator", "--yes")
        self._command("cell reconfigure", "--dry-run")
        self._cell.put_and_get()
        self._cell.wait_whole()
        self._command("explain", str(self._call("status")["stable"]))
        self._read_reports()

    def _change_roles(self) -> None:
        """`activate`, `retire` and `resolve` print the answer of the control method unchanged."""
        cell = self._cell
        self._command("activate", self._passive(1))
        cell.wait("a demotion", lambda: [row["role"] for row in cell.ask(0)["domains"]].count("active") == 2)
        cell.wait_whole()
        self._command("retire", self._passive(0), "--yes")
        cell.wait_whole()
        self._command("recover")
        cell.wait_whole()

    def _roll_out(self) -> None:
        self._add("spare image add", add_image(self._cell, POISONOUS_PROGRAM))
        rolling = threading.Thread(target=self._command, args=("image roll",))
        rolling.start()
        while rolling.is_alive():  # the new image has to vote
            self._cell.put_and_get()
            rolling.join(0.1)
        self._cell.wait_whole()

    def _skip_a_request(self) -> None:
        cell = self._cell
        client = threading.Thread(target=cell.ask_for, args=(POISON, Outcome.SKIPPED))
        client.start()
        cell.wait("a held request", lambda: bool(cell.events("request_held")))
        self._command("resolve", str(cell.events("request_held")[0]["data"]["sequence"]), "--skip", "--yes")
        client.join()
        cell.put_and_get()
        cell.wait_whole()

    def _export(self) -> None:
        file = str(self._cell.directory / "exported.state")
        self._command("checkpoint")
        self._command("state export", file)
        self._command("state show", file)
        self._command("backup", str(self._cell.directory / "more-backups"))

    def _export_by_control_socket(self) -> None:
        file = str(self._cell.directory / "exported.state")
        self._call("checkpoint")
        with ControlClient(self._cell.paths.control_socket(0), COMMAND_S) as client:
            self._add("control export", list(client.stream("export", path=file, overwrite=True))[-1])

    def _read(self) -> None:
        self._cell.wait("a refresh", lambda: self._cell.put_and_get() and self._cell.ask(0).get("last_refresh"))
        self._cell.wait("an explanation with the size of the reply", self._explain)
        self._command("image history")
        self._read_reports()

    def _read_reports(self) -> None:
        self._call("events")
        for name in ("version", "cell check", "status", "topology", "replicas", "events", "history", "keys show"):
            self._command(name)
        for name in ("history --verify", "disks list", "keys operator list"):
            self._command(name)
        self._add("GET /healthz", json.loads(self._get("/healthz")))
        self.keys |= {f"GET /metrics: {name}" for name in metric_names(self._get("/metrics"))}

    def _explain(self) -> bool:
        """A server keeps a reply only briefly, so the command runs in this process.  Return whether it was in time."""
        self._cell.put_and_get()
        sequence = self._call("status")["stable"]
        self._call("explain", sequence=sequence)
        result = CliRunner().invoke(spare, ["explain", str(sequence), "-c", str(self._cell.file), "-o", "json"])
        document = json.loads(result.stdout)
        self._add("spare explain", document)
        return any("reply_bytes" in vote for vote in document["votes"])

    def _passive(self, server: int) -> str:
        rows = self._cell.ask(server)["domains"]
        return next(row["domain"] for row in rows if (row["server"], row["role"]) == (server, "passive"))

    def _command(self, name: str, *words: str) -> None:
        self._add(f"spare {name}", json.loads(self._cell.ok(*name.split(), *words, "-o", "json")))

    def _call(self, method: str, server: int = 0, **parameters: Any) -> Any:
        with ControlClient(self._cell.paths.control_socket(server), COMMAND_S) as client:
            answer = client.call(method, **parameters)
        self._add(f"control {method}", answer)
        return answer

    def _get(self, route: str) -> str:
        address = parse_address(self._cell.config.server[0].admin_address)
        connection = http.client.HTTPConnection(address.host, address.port, timeout=COMMAND_S)
        try:
            connection.request("GET", route)
            return connection.getresponse().read().decode()
        finally:
            connection.close()

    def _add(self, source: str, document: Any) -> None:
        # The data of an event depends on its kind; see `event_keys`.
        self.keys |= {f"{source}: {path}" for path in key_paths(document) if "[].data." not in path}
