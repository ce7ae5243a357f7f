"""Every mistake in a service description is reported once, with its line."""

import re
import shutil
from pathlib import Path

import msgspec
import pytest

from images.services.compiler import compile_description
from images.services.schema import TEMPLATES, ServiceDescription, template_names
from replica_manager.config.decode import section_type
from replica_manager.config.findings import ConfigError
from replica_manager.services.description_check import check_description, load_description
from tests.needs import static_busybox
from tests.replica_manager.services.descriptions import NODE, PHP, PROCESS, SECRETS, SERVED, TOP, written

READS = TOP + 'reads = ["/"]\n'
DECLARED = READS + 'server = "replaceable"\n'
WORKER = TOP + PHP + '[redis]\n[[worker]]\nname = "a"\n'
DAEMON = '[[daemon]]\nname = "a"\ncommand = ["a"]\n'
REFERENCE = Path(__file__).parents[3] / "docs" / "reference" / "service-description.md"


@pytest.mark.parametrize(
    ("text", "line", "words"),
    [
        (TOP, 1, "no section defines a server that answers HTTP requests"),
        (TOP + PHP + '[gunicorn]\napp = "a"\ndirectory = "/a"', 5, "[php] already answers"),
        (TOP + '[http]\nsocket = "127.0.0.1:80"', 3, "no process listens"),
        (SECRETS + SERVED + PHP, 6, "does not apply with serve = true"),
        (SECRETS + 'state = ["/srv"]\n' + SERVED, 3, "does not apply with serve = true"),
        (SECRETS + SERVED + '[[periodic]]\nevery_s = 5\npath = "/a"', 8, "does not apply with serve = true"),
        (SECRETS + SERVED + PROCESS + 'ready = "/run/a/a"', 6, "does not apply with serve = true"),
        ('name = "a"\n' + SERVED, 4, 'write secrets = ["password", "front_key"]'),
        (SECRETS + SERVED.replace("postgresql", "mariadb"), 5, "only PostgreSQL"),
        (SECRETS + SERVED.replace("true", "false"), 5, "write serve = true"),
        (SECRETS + SERVED.replace("true", '"yes"'), 5, "true"),
        (SECRETS + SERVED.replace('"a"', '"postgres"'), 4, "postgres"),
        (TOP + "[php]\n", 3, "`root` is missing"),
        (TOP + PHP + "packages = []", 5, "it belongs at the top of the file"),
        (TOP + 'pakages = ["a2"]\n' + PHP, 3, "did you mean `packages`?"),
        (TOP + 'packages = [\n"php-gd",\n"php; rm"]\n' + PHP, 5, "Debian package name"),
        (TOP + 'url = "http://shop:99999"\n' + PHP, 3, "port 99999"),
        (TOP + 'url = "https://shop/path"\n' + PHP, 3, "https://HOST"),
        (TOP + '[php]\nroot = "/srv; autoindex on"', 4, "without blanks"),
        (TOP + '[php]\nroot = "/srv/../etc"', 4, "/var/lib/site"),
        (TOP + PHP + 'static = { "media" = "/a" }', 5, "the form /static/"),
        (TOP + PHP + "deny = ['(']", 5, "not a regular expression"),
        (TOP + "refuse = ['^POST /a']\n" + PHP, 3, "write the method first"),
        (TOP + PHP + "[php.ini]\nsession.name = 'a'", 6, "in quotes"),
        (TOP + PHP + '[mariadb]\ndatabase = "a"\nsettings = { binlog_format = "statement" }', 7, "cannot be changed"),
        ('name = "a"\nstate = ["/srv/a", "/srv/a/b"]\n' + PHP, 2, "overlaps /srv/a"),
        ('name = "a"\nstate = ["/var/lib"]\n' + PHP, 2, "cannot be state"),
        ('name = "a"\nstate = ["/var/lib/mysql"]\n' + PHP, 2, "use [mariadb]"),
        (TOP + PHP + '[redis]\n[[command]]\nname = "redis-cli"\ncommand = ["a"]', 7, "[redis] already has"),
        (TOP + PHP + "[redis]\n" + PROCESS + 'ready = "127.0.0.1:6379"', 9, "[redis] already listens"),
        ('name = "a"\nstate = ["/redis"]\n' + PHP + "[redis]", 2, "store name of [redis]"),
        (TOP + 'secrets = ["key", "key"]\n' + PHP, 3, "used twice"),
        (TOP + 'secrets = ["path"]\n' + PHP, 3, "variable PATH"),
        (TOP + 'environment = { LD_PRELOAD = "x" }\n' + PHP, 3, "the adapter sets"),
        (TOP + PHP + '[[file]]\npath = "/a"', 5, "either `content` or `source`"),
        (TOP + PHP + '[[file]]\npath = "/a"\nsource = "missing"', 7, "no file or directory"),
        (TOP + PHP + '[[file]]\npath = "/a"\nsource = "."', 7, "contains the site's secrets"),
        (TOP + PHP + '[[file]]\npath = "/tmp/a"\ncontent = ""', 6, "empty when a domain starts"),
        (TOP + PHP + '[step]\nname = "a"\nrun = "b"', 5, "double brackets"),
        (TOP + PHP + '[[command]]\nname = "a"\ncommand = "ls"', 7, 'write ["ls"]'),
        (TOP + 'reads = ["get /"]\n' + PHP, 3, "the form /path"),
        (DECLARED + NODE, 3, "cannot be combined with [node]"),
        (TOP + NODE + 'lock = "missing.json"', 6, "cannot be read"),
        (TOP + NODE + 'lock = "service.toml"', 6, "not a lock file of npm"),
        (TOP + PHP + '[replies]\nframing = ["svn"]', 6, "git"),
        (
            TOP + '[rack]\ndirectory = "/"\n[[process]]\nname = "unicorn"\ncommand = ["a"]\nready = "/run/a/b"',
            6,
            "a preset",
        ),
        (TOP + f"reads = {[f'/{number}' for number in range(33)]}\n" + PHP, 3, "more than 32 prefixes"),
        (DECLARED + PHP + PROCESS + 'ready = "127.0.0.1:80"', 10, "its own copy of the socket"),
        (DECLARED + PHP + PROCESS + 'ready = "/run/a.sock"', 10, "its own copy of the socket"),
        (DECLARED + '[http]\nsocket = "127.0.0.1:80"\n' + PROCESS + 'ready = "/run/a/a"', 6, "in the directory of"),
        (TOP + PHP + "[[periodic]]\nevery_s = 5", 5, "either `path` or `command`"),
        (TOP + PHP + '[[periodic]]\nevery_s = 5\ncommand = ["a"]', 7, "no [[command]] `a`"),
        (TOP + PHP + '[[periodic]]\nevery_s = 5\npath = "/a"\n' * 2, 8, "the same work"),
        (TOP + PHP + '[[worker]]\nname = "a"\npreset = "rq"', 5, "add [redis]"),
        (WORKER, 6, "either `preset` or `command`"),
        (WORKER + 'preset = "resque"', 8, "sidekiq"),
        (WORKER + 'preset = "celery"', 6, "needs `app`"),
        (WORKER + 'command = ["a"]', 6, "needs `queues`"),
        (WORKER + 'preset = "rq"\ntake_from = "right"', 9, "no effect with `preset`"),
        (WORKER + 'preset = "rq"\n[[worker]]\nname = "b"\npreset = "rq"', 9, "`default` is listed twice"),
        (SECRETS + SERVED + DAEMON, 6, "does not apply with serve = true"),
        ('name = "a"\nsecrets = ["front_key"]\ndisk_mib = 9999\n[nfs]\n' + DAEMON, 5, "does not apply with [nfs]"),
        (TOP + PHP + DAEMON * 2, 9, "`a` is used twice"),
        (TOP + PHP + DAEMON + PROCESS + 'ready = "/run/a/a"', 6, "a [[process]] has the name `a`"),
        (WORKER + 'preset = "rq"\n' + DAEMON, 10, "a [[worker]] has the name `a`"),
        (TOP + PHP + DAEMON.replace('"a"', '"nginx"'), 6, "a preset's process"),
        (TOP + PHP + '[[daemon]]\nname = "a"', 5, "needs a `command`"),
        (TOP + PHP + '[[daemon]]\nname = "a"\ncommand = "a b"', 7, 'write ["a", "b"]'),
        (TOP + PHP + DAEMON + "entrypoint = true", 8, "only a [container]"),
        (TOP + PHP + DAEMON + 'entrypoint = ["/entry"]', 8, "true or false"),
        (TOP + PHP + DAEMON + 'user = "33:33"', 8, "only with [container]"),
        (TOP + PHP + DAEMON + 'stop_signal = "END"', 8, "no such signal"),
        (TOP + PHP + DAEMON + 'environment = { LD_PRELOAD = "x" }', 8, "the adapter sets"),
        (TOP + PHP + DAEMON + 'environment = { A = "" }\nsecret_environment = { A = "a" }', 9, "`environment` too"),
        (TOP + "memory_mib =\N{NO-BREAK SPACE}512\n" + PHP, 3, "no-break space"),
    ],
)
def test_a_mistake_is_reported_once_with_its_line(tmp_path: Path, text: str, line: int, words: str) -> None:
    (finding,) = check_description(written(tmp_path, text))
    assert (finding.severity, finding.line) == ("error", line)
    assert words in finding.render("service.toml")


def test_all_mistakes_are_reported_at_once(tmp_path: Path) -> None:
    text = 'name = "Shop"\nmemory_mib = 1.5\nstate = ["var"]\n[php]\nroot = "/a"\ndeny = ["["]\nini = 3\n'
    with pytest.raises(ConfigError) as raised:
        load_description(written(tmp_path, text))
    assert [finding.line for finding in raised.value.findings] == [1, 2, 3, 6, 7]


def test_a_file_saved_on_windows_means_the_same(tmp_path: Path) -> None:
    text = TOP + PHP + "[[step]]\nname = 'a'\nrun = '''\ncd /\nls\n'''\n"
    expected = load_description(written(tmp_path, text))
    assert load_description(written(tmp_path, "\N{BYTE ORDER MARK}" + text.replace("\n", "\r\n"))) == expected


@pytest.mark.parametrize("sections", ['[gunicorn]\napp = "a:b"\ndirectory = "/srv"\n', PHP + DAEMON])
def test_reads_does_not_make_a_server_replaceable(tmp_path: Path, sections: str) -> None:
    path = written(tmp_path, READS + sections)
    assert [(finding.severity, finding.line) for finding in check_description(path)] == [("warning", 3)]
    description = compile_description(load_description(path))
    assert (description.keeps_server, description.read_prefixes, description.lane_directories) == (True, [], [])


def test_a_service_without_a_store_gets_a_warning(tmp_path: Path) -> None:
    path = written(tmp_path, 'name = "a"\n' + PHP)
    assert [finding.severity for finding in check_description(path)] == ["warning"]
    assert load_description(path).name == "a"


@pytest.mark.parametrize("name", template_names())
def test_a_shipped_description_is_correct_and_short(name: str) -> None:
    path = TEMPLATES / name / "service.toml"
    assert check_description(path) == []
    assert len(path.read_text().splitlines()) <= 60


def test_the_reference_documents_every_key_and_no_other() -> None:
    sections = re.findall(r"^## (.*)\n((?:(?!#).*\n)*)", REFERENCE.read_text(), re.MULTILINE)
    documented = {
        name: set(re.findall(r"^\| `(\w+)` \|", text, re.MULTILINE))
        for heading, text in sections
        for name in re.findall(r"\[(\w+)\]", heading) or [""]
    }
    expected: dict[str, set[str]] = {"": set()}
    for field in msgspec.structs.fields(ServiceDescription):
        section, _ = section_type(field)
        if section is None:
            expected[""].add(field.name)
        else:
            expected[field.name] = set(section.__struct_fields__)
    assert documented == expected


def test_a_static_server_is_refused_before_the_build(tmp_path: Path) -> None:
    shutil.copy(static_busybox(), tmp_path / "server")
    text = TOP + '[http]\nsocket = "127.0.0.1:80"\n[[file]]\npath = "/srv/server"\nsource = "server"\n'
    text += '[[process]]\nname = "my-server"\ncommand = ["./server"]\ndirectory = "/srv"\nready = "127.0.0.1:80"\n'
    (finding,) = check_description(written(tmp_path, text))
    assert (finding.severity, "/srv/server is static and not written in Go" in finding.message) == ("error", True)
    assert check_description(written(tmp_path, text + "preload = false")) == []
