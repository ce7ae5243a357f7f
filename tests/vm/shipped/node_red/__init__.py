"""Node-RED. Two editors stay open in Chromium, and reconnect by themselves. A flow's timer writes once a second."""

import re
import weakref
from contextlib import ExitStack
from functools import partial

from playwright.sync_api import Locator, Page, expect, sync_playwright

from tests.containers.local_images import base_layer, directory
from tests.vm.browser import CHROMIUM_ARGUMENTS, open_page
from tests.vm.shipped.session import Session
from tests.waiting import BOOT_TIMEOUT_S, until

_HOME = "/usr/src/node-red"
_ENTRYPOINT = """\
#!/bin/bash
trap 'kill -INT "$server"; wait "$server"' INT TERM
node $NODE_OPTIONS node_modules/node-red/red.js --userDir /data "$FLOWS" "$@" &
server=$!
wait "$server"
"""
FIRST_PAGE = "/"
LEFT_OUT = ()
FILES = {
    f"{_HOME[1:]}/entrypoint.sh": _ENTRYPOINT,
    "data": directory(1000),
    "data/flows.json": {"uid": 1000, "gid": 1000, "mode": 0o644},
}
CONFIG = {
    "Entrypoint": ["./entrypoint.sh"],
    "User": "1000",
    "WorkingDir": _HOME,
    "Env": [
        f"PATH={_HOME}/node_modules/.bin:/usr/local/bin:/usr/bin:/bin",
        f"NODE_PATH={_HOME}/node_modules:/data/node_modules",
        "FLOWS=flows.json",
    ],
    "ExposedPorts": {"1880/tcp": {}},
}
base = partial(base_layer, "bash", "ca-certificates", "libatomic1", "libstdc++6", "tzdata")

_Node = dict[str, object]


def _chain(name: str, *nodes: _Node) -> list[_Node]:
    """Wire each node to the next, and one that writes a file to the next two."""
    chain = [{"id": f"{name}{i}", "z": "main", "x": 200 * i, "y": 50, **node} for i, node in enumerate(nodes)]
    for index, node in enumerate(chain):
        node["wires"] = [[later["id"] for later in chain[index + 1 :][: 1 + (node["type"] == "file")]]]
    return chain


def _journal(name: str, source: _Node, *ends: _Node) -> list[_Node]:
    """Append the messages of `source` to a file, which `/NAME` serves. Then show them, and pass them on."""
    file = {"filename": f"/data/{name}", "filenameType": "str"}
    append = {"type": "file", "appendNewline": True, "overwriteFile": "false", "encoding": "none", **file}
    read = {"type": "file in", "format": "utf8", "encoding": "none", "sendError": True, **file}
    debug = {"type": "debug", "active": True, "tosidebar": True, "complete": "payload"}
    page = {"type": "http in", "url": f"/{name}", "method": "get"}
    return [*_chain(name, source, append, debug, *ends), *_chain(f"read-{name}", page, read, _RESPONSE)]


_RESPONSE: _Node = {"type": "http response"}
_FLOWS = [
    {"id": "main", "type": "tab", "label": "Main"},
    *_journal("notes", {"type": "http in", "url": "/notes", "method": "post"}, _RESPONSE),
    *_journal("ticks", {"type": "inject", "repeat": "1", "props": [{"p": "payload"}], "payloadType": "date"}),
]


class Client(Session):
    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._notes: list[str] = []
        self._tabs = ["main"]
        self._ticks: set[str] = set()
        """Those that an editor has shown."""
        self._editors: list[Page] = []
        self._stack = ExitStack()
        weakref.finalize(self, self._stack.close)

    def log_in(self) -> None:
        """By default, it has no accounts."""
        self.call("POST", "/flows", _FLOWS)
        self.call("POST", "/settings/user", {"editor": {"view": {"view-show-welcome-tours": False}}})
        playwright = self._stack.enter_context(sync_playwright())
        browser = playwright.chromium.launch(executable_path="/usr/bin/chromium", args=CHROMIUM_ARGUMENTS)
        self._editors = [open_page(browser, f"http://{self.address}") for _ in range(2)]
        for page in self._editors:
            page.goto("/")
            expect(page.locator("#red-ui-tab-main")).to_be_visible()
            page.evaluate("RED.actions.invoke('core:show-debug-tab')")
        self.watch_live()

    def write(self) -> None:
        note = f"note {len(self._notes)}."
        assert self.send("POST", "/notes", note, "text/plain") == (200, note)
        self._notes.append(note)

    def await_background_work(self) -> None:
        before = len(self._lines("ticks"))
        until(lambda: len(self._lines("ticks")) > before, "the timer fires", BOOT_TIMEOUT_S)

    def watch_live(self) -> None:
        """Both editors show the timer's messages and a new note. Each gets what the other deploys."""
        for page in self._editors:
            known = self._ticks_in(page) | set(self._lines("ticks"))
            until(lambda page=page, known=known: self._ticks_in(page) - known, "a new tick is shown", BOOT_TIMEOUT_S)
        self.write()
        for page in self._editors:
            expect(_messages(page).filter(has_text=self._notes[-1])).to_have_count(1)
        for author, reader in (self._editors, self._editors[::-1]):
            self._deploy(author, reader)

    def check(self) -> None:
        assert self._lines("notes") == self._notes
        assert [node["id"] for node in self.call("GET", "/flows") if node["type"] == "tab"] == self._tabs
        ticks = self._lines("ticks")
        assert ticks == sorted(set(ticks))
        assert self._ticks <= set(ticks)

    def _deploy(self, author: Page, reader: Page) -> None:
        self._tabs.append(author.evaluate("RED.workspaces.add().id"))
        with author.expect_response("**/flows") as deployed:
            author.click("#red-ui-header-button-deploy")
        assert deployed.value.ok
        reader.get_by_role("button", name="Review changes").click()
        reader.click("#red-ui-deploy-dialog-confirm-deploy-merge:not(.disabled)")
        expect(reader.locator(f"#red-ui-tab-{self._tabs[-1]}")).to_be_attached()

    def _ticks_in(self, page: Page) -> set[str]:
        ticks = {text for text in _messages(page).all_text_contents() if re.fullmatch(r"\d{13}", text)}
        self._ticks |= ticks
        return ticks

    def _lines(self, name: str) -> list[str]:
        status, text = self.send("GET", f"/{name}")
        assert status == 200, text
        return text.splitlines()


def _messages(page: Page) -> Locator:
    return page.locator(".red-ui-debug-msg-payload")
