"""Gitea in a container image, and a client that checks it against a plain record."""

import base64
import http.client
import json
import os
import random
import re
import subprocess
from collections import Counter
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from tests.containers.local_images import base_layer, directory, write_image
from tests.waiting import until

PASSWORD = "correct-horse-7"
HOOK_URL = "http://hooks.example.org/gitea"
_ENTRY = """#!/bin/bash -e
# As in Gitea's own image, a variable GITEA__SECTION__KEY is a setting.
file=/data/custom/conf/app.ini
mkdir -p "${file%/*}" && touch $file
for name in $(compgen -e | grep ^GITEA__); do
  rest=${name#GITEA__} && section=${rest%%__*} && line="${rest#*__} = ${!name}"
  section="[${section//_0X2E_/.}]"
  sed -n "/^\\\\$section/,/^\\\\[/p" $file | grep -qxF "$line" || printf '%s\\n' "$section" "$line" >>$file
done
exec "$@"
"""
ENVIRONMENT = {
    "GITEA__database__DB_TYPE": "sqlite3",
    "GITEA__security__INSTALL_LOCK": "true",
    "GITEA__server__DISABLE_SSH": "true",
    "GITEA__server__OFFLINE_MODE": "true",
    "GITEA__cron_0X2E_update_checker__ENABLED": "false",
}
"""What any installation without a network has."""


def write_gitea(program: Path, target: Path) -> Path:
    files = {"usr/bin/gitea": program.read_bytes(), "entry": _ENTRY, "data": directory(1000)}
    variables = ["PATH=/usr/bin:/bin", "GITEA_WORK_DIR=/data", "HOME=/data"]
    config = {"Entrypoint": ["tini", "--", "/entry"], "Cmd": ["gitea", "web"], "User": "app", "Env": variables}
    return write_image(target, base_layer("git", "tini", "ca-certificates"), files, **config)


class Refused(Exception):
    """The cell has not given the service's reply. The request has no effect."""


class Client:
    """Each operation asserts its result, and keeps what was acknowledged."""

    def __init__(self, port: int, work: Path, seed: int = 0) -> None:
        self.port, self._work, self._random = port, work, random.Random(seed)
        self.counts: Counter[str] = Counter()
        self.users: list[str] = []
        self.heads: dict[str, str] = {}
        """The last commit that was pushed to each repository."""
        self.issues: dict[str, list[tuple[str, list[str]]]] = {}
        self.hooked_titles: list[str] = []
        self._hooked = ""
        self._forks: set[tuple[str, str]] = set()
        self._cookies: dict[str, str] = {}
        self._number = 0

    def ask(self, method: str, path: str, body: str | None = None, **headers: str) -> tuple[int, str]:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=600)
        connection.request(method, path, body, {name.replace("_", "-"): value for name, value in headers.items()})
        reply = connection.getresponse()
        text = reply.read().decode(errors="replace")
        connection.close()
        self.counts["requests"] += 1
        if reply.status in (502, 503, 504):
            self.counts["refused"] += 1
            raise Refused(f"{method} {path}: {reply.status} {text[:200]}")
        self._cookies |= dict(one.split(";")[0].split("=", 1) for one in reply.headers.get_all("Set-Cookie", ()))
        return reply.status, text

    def api(self, user: str, method: str, path: str, document: object = None) -> Any:
        account = "Basic " + base64.b64encode(f"{user}:{PASSWORD}".encode()).decode()
        headers = {"Authorization": account} if user else {}
        body = None if document is None else json.dumps(document)
        status, text = self.ask(method, f"/api/v1{path}", body, Content_Type="application/json", **headers)
        assert status in (200, 201, 202), (method, path, status, text)
        return json.loads(text)

    def browse(self, path: str, **form: str) -> tuple[int, str]:
        cookies = "; ".join(map("=".join, self._cookies.items()))
        if not form:
            return self.ask("GET", path, Cookie=cookies)
        body = urlencode({"_csrf": self._cookies.get("_csrf", ""), **form})
        return self.ask("POST", path, body, Cookie=cookies, Content_Type="application/x-www-form-urlencoded")

    def git(self, place: Path, *words: str) -> str:
        variables = {"PATH": os.environ["PATH"], "HOME": str(self._work), "GIT_TRACE_CURL": "1"}
        identity = ("-c", "user.name=Tester", "-c", "user.email=tester@example.org")
        done = subprocess.run(["git", *identity, *words], cwd=place, env=variables, capture_output=True, text=True)
        self.counts["requests"] += len(re.findall(r"Send header: (?:GET|POST) ", done.stderr))
        if done.returncode and re.search(r"Recv header: HTTP/1.1 50[234]", done.stderr):
            self.counts["refused"] += 1
            raise Refused(f"git {words[0]}")
        assert not done.returncode, re.sub(r"(?m)^.*(Send|Recv) data.*\n", "", done.stderr)[-3000:]
        return done.stdout.strip()

    def _name(self, kind: str) -> str:
        self._number += 1
        return f"{kind}{self._number}"

    def _url(self, repository: str) -> str:
        return f"http://{repository.split('/')[0]}:{PASSWORD}@127.0.0.1:{self.port}/{repository}.git"

    def _any(self) -> tuple[str, str]:
        repository = self._random.choice(sorted(self.heads))
        return repository, repository.split("/")[0]

    # ── operations ──

    def register(self) -> None:
        name, self._cookies = self._name("user"), {}
        assert self.browse("/user/sign_up")[0] == 200
        form = {"user_name": name, "email": f"{name}@example.org", "password": PASSWORD, "retype": PASSWORD}
        assert self.browse("/user/sign_up", **form)[0] == 303
        self.users.append(name)
        assert name in self.browse("/user/settings")[1]

    def create_repository(self) -> None:
        user, name = self._random.choice(self.users), self._name("project")
        repository = self.api(user, "POST", "/user/repos", {"name": name, "default_branch": "main"})["full_name"]
        self.git(self._work, "init", "-qb", "main", repository)
        self.heads[repository], self.issues[repository] = "", []
        if not self._hooked:
            hook = {"type": "gitea", "active": True, "events": ["issues_only"]}
            hook["config"] = {"url": HOOK_URL, "content_type": "json"}
            self.api(user, "POST", f"/repos/{repository}/hooks", hook)
            self._hooked = repository
        self.push(repository)

    def push(self, repository: str = "") -> None:
        repository = repository or self._any()[0]
        place = self._work / repository
        (place / self._name("file")).write_bytes(self._random.randbytes(self._random.choice((10, 3000, 200_000))))
        self.git(place, "add", "--all")
        self.git(place, "commit", "-qm", self._name("change"))
        self.git(place, "push", "-q", self._url(repository), "main")
        self.heads[repository] = self.git(place, "rev-parse", "HEAD")

    def clone(self, repository: str = "") -> None:
        repository, name = repository or self._any()[0], self._name("clone")
        self.git(self._work, "clone", "-q", self._url(repository), name)
        assert (
            self.git(self._work / name, "for-each-ref", "--format=%(objectname)", "refs/heads")
            == self.heads[repository]
        )

    def fork(self) -> None:
        repository, owner = self._any()
        if others := [user for user in self.users if user != owner and (user, repository) not in self._forks]:
            self._forks.add((others[0], repository))
            name = self.api(others[0], "POST", f"/repos/{repository}/forks", {"name": self._name("fork")})["full_name"]
            assert self.git(self._work, "ls-remote", self._url(name), "main").split()[0] == self.heads[repository]

    def open_issue(self, repository: str = "") -> None:
        repository, title = repository or self._any()[0], self._name("issue")
        made = self.api(repository.split("/")[0], "POST", f"/repos/{repository}/issues", {"title": title})
        self.issues[repository].append((title, []))
        self.hooked_titles += [title] * (repository == self._hooked)
        assert made["number"] == len(self.issues[repository])

    def call_hook(self) -> None:
        self.open_issue(self._hooked)

    def comment(self) -> None:
        (repository, _), text = self._any(), self._name("remark")
        if issues := self.issues[repository]:
            at, user = self._random.randrange(len(issues)), self._random.choice(self.users)
            self.api(user, "POST", f"/repos/{repository}/issues/{at + 1}/comments", {"body": text})
            issues[at][1].append(text)

    def read_issues(self, repository: str = "") -> None:
        repository = repository or self._any()[0]
        listed = self.api("", "GET", f"/repos/{repository}/issues?limit=50")
        wanted = [(title, len(comments)) for title, comments in self.issues[repository]]
        assert sorted((one["title"], one["comments"]) for one in listed) == sorted(wanted[-50:])

    def read_issue(self) -> None:
        if repositories := [name for name, issues in self.issues.items() if issues]:
            issues = self.issues[repository := self._random.choice(repositories)]
            at = self._random.randrange(len(issues))
            self.counts["read_issue"] += 1
            path = f"/repos/{repository}/issues/{at + 1}"
            comments = [one["body"] for one in self.api("", "GET", f"{path}/comments")]
            assert (self.api("", "GET", path)["title"], comments) == issues[at]

    def view_page(self) -> None:
        repository, user = self._any()
        profile = f"/{user}?tab=repositories&q={repository.split('/')[1]}"  # Its first page lists only the newest.
        pages = {profile: repository, "/explore/repos": "project", "/": "Gitea"}
        if head := self.heads[repository]:
            pages |= {f"/{repository}": head[:10], f"/{repository}/commits/branch/main": head[:10]}
        if issues := self.issues[repository]:
            pages |= {
                f"/{repository}/issues": issues[-1][0],
                f"/{repository}/issues/1": [issues[0][0], *issues[0][1]][-1],
            }
            pages[f"/{repository}/issues?q={issues[-1][0]}"] = f"/{repository}/issues/{len(issues)}"
        path = self._random.choice(sorted(pages))

        def is_current() -> bool:
            status, text = self.browse(path)
            assert status in (200, 303), path  # A repository that still counts as empty redirects to itself.
            return pages[path] in text

        until(is_current, f"Gitea's queues have updated {path}")

    def mix(self, request_count: int) -> None:
        """Make about this many requests."""
        end = self.counts["requests"] + request_count
        weights = {self.register: 1, self.create_repository: 1, self.push: 3, self.clone: 2, self.open_issue: 3}
        weights |= {self.fork: 1, self.call_hook: 2, self.comment: 3, self.read_issues: 3, self.view_page: 12}
        while self.counts["requests"] < end:
            first = self.register if not self.users else None if self.heads else self.create_repository
            operation = first or self._random.choices(list(weights), list(weights.values()))[0]
            self.counts[operation.__name__] += 1
            try:
                operation()
            except Refused as error:
                print(f"refused: {error}", flush=True)

    def check_all(self) -> None:
        for user in self.users:
            assert self.api(user, "GET", "/user")["login"] == user
        for repository in self.heads:
            self.clone(repository)
            self.read_issues(repository)
