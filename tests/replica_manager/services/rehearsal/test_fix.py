"""`spare service rehearse --fix` on real instances, from packages and from a container image."""

import json
import tomllib
from pathlib import Path

import pytest

from replica_manager.records.state_files.state_disk import StateFileWriter
from replica_manager.records.state_files.state_file import StateHead
from replica_manager.services.instance import Instance
from replica_manager.services.site import open_site
from replica_manager.services.wrapper_client import PART_BYTES_MAX
from tests.containers.local_images import PYTHON, TOOLS, base_layer, directory, write_image
from tests.images.conftest import BUILDER
from tests.replica_manager.services.rehearsal.command import run_command
from tests.replica_manager.services.sites import CATALOG, written_site

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.needs(*BUILDER), pytest.mark.timeout(3600)]

APP = """
import functools, os, pathlib, signal, sqlite3, tempfile
CART = []

def append(path):
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(path, "a") as file:
        file.write("line ")

def read(path):
    return os.path.exists(path) and pathlib.Path(path).read_text()

def insert():
    with sqlite3.connect("/app/db.sqlite3") as db:
        db.execute("create table if not exists notes (text)")
        return db.execute("insert into notes values ('a')").lastrowid

PAGES = {
    "/project": functools.cache(lambda: append("/data/log")),
    "/models": lambda: sorted(range(30), key=lambda number: hash((id(sqlite3.Row) >> 12, number))),
    "/note": lambda: append("/data/notes"),
    "/notes": lambda: pathlib.Path("/data/notes").read_text(),
    "/remind": lambda: (signal.signal(signal.SIGALRM, lambda *_: append("/data/notes")), signal.alarm(600))[1],
    "/buy": lambda: CART.append("milk"),
    "/cart": lambda: CART,
    "/upload": lambda: append("/app/uploads/2027/a.txt"),
    "/insert": insert,
    "/login": lambda: append(tempfile.gettempdir() + "/sess_1"),
    "/account": lambda: read(tempfile.gettempdir() + "/sess_1"),
    "/crash": os.abort,
}

def app(request, start):
    body = str(PAGES.get(request["PATH_INFO"], str)())
    header = request["QUERY_STRING"]
    start("200 OK", [(header, read("/proc/sys/kernel/random/uuid").strip())] if header else [])
    return [body.encode()]
"""
SITE = f"""\
name = "curable"  # a comment
server = "replaceable"
state = ["/data"]

[gunicorn]
app = "app:app"
directory = "/app"

[[step]]
name = "creating a directory"
run = "install -d -o www-data /app/uploads"

[[file]]
path = "/app/app.py"
content = '''{APP}'''
"""


@pytest.fixture
def site(tmp_path: Path) -> Path:
    return written_site(tmp_path, SITE).directory


def rehearse(site: Path, requests: str, *options: str | Path) -> tuple[int, dict, dict]:
    """Return the exit code, the report, and the keys of the description that have changed."""
    pairs = map(str.split, requests.split(", "))
    entries = [{"request": {"method": method, "url": f"http://site.test{path}"}} for method, path in pairs]
    (site / "har").write_text(json.dumps({"log": {"entries": entries}}))
    before = tomllib.loads((site / "service.toml").read_text())
    done = run_command(site, "--har", site / "har", "-o", "json", *options)
    print(done.stderr, done.stdout)
    after = tomllib.loads((site / "service.toml").read_text())
    return done.returncode, json.loads(done.stdout), {key: after[key] for key in after if after[key] != before.get(key)}


def causes(findings: list[dict]) -> list[str]:
    return [finding["cause"] for finding in findings]


def test_several_causes_are_named_once_and_fixed(site: Path) -> None:
    requests = "POST /note, POST /upload, GET /?X-Request-Id, GET /models" + ", GET /project" * 30
    status, report, changes = rehearse(site, requests, "--fix", "--require-ready")
    assert changes == {
        "state": ["/data", "/app/uploads"],
        "state_exclude": ["/data/log"],
        "fixed_addresses": True,
        "replies": {"drop_headers": ["X-Request-Id"]},
    }
    assert (status, causes(report["fixed"])) == (0, ["randomness", "address-order", "first-request", "unlisted-file"])


def test_without_fix_a_setting_is_only_recommended(site: Path) -> None:
    status, report, changes = rehearse(site, "POST /buy, GET /cart")
    assert (status, causes(report["divergences"]), changes) == (1, ["state-in-memory"], {})
    assert [(one["key"], one["value"]) for one in report["recommended"]] == [(["server"], "kept")]


def test_a_server_with_a_timer_is_kept_and_loses_its_lanes(site: Path) -> None:
    (site / "service.toml").write_text('reads = ["/"]\n' + SITE)
    status, report, changes = rehearse(site, "POST /note, POST /remind, GET /notes", "--fix", "--require-ready")
    wanted = ["not-replaceable", "unfinished-work"]
    assert (status, changes, causes(report["fixed"])) == (0, {"server": "kept"}, wanted)
    assert (report["server"], report["writes_without_request"]) == ("kept", 1)
    assert "reads" not in tomllib.loads((site / "service.toml").read_text())


def test_a_failed_request_changes_the_exit_code_only_on_demand(site: Path) -> None:
    assert [rehearse(site, "POST /note, GET /crash", *flag)[0] for flag in ((), ("--require-ready",))] == [0, 1]


def test_a_trial_with_other_stores_starts_from_the_given_state(site: Path) -> None:
    with Instance(CATALOG, open_site(site, CATALOG).build(CATALOG)) as instance:
        wrapper = instance.start().connect()
        wrapper.execute(b"GET /note HTTP/1.1\r\nHost: localhost\r\n\r\n")
        writer = StateFileWriter(site / "state", may_overwrite=False)
        writer.begin(StateHead("test", "curable", 1, PART_BYTES_MAX, wrapper.cursor, 1, 1))
        writer.add(b"".join(wrapper.take_state()), is_last=True)
        writer.finish()
        writer.close()
    _, report, changes = rehearse(site, "GET /notes, POST /upload", "--fix", "--state", site / "state")
    assert (report["statuses"], changes) == ({"200": 3}, {"state": ["/data", "/app/uploads"]})


@pytest.mark.needs(*TOOLS)
def test_a_container_gets_the_volumes_that_its_image_does_not_declare(tmp_path: Path) -> None:
    entry = '#!/bin/sh\ndate > /etc/app.conf\nexec gosu app "$@"\n'
    write_image(
        tmp_path / "app.tar",
        base_layer(*PYTHON),
        {"app": directory(1000), "data": directory(1000), "app/app.py": APP, "entry": entry},
        Entrypoint=["tini-static", "--", "/entry"],
        Cmd=["gunicorn", "--bind", ":8000", "app:app"],
        WorkingDir="/app",
        ExposedPorts={"8000/tcp": {}},
        Volumes={"/data": {}},
    )
    container = '[container]\nimage = "docker-archive:app.tar"\n[postgresql]\ndatabase = "app"\ntrust = true\n'
    written_site(tmp_path, f'name = "boxed"\nserver = "replaceable"\n{container}')
    requests = "POST /login, GET /account, POST /insert, POST /insert, POST /upload, GET /project, GET /, GET /project"
    requests = "GET /project, POST /note, " + requests
    status, report, changes = rehearse(tmp_path, requests, "--fix")
    assert changes == {
        "state": ["/app/db.sqlite3", "/app/uploads", "/var/lib/boxed-tmp"],
        "state_exclude": ["/data/log"],
        "environment": {"TMPDIR": "/var/lib/boxed-tmp"},
    }
    assert (status, "/srv/container" in json.dumps(report)) == (0, False)
    status, report, _ = rehearse(tmp_path, requests)  # This builds the changed description.
    assert (status, report["warnings"], list(report["statuses"])) == (0, [], ["200"])


@pytest.mark.needs(*TOOLS)
def test_the_writes_of_daemons_do_not_refute_a_replaceable_server(tmp_path: Path) -> None:
    worker = "import sys, time\nwhile True:\n    open(sys.argv[1], 'a').write('+')\n    time.sleep(30)\n"
    files = {"data": directory(0), "app/app.py": APP, "worker.py": worker}
    configuration = {"WorkingDir": "/app", "ExposedPorts": {"8000/tcp": {}}, "Volumes": {"/data": {}}}
    command = ["gunicorn", "--bind", ":8000", "app:app"]
    write_image(tmp_path / "app.tar", base_layer(*PYTHON), files, Cmd=command, **configuration)
    text = 'name = "busy"\nserver = "replaceable"\n[container]\nimage = "docker-archive:app.tar"\n'
    written_site(tmp_path, text + '[[daemon]]\nname = "listed"\ncommand = ["python3", "/worker.py", "/data/listed"]\n')
    status, report, _ = rehearse(tmp_path, "POST /note, GET /notes", "--no-trials", "--require-ready")
    assert (status, report["divergences"], report["warnings"]) == (0, [], [])
