"""JupyterLab. A kernel is a child process, which a client reaches through the server's WebSocket and ZeroMQ."""

import json
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from playwright.sync_api import expect, sync_playwright
from websockets.sync.client import connect

from tests.containers.local_images import base_layer, directory
from tests.vm.browser import CHROMIUM_ARGUMENTS, open_page
from tests.vm.shipped.session import Session
from tests.waiting import BOOT_TIMEOUT_S, until

FIRST_PAGE = "/login"
LEFT_OUT = ("*.map", "*.a")
_SETTINGS = {
    "ServerApp": {"ip": "", "open_browser": False},
    "FileContentsManager": {"delete_to_trash": False},
    # No news, and no checks for updates.
    "LabApp": {"news_url": None, "check_for_updates_class": "jupyterlab.NeverCheckForUpdate"},
}
FILES = {
    "usr/local/bin/start.sh": '#!/bin/bash\nexec "$@"\n',
    "etc/jupyter/jupyter_server_config.json": json.dumps(_SETTINGS),
    "home/jovyan": directory(1000),
    "home/jovyan/work": directory(1000),
}
CONFIG = {
    "Entrypoint": ["tini", "-g", "--", "start.sh"],
    "Cmd": ["jupyter", "lab"],
    "User": "1000",
    "WorkingDir": "/home/jovyan",
    "Env": ["PATH=/opt/conda/bin:/usr/local/bin:/usr/bin:/bin", "HOME=/home/jovyan", "LANG=C.UTF-8", "SHELL=/bin/bash"],
    "ExposedPorts": {"8888/tcp": {}},
}
base = partial(base_layer, "ca-certificates", "libatomic1", "libstdc++6", "tini", "tzdata")
_TOKEN = "only-for-this-test"


class Client(Session):
    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._files: dict[str, str] = {}

    def log_in(self) -> None:
        assert self.send("GET", "/api/contents")[0] == 403
        self.headers["Authorization"] = f"token {_TOKEN}"
        self.call("GET", "/api/me")

    def write(self) -> None:
        name = f"note-{len(self._files)}.txt"
        self.call("PUT", f"/api/contents/work/{name}", {"type": "file", "format": "text", "content": name * 9})
        self._files[name] = name * 9

    def await_background_work(self) -> None:
        """A kernel's timer writes a file after its client has left."""
        name = f"late-{len(self._files)}.txt"
        code = f"import pathlib, threading; threading.Timer(3, pathlib.Path('work/{name}').write_text, ['x']).start()"
        with self._kernel() as kernel:
            self._execute(kernel, code)
            until(lambda: self.send("GET", f"/files/work/{name}") == (200, "x"), "the timer fires", BOOT_TIMEOUT_S)
        self._files[name] = "x"

    def watch_live(self) -> None:
        """A browser runs a notebook, and a terminal runs a command."""
        cell = {"cell_type": "code", "source": "print(6 * 7007)", "metadata": {}, "outputs": [], "execution_count": 0}
        kernel = {"kernelspec": {"name": "python3", "display_name": "Python"}}
        notebook = {"nbformat": 4, "nbformat_minor": 4, "metadata": kernel, "cells": [cell]}
        self.call("PUT", "/api/contents/work/live.ipynb", {"type": "notebook", "content": notebook})
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path="/usr/bin/chromium", args=CHROMIUM_ARGUMENTS)
            page = open_page(browser, f"http://{self.address}")
            page.goto(f"/lab/tree/work/live.ipynb?token={_TOKEN}")
            expect(page.get_by_text("| Idle")).to_be_visible()
            page.locator(".jp-Cell .cm-content").first.click()
            page.keyboard.press("Shift+Enter")
            expect(page.locator(".jp-OutputArea-output")).to_have_text("42042")
        path = f"terminals/websocket/{self.call('POST', '/api/terminals')['name']}"
        with connect(f"ws://{self.address}/{path}", additional_headers=self.headers) as socket:
            socket.send(json.dumps(["stdin", "echo $((6 * 7007)); exit\r"]))
            assert any("42042" in message for message in socket)
        for session in self.call("GET", "/api/sessions"):
            self.call("DELETE", f"/api/sessions/{session['id']}")

    def check(self) -> None:
        names = {one["name"] for one in self.call("GET", "/api/contents/work")["content"]}
        assert names - {"live.ipynb"} == self._files.keys()
        for name, content in self._files.items():
            assert self.send("GET", f"/files/work/{name}") == (200, content)

    @contextmanager
    def _kernel(self) -> Iterator[str]:
        path = f"/api/kernels/{self.call('POST', '/api/kernels', {})['id']}"
        yield path
        self.call("DELETE", path)

    def _execute(self, kernel: str, code: str) -> None:
        header = {"msg_id": uuid.uuid4().hex, "msg_type": "execute_request", "session": "one", "version": "5.3"}
        request = {"header": header, "parent_header": {}, "metadata": {}, "content": {"code": code, "silent": False}}
        url = f"ws://{self.address}{kernel}/channels?session_id=one"
        with connect(url, additional_headers=self.headers, open_timeout=BOOT_TIMEOUT_S) as socket:
            socket.send(json.dumps({**request, "channel": "shell"}))
            while (reply := json.loads(socket.recv(BOOT_TIMEOUT_S)))["msg_type"] != "execute_reply":
                pass
            assert reply["content"]["status"] == "ok", reply
