"""A server with an event loop is awaited until it is idle, and random numbers follow the seed in every server."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.protocol.wire import STRAY_CHANGE
from tests.exec_wrapper.adapters.http.conftest import Sites, execute, get
from tests.exec_wrapper.adapters.http.event_loops import GUNICORN, UVICORN, WSGI, repeatable, start
from tests.needs import need
from tests.tiers import long
from tests.waiting import until

pytestmark = pytest.mark.slow

DEBIAN_MODULES = "/usr/lib/python3/dist-packages/"
MOJOLICIOUS = """
use Mojolicious::Lite;
get '/' => {text => 'ok'};
get '/form' => sub { shift->render(inline => '<%= csrf_field %>') };
app->start('daemon', '-m', 'production', '-l', 'http+unix://QUOTED');
"""


@pytest.fixture(scope="module", params=["asyncio", "uvloop"])
def uvicorn(request: pytest.FixtureRequest, shim_library: str) -> Iterator[GenericAdapter]:
    need(f"module:{request.param}")
    sites = Sites(shim_library)
    yield start(sites, [*UVICORN, request.param])
    sites.close()


@pytest.mark.parametrize("page", ["busy", "task", "executor"])
def test_a_request_includes_what_the_loop_does_until_it_is_idle(uvicorn: GenericAdapter, page: str) -> None:
    assert f"by-{page}".encode() in repeatable(uvicorn, f"/{page}").update


def test_a_later_write_is_a_stray_change(uvicorn: GenericAdapter) -> None:
    late = Path(uvicorn._description.environment["NOTES"], "by-timer")
    assert execute(uvicorn, get("/timer")).update == b""
    late.parent.with_name("go").touch()
    until(lambda: late.exists() and late.read_text(), "the timer has written")
    assert execute(uvicorn, get("/")).update == b""
    (text,) = [notice.text for notice in uvicorn.take_notices() if notice.kind == STRAY_CHANGE]
    assert (text.startswith("python"), text.endswith("file by-timer")) == (True, True)


@pytest.mark.needs("/usr/share/perl5/Mojolicious.pm")
def test_mojolicious_has_agreed_form_tokens(sites: Sites) -> None:
    adapter = start(sites, ["perl", "-e", MOJOLICIOUS])
    first, second = (repeatable(adapter, "/form") for _ in range(2))
    assert first.reply.partition(b"csrf_token")[2] != second.reply.partition(b"csrf_token")[2]


@pytest.mark.parametrize("server", ["sync", *map(long, ("gthread", "waitress", "puma", "unicorn", "starman"))])
def test_each_server_is_reseeded_and_only_a_synchronous_one_is_trusted(sites: Sites, server: str) -> None:
    (sites.root / "page.py").write_text(WSGI % "random.random()")
    (sites.root / "config.ru").write_text("run ->(_) { [200, {}, [rand.to_s]] }")
    (sites.root / "app.psgi").write_text("sub { [200, [], [rand]] }")
    command = {
        "unicorn": ["unicorn", "--listen=SOCKET"],
        "starman": ["starman", "--listen=SOCKET", "--workers=1"],
        "waitress": [sys.executable, "-m", "waitress", "--unix-socket=SOCKET", "page:app"],
        "puma": ["puma", "--bind=unix://SOCKET"],
    }.get(server, [*GUNICORN, "--worker-class", server])
    need(command[0])
    adapter = start(sites, command, sites.root)
    assert repeatable(adapter, "/a").reply[-12:] != repeatable(adapter, "/a").reply[-12:]
    shim, has_loop = adapter._service.shim, server in ("gthread", "waitress", "puma")
    assert (shim.may_have_loop, not shim.workers()) == (has_loop, has_loop)


@pytest.mark.long
@pytest.mark.needs(DEBIAN_MODULES + "gevent", DEBIAN_MODULES + "gunicorn")
def test_a_synchronous_worker_is_not_trusted_if_the_application_patches_it(sites: Sites) -> None:
    (sites.root / "page.py").write_text("from gevent import monkey\nmonkey.patch_all()" + WSGI % "0")
    adapter = start(sites, ["/usr/bin/python3", "-m", "gunicorn", "--bind=unix:SOCKET", "page:app"], sites.root)
    assert execute(adapter, get("/a")).reply.endswith(b"0")
    assert adapter._service.shim.may_have_loop


@pytest.mark.long
@pytest.mark.parametrize("is_set", [False, True])
def test_fixed_addresses_are_equal_in_two_processes(sites: Sites, is_set: bool) -> None:
    (sites.root / "page.py").write_text(WSGI % "[id(int), id(random)]")
    first, second = (execute(start(sites, GUNICORN, sites.root, fixed_addresses=is_set), get("/")) for _ in range(2))
    assert (first == second) == is_set
