"""n8n with SQLite. Its workflows run code in a task runner, a child process that it reaches by a WebSocket."""

import json
import uuid
from functools import partial
from typing import Any

from playwright.sync_api import expect, sync_playwright

from tests.containers.local_images import base_layer, directory
from tests.vm.browser import CHROMIUM_ARGUMENTS, open_page
from tests.vm.shipped.session import Session
from tests.waiting import BOOT_TIMEOUT_S, until

FIRST_PAGE = "/"
LEFT_OUT = ("*.d.ts", "*.d.[cm]ts", "*.map", "*.vue", "*.o", "*.tsbuildinfo")
FILES = {"docker-entrypoint.sh": '#!/bin/sh\nexec n8n "$@"\n', "home/node": directory(1000)}
CONFIG = {
    "Entrypoint": ["tini", "--", "/docker-entrypoint.sh"],
    "User": "1000:1000",
    "WorkingDir": "/home/node",
    "Env": ["PATH=/usr/local/bin:/usr/bin:/bin", "HOME=/home/node", "NODE_ENV=production", "SHELL=/bin/sh"],
    "ExposedPorts": {"5678/tcp": {}},
}
base = partial(base_layer, "ca-certificates", "libatomic1", "libstdc++6", "tini", "tzdata")
_EMAIL, _PASSWORD = "owner@example.org", "Correct-horse-7"


class Client(Session):
    def __init__(self, address: str) -> None:
        super().__init__(address)
        self.headers["browser-id"] = "one"
        self._names: list[str] = []
        self._hook = self._schedule = ""

    def log_in(self) -> None:
        self._rest("POST", "owner/setup", email=_EMAIL, firstName="A", lastName="B", password=_PASSWORD)
        self._rest("POST", "login", emailOrLdapLoginId=_EMAIL, password=_PASSWORD)
        hook = {"httpMethod": "POST", "path": "shout", "responseMode": "lastNode"}
        self._hook = self._publish("webhook", hook, "return {loud: $input.first().json.body.name.toUpperCase()}")
        every = {"rule": {"interval": [{"field": "seconds", "secondsInterval": 10}]}}
        self._schedule = self._publish("scheduleTrigger", every, "return {at: Date.now(), luck: Math.random()}")

    def write(self) -> None:
        name = f"draft {len(self._names)}"
        self._rest("POST", "workflows", name=name, nodes=[], connections={})
        assert self.call("POST", "/webhook/shout", {"name": name}) == {"loud": name.upper()}
        self._names.append(name)

    def await_background_work(self) -> None:
        before = self._successes(self._schedule)
        until(lambda: self._successes(self._schedule) > before, "the schedule fires", BOOT_TIMEOUT_S)

    def watch_live(self) -> None:
        """The editor runs a workflow, and hears of its end through a WebSocket."""
        workflow = self._create("manualTrigger", {}, "return {done: true}")
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path="/usr/bin/chromium", args=CHROMIUM_ARGUMENTS)
            page = open_page(browser, f"http://{self.address}", extra_http_headers={"Cookie": self.cookie})
            page.add_init_script("localStorage.setItem('n8n-browserId', 'one')")
            with page.expect_websocket() as opened:
                page.goto(f"/workflow/{workflow['id']}")
            page.locator("[data-test-id=execute-workflow-button]").click()
            expect(page.get_by_text("Workflow executed successfully")).to_be_visible()
            assert not opened.value.is_closed()

    def check(self) -> None:
        names: list[str] = []
        while page := self._rest("GET", f"workflows?take=100&skip={len(names)}&sortBy=name:asc"):
            names += [one["name"] for one in page]
        assert sorted(name for name in names if name.startswith("draft")) == sorted(self._names)
        assert self._successes(self._hook) == len(self._names)

    def _rest(self, method: str, path: str, **body: object) -> Any:
        return self.call(method, f"/rest/{path}", body or None)["data"]

    def _successes(self, workflow: str) -> int:
        wanted = json.dumps({"workflowId": workflow, "status": ["success"]}, separators=(",", ":"))
        return self._rest("GET", f"executions?limit=1&filter={wanted}")["count"]

    def _create(self, trigger: str, parameters: object, code: str) -> Any:
        def node(name: str, kind: str, version: int, parameters: object) -> dict[str, object]:
            described = {"name": name, "type": f"n8n-nodes-base.{kind}", "typeVersion": version, "position": [0, 0]}
            return {**described, "id": str(uuid.uuid4()), "parameters": parameters}

        nodes = [node("Start", trigger, 1, parameters), node("Code", "code", 2, {"jsCode": code})]
        connections = {"Start": {"main": [[{"node": "Code", "type": "main", "index": 0}]]}}
        return self._rest("POST", "workflows", name=trigger, nodes=nodes, connections=connections)

    def _publish(self, trigger: str, parameters: dict[str, Any], code: str) -> str:
        if trigger == "webhook":
            parameters = {**parameters, "options": {}}
        workflow = self._create(trigger, parameters, code)
        self._rest("POST", f"workflows/{workflow['id']}/activate", versionId=workflow["versionId"])
        return workflow["id"]
