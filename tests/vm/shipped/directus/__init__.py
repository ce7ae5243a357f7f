"""Directus with SQLite, under PM2. It has articles, uploads, a scheduled flow with a script, and subscriptions."""

import json
from functools import partial
from typing import Any

from websockets.sync.client import connect

from tests.containers.local_images import base_layer, directory
from tests.vm.shipped.session import Session
from tests.waiting import BOOT_TIMEOUT_S, until

FIRST_PAGE = "/admin/login"
LEFT_OUT = ("*.d.ts", "*.d.[cm]ts", "*.map", "*.o", "*.tsbuildinfo")
_PROCESS = {"name": "directus", "script": "cli.js", "args": ["start"], "exec_mode": "cluster", "wait_ready": True}
FILES = {
    "directus/cli.js": "import('@directus/api/cli/run.js');\n",  # The package's own script checks for updates.
    "directus/ecosystem.config.cjs": f"module.exports = {json.dumps([{**_PROCESS, 'autorestart': False}])};\n",
    **{path: directory(1000) for path in ("home/node", "directus/database", "directus/uploads", "directus/extensions")},
}
CONFIG = {
    "Cmd": ["/bin/sh", "-c", "node cli.js bootstrap && pm2-runtime start ecosystem.config.cjs"],
    "User": "1000:1000",
    "WorkingDir": "/directus",
    "Env": [
        "PATH=/usr/local/bin:/directus/node_modules/.bin:/usr/bin:/bin",
        "HOME=/home/node",
        "NODE_ENV=production",
        "PM2_DISCRETE_MODE=true",
        "PM2_DISABLE_VERSION_CHECK=true",
    ],
    "ExposedPorts": {"8055/tcp": {}},
}
base = partial(base_layer, "ca-certificates", "libatomic1", "libstdc++6", "tini", "tzdata")
_ACCOUNT = {"email": "owner@example.org", "password": "Correct-horse-7"}
_TOKEN = "only-for-this-test"


class Client(Session):
    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._titles: list[str] = []
        self._uploads: dict[str, str] = {}

    def log_in(self) -> None:
        self.headers["Authorization"] = "Bearer " + self._data("POST", "/auth/login", _ACCOUNT)["access_token"]
        self._data("PATCH", "/users/me", {"token": _TOKEN})
        self.headers["Authorization"] = f"Bearer {_TOKEN}"
        fields = [
            {"field": "id", "type": "integer", "schema": {"is_primary_key": True, "has_auto_increment": True}},
            {"field": "title", "type": "string"},
        ]
        for name in ("articles", "ticks"):
            self._data("POST", "/collections", {"collection": name, "schema": {}, "meta": {}, "fields": fields})
        every = {"name": "tick", "trigger": "schedule", "options": {"cron": "*/10 * * * * *"}}
        flow, following = self._data("POST", "/flows", every)["id"], None
        for kind, options in {
            "item-create": {"collection": "ticks", "permissions": "$full", "payload": {"title": "{{$last.luck}}"}},
            "exec": {"code": "module.exports = async () => ({luck: String(Math.random())})"},
        }.items():
            step = {"flow": flow, "key": kind, "type": kind, "options": options, "resolve": following}
            following = self._data("POST", "/operations", {**step, "position_x": 1, "position_y": 1})["id"]
        self._data("PATCH", f"/flows/{flow}", {"operation": following})

    def write(self) -> None:
        title = f"draft {len(self._titles)}"
        self._data("POST", "/items/articles", {"title": title})
        self._titles.append(title)
        self._uploads[self.upload("/files", "file", f"{title}.png", title.encode())["data"]["id"]] = title

    def await_background_work(self) -> None:
        before = len(self._all("ticks"))
        until(lambda: len(self._all("ticks")) > before, "the flow runs", BOOT_TIMEOUT_S)
        assert 0 <= float(self._all("ticks")[-1]) < 1

    def watch_live(self) -> None:
        def receive(**message: str) -> Any:
            if message:
                socket.send(json.dumps(message))
            while (received := json.loads(socket.recv(BOOT_TIMEOUT_S)))["type"] == "ping":
                socket.send('{"type": "pong"}')
            return received

        with connect(f"ws://{self.address}/websocket") as socket:
            assert receive(type="auth", access_token=_TOKEN)["status"] == "ok"
            assert receive(type="subscribe", collection="articles")["event"] == "init"
            for _ in range(3):
                self.write()
                assert [one["title"] for one in receive()["data"]] == self._titles[-1:]

    def check(self) -> None:
        assert self._all("articles") == self._titles
        for name, content in self._uploads.items():
            assert self.send("GET", f"/assets/{name}") == (200, content)

    def _all(self, collection: str) -> list[str]:
        return [one["title"] for one in self._data("GET", f"/items/{collection}?limit=-1&sort=id")]

    def _data(self, method: str, path: str, document: object = None) -> Any:
        return self.call(method, path, document)["data"]
