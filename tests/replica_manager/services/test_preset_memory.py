"""With its default settings, no web tier keeps an outdated copy of stored data in memory."""

from pathlib import Path

import msgspec
import pytest

from images.errors import ImageError
from images.services.compiler import compile_description
from images.services.schema import ServiceDescription
from images.services.web_presets import WEB_SECTIONS
from replica_manager.services.instance import Instance
from tests.images.conftest import BUILDER
from tests.replica_manager.services.descriptions import LOOP_PACKAGES, NODE, PHP, PROCESS, TOP
from tests.replica_manager.services.sites import CATALOG, written_site

SECTIONS = {
    "php": PHP,
    "gunicorn": '[gunicorn]\napp = "a:app"\ndirectory = "/srv"\n',
    "asgi": '[asgi]\napp = "a:app"\ndirectory = "/srv"\n',
    "rack": '[rack]\ndirectory = "/srv"\n',
    "psgi": '[psgi]\nscript = "a.pl"\ndirectory = "/srv"\n',
    "mojolicious": '[mojolicious]\nscript = "a.pl"\ndirectory = "/srv"\n',
    "node": NODE,
    "java": '[java]\njar = "/srv/a.jar"\n',
    "apache": "[apache]\n",
    "http": f'[http]\nsocket = "127.0.0.1:80"\n{PROCESS}ready = "127.0.0.1:80"\n',
    "container": '[container]\nimage = "a"\ncommand = ["a"]\nport = 80\nstop_signal = "SIGTERM"\n',
}
CALLS = '[[outside]]\nurl = "http://rates.test/"\n'
# Each reads its file when it is loaded, and writes all of it for each request.
PROGRAMS = {
    "gunicorn": (
        "a.py",
        """
import pathlib
file = pathlib.Path("/var/lib/shop/records")
records = [file.read_text() if file.exists() else ""]
def app(request, start):
    records.append(request["PATH_INFO"])
    file.write_text("".join(records))
    start("200 OK", [])
    return [file.read_bytes()]
""",
    ),
    "rack": (
        "config.ru",
        """
file = "/var/lib/shop/records"
records = File.exist?(file) ? File.read(file) : ""
run(lambda { |request| File.write(file, records += request["PATH_INFO"]); [200, {}, [records]] })
""",
    ),
    "psgi": (
        "a.pl",
        """
my $file = "/var/lib/shop/records";
my $records = -e $file ? do { open my $in, "<", $file; <$in> } : "";
sub { open my $out, ">", $file; print $out ($records .= $_[0]{PATH_INFO}); close $out; [200, [], [$records]] }
""",
    ),
}
PACKAGES = {
    "gunicorn": "",
    "rack": 'packages = ["apache2-bin", "media-types", "nginx-light", "nodejs", "node-uuid", "unicorn"]\n',
    "psgi": LOOP_PACKAGES,
}


@pytest.mark.parametrize("rules", ["", CALLS], ids=["plain", "with calls"])
@pytest.mark.parametrize("section", WEB_SECTIONS)
def test_every_process_that_may_remember_state_is_replaced(section: str, rules: str) -> None:
    service = msgspec.toml.decode(TOP + SECTIONS[section] + rules, type=ServiceDescription)
    processes = compile_description(service).processes
    assert [one.name for one in processes if one.is_stateless] in ([], ["nginx"])


@pytest.mark.parametrize("section", WEB_SECTIONS)
def test_a_server_is_kept_unless_it_is_known_to_remember_nothing(section: str) -> None:
    def is_kept(top: str = "", sections: str = "") -> bool:
        text = TOP + top + SECTIONS[section] + sections
        return compile_description(msgspec.toml.decode(text, type=ServiceDescription)).keeps_server

    assert is_kept() == (section not in ("php", "apache"))
    assert is_kept(sections='[[daemon]]\nname = "jobs"\ncommand = ["jobs"]\n')
    assert is_kept('server = "kept"\n')
    assert not is_kept('server = "replaceable"\n')
    assert is_kept('reads = ["/"]\n') == is_kept()
    assert is_kept('reads = ["/"]\n', '[[daemon]]\nname = "jobs"\ncommand = ["jobs"]\n')


@pytest.mark.parametrize(
    ("text", "is_kept"),
    [
        ('[apache]\nmodules = ["dav", "dav_fs"]', False),
        ('[apache]\nmodules = ["dav", "wsgi"]', True),
        ('[apache]\nserver_config = "loadmodule perl_module /a.so"', True),
        ('[apache]\nconfig = "RewriteMap a prg:/a"', True),
        ('[php]\nroot = "/srv"\nini = { "apc.enabled" = "Off" }', False),
        ('[php]\nroot = "/srv"\nini = { "apc.enabled" = true }', True),
    ],
)
def test_php_and_apache_are_kept_if_a_setting_gives_them_memory(text: str, is_kept: bool) -> None:
    assert msgspec.toml.decode(TOP + text, type=ServiceDescription).is_kept == is_kept


def test_unicorn_gets_the_only_stop_signal_after_which_its_worker_runs_at_exit() -> None:
    service = msgspec.toml.decode(TOP + SECTIONS["rack"], type=ServiceDescription)
    assert [one.stop_signal for one in compile_description(service).processes if one.name == "unicorn"] == ["SIGQUIT"]


def built(directory: Path, preset: str, top: str, code: str) -> str:
    name = PROGRAMS[preset][0]
    (directory / name).write_text(code)
    file = f'[[file]]\npath = "/srv/{name}"\nsource = "{name}"\n'
    return written_site(directory, TOP + top + PACKAGES[preset] + SECTIONS[preset] + file).build(CATALOG)


@pytest.mark.long
@pytest.mark.netns
@pytest.mark.needs(*BUILDER)
@pytest.mark.parametrize("preset", PROGRAMS)
def test_a_replica_that_has_applied_updates_goes_on_like_the_one_that_made_them(tmp_path: Path, preset) -> None:
    image = built(tmp_path, preset, 'server = "replaceable"\n', PROGRAMS[preset][1])
    a, b, c = (b"GET /%c HTTP/1.1\r\nHost: localhost\r\n\r\n" % name for name in b"abc")
    with Instance(CATALOG, image) as first, Instance(CATALOG, image) as second:
        active, passive = first.start().connect(), second.start().connect()
        passive.apply([(done.sequence, done.update) for done in map(active.execute, (a, b))])
        kept, restarted = (wrapper.execute(c, 1_900_000_000 * 10**6, bytes(32)) for wrapper in (active, passive))
    assert restarted.reply.endswith(b"\r\n/a/b/c")
    assert restarted == kept


@pytest.mark.long
@pytest.mark.netns
@pytest.mark.needs(*BUILDER)
@pytest.mark.parametrize("preset", PROGRAMS)
def test_an_application_that_does_not_load_fails_the_build(tmp_path: Path, preset: str) -> None:
    with pytest.raises(ImageError, match="exited before it") as raised:
        built(tmp_path, preset, "", "no_such_name();")
    assert "no_such_name" in raised.value.hint
