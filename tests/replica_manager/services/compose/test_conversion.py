"""`spare service new --from compose.yaml`."""

import json
import os
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from images.services.secrets import ensure_secrets, read_secret
from replica_manager.cli.service_new import new
from replica_manager.config.loader import load
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.machine.proxy_process import has_plain_proxy
from tests.replica_manager.services.compose.projects import PASSWORD, convert, refusal, web

SHOP = """
x-app: &app
  image: 127.0.0.1:9/shop:${SHOP_TAG:-1}
  environment:
    DATABASE_URL: postgres://shop:${SHOP_PASSWORD}@sql/Shop
    INNOCENT: x${SHOP_PASSWORD}
    DEBUG: no
  volumes: [media:/app/media, ./settings.ini:/app/settings.ini:ro]
  secrets: [signing-key]
services:
  web:
    <<: *app
    command: gunicorn -w 4 --timeout 90 shop
    expose: [8000]
    links: [db:sql]
    restart: always
    healthcheck: {test: "curl -f http://localhost:8000/up || exit 1"}
    depends_on: {seed: {condition: service_completed_successfully}}
  seed: {<<: *app, command: shop seed, depends_on: [migrate]}
  migrate: {<<: *app, command: shop migrate}
  jobs: {<<: *app, command: "rq worker --url redis://:${SHOP_PASSWORD}@cache --with-scheduler high low"}
  db:
    image: postgres:16
    command: -c shared_buffers=8GB -c max_locks_per_transaction=99 -p 5433
    environment: [POSTGRES_USER=shop, POSTGRES_DB=Shop, POSTGRES_PASSWORD=$SHOP_PASSWORD]
    volumes: [rows:/var/lib/postgresql/data, ./first.sql:/docker-entrypoint-initdb.d/1.sql]
  cache: {image: redis:7, command: redis-server --requirepass $SHOP_PASSWORD}
  front: {image: caddy, ports: ["8090:80", "443:443"]}
  debugger: {image: other, profiles: [debug], env_file: missing}
secrets: {signing-key: {file: key}}
"""


@pytest.fixture(autouse=True)
def _project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    files = {".env": f"SHOP_PASSWORD={PASSWORD}", "settings.ini": "", "first.sql": "", "key": "a\nb"}
    files[".dockerignore"] = ".env"
    for name, text in files.items():
        Path(name).write_text(text)


def test_an_ordinary_project_needs_nothing_else() -> None:
    description, output = convert(SHOP)
    assert description == {
        "name": "shop",
        "url": "http://127.0.0.1:8090",
        "release": "trixie",
        "memory_mib": 1024,
        "request_timeout_s": 90,
        "warm_up": ["/up"],
        "state": ["/app/media"],
        "container": {
            "image": "127.0.0.1:9/shop:1",
            "command": ["gunicorn", "-w", "1", "--timeout", "90", "shop"],
            "port": 8000,
            "daemons": True,
            "hosts": ["web", "sql"],
            "migrate": [["shop", "migrate"], ["shop", "seed"]],
        },
        "postgresql": {
            "host": "db",
            "port": 5433,
            "database": "Shop",
            "user": "shop",
            "password": "postgresql_password",
            "locale": "en_US.UTF-8",
            "init": ["../../first.sql"],
            "settings": {"max_locks_per_transaction": "99"},
        },
        "redis": {"host": "cache", "password": "redis_password"},
        "worker": [{"name": "jobs", "preset": "rq", "queues": ["high", "low"]}],
        "file": [
            {"path": "/app/settings.ini", "source": "../../settings.ini"},
            {"path": "/run/secrets/signing-key", "source": "secrets/signing_key"},
        ],
        "environment": {"DEBUG": "no"},
        "secret_environment": {"DATABASE_URL": "database_url", "INNOCENT": "innocent"},
    }
    secrets, cell = Path("sites/shop/secrets"), load(Path("sites/shop/spare.toml"))
    assert read_secret(secrets, "database_url") == f"postgres://shop:{PASSWORD}@sql/Shop"
    assert (secrets / "signing_key").read_text() == "a\nb"
    assert not any(path.stat().st_mode & 0o77 for path in (secrets, *secrets.iterdir()))
    assert (has_plain_proxy(cell), cell.gateway.address) == (True, "127.0.0.1:8090")
    for words in ("web: restart, depends_on:", "db: command: shared_buffers:", "front:", "--profile debug"):
        assert words in output.partition("Dropped:")[2]
    assert "`docker compose run` or `exec`, as to create an administrator, add a [[command]]" in output
    assert "import --sql old-data/postgresql.sql --redis old-data/redis.rdb --files /app/media=old-data/" in output


def test_the_override_file_is_read_unless_several_files_are_named() -> None:
    Path("compose.override.yaml").write_text("services: {web: {privileged: true}}")
    Path("live.yaml").write_text("services: {web: {image: '$SHOP_IMAGE', ports: !override ['81:82']}}")
    Path("live.env").write_text("SHOP_IMAGE=docker-archive:key")
    assert "web: privileged" in refusal(web())
    container = convert(web(), "--from", "live.yaml", "--env-file", "live.env")[0]["container"]
    assert (container["image"], container["port"]) == ("docker-archive:../../key", 82)


def test_all_refusals_come_at_once() -> None:
    Path("site.conf").write_text("auth_basic staff;")
    variables = ["DB=mysql://a:$SHOP_PASSWORD@elsewhere/a", "KEY: $SHOP_PASSWORD="]
    project = web(ports=[1, 2], devices=["/dev/dri"], volumse=[], volumes=["/a.sock:/a"], environment=variables) | {
        "search": {"image": "elasticsearch:8"},
        "beat": {"image": "other", "command": "celery -A shop beat"},
        "jobs": {"image": "shop", "command": "rq worker -u redis://cache/16", "environment": ["DB=b"], "ports": [3]},
        "cache": {"image": "redis", "command": "--port 1"},
        "second": {"image": "valkey/valkey"},
        "db": {"image": "postgis/postgis"},
        "front": {"image": "nginx", "volumes": ["./site.conf:/etc/nginx/nginx.conf"]},
    }
    assert {" ".join(line.strip().split(": ")[:2]) for line in refusal(project).splitlines()[1:]} == {
        *("web ports", "web devices", "web volumse", "web volumes", "web environment.DB", "web environment.KEY"),
        *("search image", "beat image", "jobs command", "jobs environment", "cache command", "second image"),
        *("db image", "front configuration"),
    }


def test_a_description_that_fails_its_check_is_removed_again() -> None:
    assert "/usr/lib" in refusal(web(volumes=["data:/usr/lib"], environment=["SHOP_PASSWORD"]))


def test_the_operator_chooses_among_applications() -> None:
    project = web(environment=["API=http://api:1"]) | {"api": {"image": "api:${SHOP_TAG?}", "ports": [1]}}
    assert "--application NAME" in refusal(project)
    assert "--without api" in refusal(project, "--application", "web")
    assert "there is no service apo" in refusal(project, "--without", "apo")
    assert "web: environment.API: names the service api" in convert(project, "--without", "api")[1]


@pytest.mark.parametrize(
    "command",
    [
        ["printf", "<%s>", "--password", PASSWORD, "a b", ""],
        ["printf", "<%s>", f"--db=mysql://a:{PASSWORD}'\"@b/c"],
        ["sh", "-c", f"printf '<%s>' --token {PASSWORD} 'a {PASSWORD} b' \"redis://:{PASSWORD}@c\" && echo"],
        ["sh", "-ec", f"DB_PASS='{PASSWORD} *' printenv DB_PASS\necho mysql -p{PASSWORD}"],
    ],
)
def test_a_command_does_the_same_without_its_password(command: list[str]) -> None:
    description, _ = convert(web(command=command))
    files = description["secret_environment"]
    variables = os.environ | {name: read_secret(Path("sites/shop/secrets"), files[name]) for name in files}
    assert subprocess.check_output(description["container"]["command"], env=variables) == subprocess.check_output(
        command
    )


@pytest.mark.parametrize(
    ("command", "worker"),
    [
        ("python -m celery --app=a.b worker -l info -Q x,y", {"preset": "celery", "app": "a.b", "queues": ["x", "y"]}),
        ("sh -c 'cd /a && exec rq worker $$QUEUE'", {"preset": "rq", "queues": ["q"], "directory": "/a"}),
        ("bundle exec sidekiq -r a.rb -q x,2 -q y", {"preset": "sidekiq", "app": "a.rb", "queues": ["x", "y"]}),
        ("rq worker -u redis://cache/1?db=2", {"preset": "rq", "queues": ["default"], "database": 2}),
        (
            "celery -A a -b redis://cache/3 worker -Q x",
            {"preset": "celery", "app": "a", "queues": ["x"], "database": 3},
        ),
        ("bin/sidekiq -C jobs.yml", {"preset": "sidekiq", "queues": ["mail", "low"]}),
    ],
)
def test_a_worker_keeps_its_queues(command: str, worker: dict[str, Any]) -> None:
    Path("Dockerfile").write_text("FROM ruby\n")
    Path("jobs.yml").write_text(":concurrency: <%= 5 %>\n:queues:\n  - [mail, 2]\n  - low\n")
    jobs = {"build": {"context": "."}, "command": command, "environment": ["QUEUE=q"]}
    description, _ = convert(web(build=".") | {"jobs": jobs, "cache": {"image": "redis"}})
    assert description["worker"] == [{"name": "jobs", **worker}]


def test_a_variable_may_have_dots_unless_an_added_shell_would_drop_it() -> None:
    variables = {"server.base-url": "/a", "db.password": PASSWORD}
    assert "server.base-url: would be lost" in refusal(web(environment=variables, command=f"shop --token {PASSWORD}"))
    description, _ = convert(web(environment=variables))
    assert description["environment"] == {"server.base-url": "/a"}
    assert description["secret_environment"] == {"db.password": "db_password"}


def test_mounts_hide_files_and_provide_directories() -> None:
    Path("config").mkdir()
    Path("config/mine.json").touch()
    volumes = ["./config:/config:ro", "./data:/data", "a:/a", "b:/a/b", "logs:/a/logs", "./config:/c:ro", "/c/vendor"]
    description, output = convert(web(volumes=volumes, tmpfs=["/run", "/run/shop"]))
    assert description["container"]["emptied"] == ["/config"]
    assert description["container"]["writable"] == ["/a/b", "/a/logs", "/data", "/run/shop"]
    assert "/c: also keeps the image's files" in output


def test_mounted_source_is_not_state_but_its_database_is() -> None:
    project = web(build=".", volumes=[".:/app", "/app/node_modules", "./data:/data", "logs:/data/logs"])
    Path("db.sqlite3").touch()
    Path("Dockerfile").write_text("FROM node\n")
    assert "would copy the new site and its secrets" in refusal(project)
    Path("Dockerfile").write_text("FROM node\nCOPY . /app\n")
    description, output = convert(project)
    assert (description["state"], description["state_exclude"]) == (["/app/db.sqlite3", "/data"], ["/data/logs"])
    assert "--files /app/db.sqlite3=" in output


def test_the_database_is_the_one_that_the_application_uses() -> None:
    variables = {"db__host": "db:3306", "db__user": "blog", "db__database": "posts"}
    description, _ = convert(web(environment=variables) | {"db": {"image": "mysql:8"}})
    assert description["mariadb"] == {"host": "db", "user": "blog", "database": "posts"}


def test_an_image_is_a_project_of_one_service_but_a_mistyped_word_is_not() -> None:
    assert "wordpress" in CliRunner().invoke(new, ["a", "--from", "wordpres", "--offline"]).output
    CliRunner().invoke(new, ["a", "--from", "shop:1", "--port", "81", "--offline"], catch_exceptions=False)
    assert 'image = "shop:1"\nport = 81' in Path("a/service.toml").read_text()


@pytest.mark.parametrize(
    ("names", "is_copied", "is_reported"),
    [
        ([".htpasswd"], True, False),
        ([".gitignore", "README.md", "shop.cfg", "shop.cfg.sample"], True, False),
        (["shop.cfg", "shop.db"], False, True),
        ([".gitkeep"], False, False),
    ],
)
def test_settings_in_a_writable_directory_reach_the_first_start_or_are_reported(
    names: list[str], is_copied: bool, is_reported: bool
) -> None:
    Path("own").mkdir()
    for name in names:
        Path("own", name).touch()
    description, output = convert({"web": {"image": "127.0.0.1:9/shop:1", "ports": [80], "volumes": ["./own:/own"]}})
    assert (description["state"], "file" in description, "shop.cfg" in output) == (["/own"], is_copied, is_reported)


@pytest.mark.parametrize(
    ("command", "is_copied"),
    [("/own/start", True), ("sh -c 'exec own/start.sh web'", True), ("shop --data /own/shop.db", False)],
)
def test_a_writable_directory_is_copied_if_the_command_starts_a_program_in_it(command: str, is_copied: bool) -> None:
    Path("own/more").mkdir(parents=True)
    description, _ = convert(web(command=command, working_dir="/", volumes=["./own:/own"]))
    assert ("file" in description) == is_copied


def test_the_printed_commands_copy_the_commits_in_the_log_of_sqlite() -> None:
    with closing(sqlite3.connect("site.db")) as database:
        database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t AS SELECT 7")
        _, output = convert(web(volumes=["./site.db:/app/site.db"]))
        copies = [line for line in output.splitlines() if line.startswith(("  old cp", "  mkdir"))]
        subprocess.run(["sh", "-ec", "\n".join(['old() { cp "${3#web:/app/}" "$4"; }', *copies])], check=True)
    with closing(sqlite3.connect("old-data/app-site.db")) as copy:
        assert copy.execute("SELECT * FROM t").fetchall() == [(7,)]


def test_redis_is_dumped_into_a_new_file() -> None:
    _, output = convert(web() | {"cache": {"image": "redis:7", "command": "--dbfilename other.rdb"}})
    assert "redis-cli --rdb /tmp/spare.rdb" in output
    assert "old cp cache:/tmp/spare.rdb old-data/redis.rdb" in output


def test_files_that_are_no_longer_shared_are_reported() -> None:
    mounts = ["./a:/a", "./a/up:/public:rw", "./a/same:/a/same", "./a/logs:/var/log", "nas:/nas", "own:/own", "/new"]
    volumes = {"nas": {"driver_opts": {"type": "cifs", "o": f"password={PASSWORD}"}}, "own": {"driver": "local"}}
    _, output = convert(json.dumps({"services": web(volumes=mounts), "volumes": volumes}))
    assert "/public: no longer shares its files with /a/up" in output
    assert "/nas: becomes a copy" in output
    assert output.count("shares its files") == 2


@pytest.mark.parametrize(
    ("target", "names", "is_copied"),
    [
        ("/settings", ["a.ini"], True),
        ("/settings", ["config"], True),
        ("/etc/shop", ["users"], True),
        ("/etc/shop", ["users", "shop.db"], False),
        ("/etc/shop", ["a.ini", "uploads/photo"], False),
        ("/etc/shop", [], False),
        ("/data", ["users"], False),
    ],
)
def test_settings_are_copied_from_the_directory_of_a_volume(target: str, names: list[str], is_copied: bool) -> None:
    for name in names:
        Path("own", name).parent.mkdir(parents=True, exist_ok=True)
        Path("own", name).touch()
    volumes = {"named": {"driver_opts": {"type": "none", "o": "bind", "device": "./own"}}}
    description, _ = convert(json.dumps({"services": web(volumes=[f"named:{target}"]), "volumes": volumes}))
    assert description["state"] == [target]
    assert description.get("file", []) == [{"path": target, "source": "../../own"}] * is_copied


def test_a_mount_that_no_copy_includes_is_reported() -> None:
    job = {"image": "shop", "command": "shop migrate", "volumes": ["c:/a/c"]}
    _, output = convert(web(volumes=["a:/a", "b:/a/b", "d:/t/d"], tmpfs="/t") | {"migrate": job})
    assert [line.split(": ")[2] for line in output.splitlines() if "may miss" in line] == ["/a/c", "/t/d"]
    assert "spare service import --files /a=old-data/a\n" in output


@pytest.mark.parametrize("place", ["--hosts a,b,c", "--hosts a,b,c,d --mode rebft --front-hosts e,f"])
def test_a_project_is_converted_for_hosts_with_a_front(place: str) -> None:
    service, report = convert(SHOP, *f"{place} --slot 1 --domain shop.test --address 192.0.2.200".split())
    cell = load(Path("sites/shop/spare.toml"))
    assert (cell.cell.kind, cell.cell.slot, cell.server[1].host) == ("hosts", 1, "b")
    assert (service["url"], cell.front.address, cell.gateway.always) == ("https://shop.test", "192.0.2.200", False)
    assert ("spare service import " in report, "spare restore" in report) == (True, False)
    assert (cell.resources.swap_mib, cell.resources.swap_optional) == (4 * service["memory_mib"], True)
    assert "terms of service" in report
    assert "cell up" not in report
    assert report.endswith("  spare deploy\n  spare status\nThen open https://shop.test/\n")


def test_unsuitable_hosts_leave_no_files() -> None:
    with pytest.raises(DeployError, match="odd number of hosts"):
        convert(SHOP, "--hosts", "a,b")
    result = CliRunner().invoke(new, ["sites/shop", "--from", "wordpress", "--hosts", "a,b,c"])
    assert "spare init --service wordpress" in result.output
    assert not Path("sites").exists()


@pytest.mark.parametrize("image", ["example/shop-proxy:1", "shop_nginx"])
def test_a_proxy_of_the_project_is_not_taken_for_the_application(image: str) -> None:
    project = {"front": {"image": image, "ports": ["81:80"], "depends_on": ["api"]}, "api": {"image": "shop"}}
    assert "--without api" in refusal(project, "--application", "front")
    description, output = convert(project)
    assert (description["container"]["image"], description["url"]) == ("shop", "http://127.0.0.1:81")
    assert "front: is taken for a proxy; if it serves files or restricts access" in output.partition("Check:")[2]


@pytest.mark.parametrize(
    ("image", "needs"), [("php-nginx", ["api"]), ("oauth2-proxy", ["api"]), ("gate", ["api"]), ("shop-proxy", [])]
)
def test_a_service_that_may_be_a_proxy_is_refused_with_both_choices(image: str, needs: list[str]) -> None:
    project = web(image=image, depends_on=needs) | {"api": {"image": "shop"}}
    assert all(words in refusal(project) for words in ("--without api", "--application api"))
    assert convert(project, "--without", "api")[0]["container"]["image"] == image


@pytest.mark.parametrize(
    ("value", "passed"),
    [
        *((one, one) for one in (f"-----BEGIN\n{PASSWORD}\n-----END", f"a\n\n\t{PASSWORD}\n", f"a\t{PASSWORD}")),
        (f"a\r\n{PASSWORD}", f"a\n{PASSWORD}"),
        (f"{PASSWORD}\n", PASSWORD),
    ],
)
def test_a_secret_with_several_lines_is_passed_whole_or_its_change_is_reported(value: str, passed: str) -> None:
    description, output = convert(web(environment={"JWT_KEY": value}))
    name = description["secret_environment"]["JWT_KEY"]
    assert ensure_secrets(Path("sites/shop/secrets"), [], [name])[name] == passed.encode()
    assert ("line ends change" in output) == (value != passed)


def test_the_limits_of_uwsgi_are_reported_as_dropped() -> None:
    _, output = convert(web(command="uwsgi --harakiri 10 shop.ini", environment=["UWSGI_MAX_REQUESTS=5"]))
    assert "web: harakiri, max-requests: the cell switches" in output.partition("Dropped:")[2]


def test_logs_that_the_application_only_reads_are_copied() -> None:
    Path("logs").mkdir()
    Path("logs/access.log").touch()
    description, _ = convert(web(volumes=["./logs:/srv/logs:ro"]))
    assert [file["path"] for file in description["file"]] == ["/srv/logs"]


@pytest.mark.parametrize("value", [PASSWORD, "q7z", "8642"])
@pytest.mark.parametrize(
    "keys",
    [
        {"environment": {"A": "$PLAIN"}},
        {"environment": {"A": "x:${PLAIN}:y"}},
        {"environment": ["PLAIN"]},
        {"env_file": "settings"},
        {"command": "serve --with $PLAIN"},
    ],
)
def test_what_a_project_keeps_out_of_its_compose_file_stays_out_of_the_description(keys, value):
    Path(".env").write_text(f"PLAIN={value}\n")
    Path("settings").write_text(f"OTHER={value}\n")
    description, _ = convert(web(**keys))
    (file,) = description["secret_environment"].values()
    assert (value in str(description), value in Path("sites/shop/secrets", file).read_text()) == (False, True)


def test_plain_settings_and_defaults_stay_in_the_description():
    settings = {"PATH": "/app/bin:/usr/bin", "PORT": "8000", "DEBUG": "false", "THREADS": "4", "NODE_ENV": "production"}
    Path(".env").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    description, _ = convert(web(env_file=".env", environment={"THEME": "${THEME:-dark}"}))
    assert description["environment"] == settings | {"THEME": "dark"}


def test_a_value_from_the_env_file_is_no_argument_of_a_build():
    Path(".env").write_text(f"PLAIN={PASSWORD}\n")
    Path("Dockerfile").write_text("FROM shop\n")
    assert "build.args.PLAIN" in refusal(web(build={"context": ".", "args": ["PLAIN"]}))


@pytest.mark.parametrize("key", ["env_file: [private/a]", "secrets: [a]"])
def test_the_files_with_a_projects_passwords_must_be_kept_from_its_build(key):
    Path("private").mkdir()
    Path("private/a").write_text(f"PLAIN={PASSWORD}\n")
    Path("Dockerfile").write_text("FROM shop\n")
    project = f"services:\n  web:\n    build: .\n    ports: [8000]\n    {key}\n"
    project += "secrets: {a: {file: private/a}}" if "secrets" in key else ""
    assert "would get private/a; add it to .dockerignore" in refusal(project)
    Path(".dockerignore").write_text(".env\nprivate\n")
    convert(project)
