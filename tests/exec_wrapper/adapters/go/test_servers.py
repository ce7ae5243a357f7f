"""A Go server gives equal results on replicas of any age, with nothing in its description."""

import hashlib
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from exec_wrapper.adapter_contract import make_context, state_parts
from exec_wrapper.adapters import offline
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.go.patching import RELEASES
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.protocol.description import Command, Description, Process
from exec_wrapper.protocol.operator_requests import COMMAND, OperatorRequest
from tests.exec_wrapper.adapters.container.conftest import Box, box  # noqa: F401
from tests.exec_wrapper.adapters.http.conftest import USER, Sites, execute, get, sites  # noqa: F401
from tests.go_releases import built
from tests.tiers import long

pytestmark = [pytest.mark.slow, pytest.mark.needs("apt-get", "dpkg-deb")]

SOURCE = Path(__file__).with_name("site.go")
PATHS = ("/clock", "/tokens", "/maps", "/goroutines", "/files", "/child", "/spin")
NEWEST = RELEASES[-1]


def describe(sites: Sites, content: bytes) -> Description:  # noqa: F811
    plain = sites.describe(periodic=[], read_prefixes=["GET /"])
    program = Path(plain.run_directory).with_name("server")
    program.write_bytes(content)
    program.chmod(0o755)
    server = Process("app", [str(program)], USER, {"ADDRESS": plain.http_address}, ready_address=plain.http_address)
    return replace(plain, processes=[server], commands=[Command("show", [str(program)], USER)])


def body(reply: bytes) -> str:
    assert reply.startswith(b"HTTP/1.1 200 "), reply
    return reply.partition(b"\r\n\r\n")[2].decode()


@pytest.mark.parametrize(
    ("minor", "options", "cgo"),
    [
        *((minor, (), False) for minor in RELEASES),
        (NEWEST, ("-buildmode=pie",), False),
        long(NEWEST, ("-buildmode=pie", "-ldflags=-s -linkmode=external"), True),
        long(NEWEST, ("-tags=netgo", "-ldflags=-s -linkmode=external -extldflags=-static"), True),
        long(RELEASES[0], ("-gcflags=all=-N -l",), True),
    ],
)
def test_replicas_of_any_age_agree(sites: Sites, minor: int, options: tuple[str, ...], cgo: bool) -> None:  # noqa: F811
    original = built(SOURCE, minor, *options, cgo=cgo).read_bytes()
    description = offline.set_up(describe(sites, original))
    (program,) = description.go_programs
    assert program.release.startswith(f"go1.{minor}.")
    assert program.original_digest == hashlib.sha256(original).hexdigest()
    assert program.digest == hashlib.sha256(Path(program.path).read_bytes()).hexdigest()
    requests = [*map(get, PATHS), get("/save?late"), OperatorRequest(COMMAND, "show", ["/tokens"]).encode()]
    initial = shutil.copytree(description.state_directory, sites.root / "initial")

    def run(restarts: bool) -> list[tuple[int, str, bytes]]:
        shutil.rmtree(description.state_directory)
        shutil.copytree(initial, description.state_directory)
        adapter, results = sites.start(description), []
        for request in requests * 2:
            if restarts:
                adapter._service.kill_application()
            context = make_context(adapter.cursor())
            outcome = adapter.execute(request, context)
            results.append((context.timestamp_us, body(outcome.reply), outcome.update))
        assert not adapter.read_prefixes
        assert Path(description.environment["NOTES"], "saved").read_text() == "late\nlate\n"
        sites.stop(adapter)
        return results

    results = run(restarts=False)
    assert run(restarts=True) == results
    first, second = (dict(zip((*PATHS, "save", "command"), results[at:], strict=False)) for at in (0, len(requests)))
    assert first["/clock"][1] == f"{first['/clock'][0]} 30ms\n"
    assert first["/spin"][1] == f"{first['/spin'][0] + 1_000_000}\n"
    assert first["/files"][1].startswith(f"{first['/files'][0] // 1_000_000} localhost 1 ")
    assert first["/child"][1].startswith(f"{first['/child'][0] // 1_000_000}\n")
    assert first["/child"][1].endswith("<nil> 0s")
    assert first["/maps"][1] == second["/maps"][1]
    assert b"late" in first["save"][2]
    tokens = [token for one in (first, second) for name in ("/tokens", "command") for token in one[name][1].split()]
    assert len(set(tokens)) == 24
