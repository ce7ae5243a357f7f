"""A Go program gives equal results on all replicas, with nothing in its description."""

import hashlib
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from exec_wrapper.adapter_contract import make_context
from exec_wrapper.adapters import offline
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.go.patching import RELEASES, patch
from exec_wrapper.protocol.description import Command, Description, OutsideRule, Process
from exec_wrapper.protocol.operator_requests import COMMAND, JOB, RUN, SERVER, OperatorRequest
from exec_wrapper.protocol.wire import STRAY_CHANGE, UNLISTED_CALL
from tests.exec_wrapper.adapters.container.conftest import Box
from tests.exec_wrapper.adapters.daemons.conftest import DaemonCell
from tests.exec_wrapper.adapters.http.conftest import USER, Sites, execute, get
from tests.go_releases import SITE, built
from tests.scratch import scratch_directory
from tests.tiers import long, sample

pytestmark = [pytest.mark.slow, pytest.mark.needs("apt-get", "dpkg-deb")]

PATHS = ("/clock", "/tokens", "/maps", "/goroutines", "/files", "/child", "/spin", "/hashes", "/mapped")
PATHS += ("/select", "/garbage", "/pipes", "/own-generator", "/instants")
NEWEST = RELEASES[-1]


def describe(sites: Sites, content: bytes, **variables: str) -> Description:
    plain = sites.describe(periodic=[], keeps_server=True)
    program = Path(plain.run_directory).with_name("server")
    program.write_bytes(content)
    program.chmod(0o755)
    server = Process(
        "app", [str(program)], USER, {"ADDRESS": plain.http_address, **variables}, ready_address=plain.http_address
    )
    return replace(plain, processes=[server], commands=[Command("show", [str(program)], USER)])


def body(reply: bytes) -> str:
    assert reply.startswith(b"HTTP/1.1 200 "), reply
    return reply.partition(b"\r\n\r\n")[2].decode()


@pytest.mark.parametrize(
    ("minor", "options", "cgo"),
    [
        *sample(((minor, (), False) for minor in RELEASES), keep=[(NEWEST, (), False)]),
        long(NEWEST, ("-buildmode=pie",), False),
        long(NEWEST, ("-buildmode=pie", "-ldflags=-s -linkmode=external"), True),
        long(NEWEST, ("-tags=netgo", "-ldflags=-s -linkmode=external -extldflags=-static"), True),
        long(RELEASES[0], ("-gcflags=all=-N -l",), True),
    ],
)
def test_replicas_agree(sites: Sites, minor: int, options: tuple[str, ...], cgo: bool) -> None:
    original = built(SITE, minor, *options, cgo=cgo).read_bytes()
    description = offline.set_up(describe(sites, original))
    (program,) = description.go_programs
    assert program.release.startswith(f"go1.{minor}.")
    assert program.original_digest == hashlib.sha256(original).hexdigest()
    assert program.digest == hashlib.sha256(Path(program.path).read_bytes()).hexdigest()
    tick, command = OperatorRequest(JOB, SERVER, [RUN]), OperatorRequest(COMMAND, "show", ["/tokens"])
    requests = [*map(get, PATHS), get("/save?late"), tick.encode(), command.encode()]
    initial = shutil.copytree(description.state_directory, sites.root / "initial")

    def run() -> list[tuple[int, str, bytes]]:
        shutil.rmtree(description.state_directory)
        shutil.copytree(initial, description.state_directory)
        adapter, results = sites.start(description), []
        for request in requests * 2:
            context = make_context(adapter.cursor())
            context = context._replace(timestamp_us=context.timestamp_us + 3_000_000 * context.sequence)
            outcome = adapter.execute(request, context)
            results.append((context.timestamp_us, body(outcome.reply), outcome.update))
        assert Path(description.environment["NOTES"], "saved").read_text() == "late\n" * 2
        sites.stop(adapter)
        return results

    results = run()
    assert run() == results
    names = (*PATHS, "save", "tick", "command")
    first, second = (dict(zip(names, results[at:], strict=False)) for at in (0, len(requests)))
    assert first["/clock"][1].startswith(f"{first['/clock'][0]} 30ms ")
    assert int(first["/spin"][1]) // 1_000_000 == first["/spin"][0] // 1_000_000 + 1
    assert first["/files"][1].startswith(f"{first['/files'][0] // 1_000_000} localhost 1 ")
    assert first["/child"][1].startswith(f"{first['/child'][0] // 1_000_000}\n")
    assert first["/child"][1].endswith("<nil> 0s")
    assert first["/maps"][1] == second["/maps"][1]
    assert len(set(first["/instants"][1].split())) == 3
    assert first["/hashes"][1] == "1000"
    assert [one["/mapped"][1] for one in (first, second)] == [f"{at} function not implemented" for at in (1, 2)]
    assert b"mapped" in second["/mapped"][2]
    assert b"late" in first["tick"][2]
    assert set(first["/select"][1]) == {"a", "b"}
    tokens = [token for one in (first, second) for name in ("/tokens", "command") for token in one[name][1].split()]
    assert len(set(tokens)) == 36


@pytest.mark.long
def test_long_listings_and_long_commands_are_complete(sites: Sites) -> None:
    adapter = sites.start(
        replace(offline.set_up(describe(sites, built(SITE, NEWEST).read_bytes())), request_timeout_ms=300_000)
    )
    assert body(execute(adapter, get("/prune")).reply) == "<nil> <nil>"
    assert body(execute(adapter, get("/arguments")).reply) == "50000\n"


def test_a_server_that_is_declared_replaceable_is_refused(sites: Sites) -> None:
    with pytest.raises(StartFailed, match='server = "kept"'):
        offline.set_up(replace(describe(sites, built(SITE, NEWEST).read_bytes()), keeps_server=False))


def test_a_command_beside_another_server_gets_the_agreed_facts(sites: Sites) -> None:
    commands = describe(sites, built(SITE, NEWEST).read_bytes()).commands
    adapter = sites.start(offline.set_up(sites.describe(commands=commands)))
    context = make_context(adapter.cursor())

    def show(path: str) -> str:
        reply = adapter.execute(OperatorRequest(COMMAND, "show", [path]).encode(), context).reply
        adapter.rewind(context.sequence)
        return body(reply)

    assert show("/clock").startswith(f"{context.timestamp_us} 30ms ")
    for path in ("/tokens", "/select", "/pipes", "/files"):
        assert show(path) == show(path)


def test_a_command_that_is_not_recognized_is_refused(sites: Sites) -> None:
    commands = describe(sites, built(SITE, NEWEST).read_bytes().replace(b"Go buildinf", b"Go withheld")).commands
    with pytest.raises(StartFailed, match="is built with an unknown release"):
        offline.set_up(sites.describe(commands=commands))


def test_maps_agree_without_aes(sites: Sites) -> None:
    program = built(SITE, NEWEST).read_bytes()
    first, second = (sites.start(offline.set_up(describe(sites, program, GODEBUG="cpu.aes=off"))) for _ in range(2))
    assert execute(first, get("/maps")) == execute(second, get("/maps"))
    assert [body(execute(one, get("/hashes")).reply) for one in (first, second)] == ["1000"] * 2


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        (b"go1.%d." % NEWEST, b"go1.21.", "is built with go1.21.*knows only Go 1.22 to"),
        (b"go1.%d." % NEWEST, b"go1.%d." % (NEWEST + 1), f"is built with go1.{NEWEST + 1}"),
        (b"Go buildinf", b"Go withheld", "is built with an unknown release"),
        (b"runtime.bootstrapRand\0", b"runtime.somethingElse\0", "has a runtime without runtime.bootstrapRand"),
        (b"internal/runtime/maps.", b"internal/runtime/sets.", "has a runtime whose maps are not those of"),
    ],
)
def test_a_server_that_is_not_recognized_is_refused_and_unchanged(
    sites: Sites,
    old: bytes,
    new: bytes,
    cause: str,
) -> None:
    content = built(SITE, NEWEST).read_bytes().replace(old, new)
    description = describe(sites, content)
    with pytest.raises(StartFailed, match=cause):
        offline.set_up(description)
    assert Path(description.processes[0].command[0]).read_bytes() == content


@pytest.mark.long
def test_a_static_server_in_a_container_shares_port_80(box: Box) -> None:
    program = built(SITE, NEWEST).read_bytes()
    files = {"app/server": program, "app/helper": built(SITE, RELEASES[0]).read_bytes(), "data/tool": program}
    plain = box.describe(
        "exec /app/server", files, user="app", outside=[OutsideRule("http://a.test", ["GET"], "lookup")]
    )
    plain = replace(plain, keeps_server=True, read_prefixes=[])
    site = box.start(replace(plain, environment={"ADDRESS": "tcp::80", "NOTES": "/data"}, outside_address="127.0.0.9"))
    adapter = site.adapter
    assert [one.path for one in adapter._description.go_programs] == ["/app/helper", "/app/server", "/usr/sbin/gosu"]
    assert (box.root / "data/tool").read_bytes() == program
    context = make_context(adapter.cursor())
    assert body(adapter.execute(get("/child"), context).reply).startswith(f"{context.timestamp_us // 1_000_000}\n")
    assert body(execute(adapter, get("/client")).reply).startswith("172.17.0.1:491")
    assert "no such host" in body(execute(adapter, get("/resolve?hooks.example.org")).reply)
    assert [one.text for one in adapter.take_notices() if one.kind == UNLISTED_CALL] == ["* https://hooks.example.org/"]
    assert b"http://a.test/" in execute(adapter, get("/calls?127.0.0.9:80")).update
    assert [one for one in adapter.take_notices() if one.kind == STRAY_CHANGE] == []


@pytest.mark.long
def test_a_daemon_gives_equal_results(cell: DaemonCell) -> None:
    with scratch_directory() as directory:
        program = directory / "worker"
        program.write_bytes(patch(built(SITE, NEWEST).read_bytes()))
        program.chmod(0o755)
        cell.begin(command=["sh", "-c", f"NOTES=$DATA exec {program} work"])
        for number in range(3):
            cell.ask(f"open(os.environ['DATA'] + '/job-{number}', 'w').close()")
            cell.wait(6)
            cell.replace_replica(is_planned=True)
        done = cell.ask("open(os.environ['DATA'] + '/done').readlines()")
    assert [line.split()[0] for line in done] == ["job-0", "job-1", "job-2"]
    assert cell.void_count == 0


@pytest.mark.long
def test_arithmetic_is_that_of_a_processor_without_fused_multiply_add(sites: Sites) -> None:
    program = built(SITE, NEWEST).read_bytes()
    replies = [
        execute(sites.start(offline.set_up(describe(sites, program, **variables))), get("/arithmetic")).reply
        for variables in ({}, {"GODEBUG": "cpu.avx=off"}, {"GODEBUG": "cpu.fma=on"})
    ]
    usual, without, fused = map(body, replies)
    assert usual == without
    assert (fused != usual) == (" fma " in Path("/proc/cpuinfo").read_text())
