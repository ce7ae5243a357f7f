"""Superset with PostgreSQL, Redis, and Celery's worker and scheduler."""

import re
import uuid
from functools import partial
from urllib.parse import urlencode

from tests.containers.local_images import base_layer, directory
from tests.vm.shipped.session import Session
from tests.waiting import BOOT_TIMEOUT_S, until

FIRST_PAGE = "/login/"
LEFT_OUT = ()
_SERVER = """#!/bin/bash
gunicorn --bind 0.0.0.0:8088 --access-logfile - --workers 1 --worker-class gthread --threads 20 --timeout 60 \\
  --keep-alive 2 "$FLASK_APP"
"""
FILES = {"usr/bin/run-server.sh": _SERVER, "app/superset_home": directory(1000), "app/pythonpath": directory(1000)}
CONFIG = {
    "Cmd": ["/usr/bin/run-server.sh"],
    "User": "app",
    "WorkingDir": "/app",
    "Env": [
        "PATH=/app/.venv/bin:/usr/bin:/bin",
        "LANG=C.UTF-8",
        "HOME=/app/superset_home",
        "SUPERSET_HOME=/app/superset_home",
        "FLASK_APP=superset.app:create_app()",
    ],
    "ExposedPorts": {"8088/tcp": {}},
}
base = partial(base_layer, "ca-certificates", "libstdc++6", "python3", "tzdata", release="bookworm")


class Client(Session):
    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._titles: list[str] = []
        self._results: list[str] = []
        self._database = 0

    def log_in(self) -> None:
        token = re.findall(r'id="csrf_token"[^>]*value="(.*?)"', self.send("GET", FIRST_PAGE)[1], re.DOTALL)[0]
        form = urlencode({"username": "admin", "password": "Correct-horse-7", "csrf_token": token})
        assert self.send("POST", FIRST_PAGE, form, "application/x-www-form-urlencoded")[0] == 302
        self.headers["X-CSRFToken"] = self.call("GET", "/api/v1/security/csrf_token/")["result"]
        own = {"database_name": "own", "sqlalchemy_uri": "postgresql://superset:only-for-this-test@db/superset"}
        self._database = self.call("POST", "/api/v1/database/", {**own, "allow_run_async": True})["id"]

    def write(self) -> None:
        title = f"board {len(self._titles)}"
        self.call("POST", "/api/v1/dashboard/", {"dashboard_title": title})
        self._titles.append(title)

    def await_background_work(self) -> None:
        """The worker runs a query of SQL Lab."""

        def outcome() -> object:
            found = self.call("GET", f"/api/v1/query/{query['serverId']}")["result"]
            assert found["status"] in ("pending", "running", "success"), found
            return found["results_key"]

        sql = {"sql": "SELECT count(*) AS n FROM dashboards", "runAsync": True, "client_id": uuid.uuid4().hex[:10]}
        query = self.call("POST", "/api/v1/sqllab/execute/", {"database_id": self._database, **sql})["query"]
        self._results.append(str(until(outcome, "the query ends", BOOT_TIMEOUT_S)))
        assert self._rows(self._results[-1]) == [{"n": len(self._titles)}]

    def watch_live(self) -> None:
        """By default, its pages only poll."""

    def check(self) -> None:
        titles: list[str] = []
        while page := self.call("GET", f"/api/v1/dashboard/?q=(page_size:100,page:{-(-len(titles) // 100)})")["result"]:
            titles += [one["dashboard_title"] for one in page]
        assert sorted(titles) == sorted(self._titles)
        assert all(map(self._rows, self._results))

    def _rows(self, key: str) -> object:
        return self.call("GET", f"/api/v1/sqllab/results/?q=(key:'{key}')")["data"]
