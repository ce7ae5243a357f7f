"""Two JVMs with different histories under the generic adapter. `Cell` fails if they differ in any byte.

SPARE_TEST_JAVA names another `java` program, to test another version.
"""

import os
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import Process, Request
from exec_wrapper.protocol.wire import STRAY_CHANGE
from images.java_agent.installation import tool_options
from tests.exec_wrapper.adapters.outside.replicas import LOOKUP, Cell, Replica, body, empty_cell
from tests.exec_wrapper.conftest import compiled_shim
from tests.java.conftest import javac
from tests.needs import need

pytestmark = [pytest.mark.long, pytest.mark.netns]
JAVA = os.environ.get("SPARE_TEST_JAVA", "java")
JARS = (
    *("/usr/share/tomcat10/bin/tomcat-juli.jar", "/usr/share/tomcat10/lib/*"),
    *("/usr/share/java/jakarta-mail.jar", "/usr/share/java/jakarta-activation.jar"),
)
ADDRESS = "tcp:127.0.0.1:8080"


def probe_command(cell: Cell, argument: str) -> list[str]:
    return [JAVA, "-cp", ":".join((str(cell.root), *JARS)), "Probe", argument]


def start(cell: Cell, agent: str | None, *history: str, **changes) -> Replica:
    description = cell.describe(http_address=ADDRESS, warm_up=[*map(Request, history)], request_timeout_ms=120_000)
    data, authority = description.environment["DATA"], description.environment["AUTHORITY"]
    variables = {"JAVA_TOOL_OPTIONS": tool_options(agent, authority, f"{data}/sessions")} if agent else {}
    command = probe_command(cell, f"{data}-tomcat")
    process = Process("java", command, environment=variables, ready_address=ADDRESS, stop_signal="SIGKILL")
    return cell.start(replace(description, processes=[process], lane_directories=[], **changes))


@pytest.fixture(scope="module")
def shared_cell(agent: str) -> Iterator[Cell]:
    need(*JARS)
    with empty_cell(compiled_shim()) as cell:
        javac("--release", "11", "-cp", ":".join(JARS), "-d", cell.root, Path(__file__).with_name("Probe.java"))
        cell.active = [start(cell, agent), start(cell, agent, "/orders", "/mail", *["/random"] * 3)]
        yield cell


@pytest.fixture
def cell(shared_cell: Cell) -> Iterator[Cell]:
    yield shared_cell
    assert shared_cell.active[0].state() == shared_cell.active[1].state()
    assert shared_cell.notices(STRAY_CHANGE) == []


def get(target: str, session: str = "") -> bytes:
    return f"GET {target} HTTP/1.1\r\nHost: site\r\nCookie: JSESSIONID={session}\r\n\r\n".encode()


def ask(cell: Cell, target: str, session: str = "") -> str:
    reply = cell.order(get(target, session)).reply
    assert reply.startswith(b"HTTP/1.1 200"), reply
    return body(reply)


def values(text: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in text.splitlines())


def test_random_values_are_equal_on_replicas_and_never_repeat(cell: Cell) -> None:
    replies = [values(ask(cell, "/random")) for _ in range(4)]
    drawn = [value for reply in replies for value in reply.values()]
    assert len(set(drawn)) == len(drawn) >= 4 * 39
    assert all(abs(float(reply["mean"]) - 0.5) < 0.005 for reply in replies)


def test_orders_and_identity_hashes_are_equal(cell: Cell) -> None:
    assert ask(cell, "/orders") == ask(cell, "/orders")


def test_replicas_differ_without_the_agent(cell: Cell) -> None:
    replicas = [start(cell, None), start(cell, None, "/random")]
    context = cell.context()._replace(sequence=replicas[0].cursor())
    cold, warm = (values(body(replica.execute(get("/random"), context).reply)) for replica in replicas)
    for replica in replicas:
        replica.stop()
    assert all(cold[name] != warm[name] for name in ("old", "new", "local", "uuid", "session", "math", "shuffle"))


def test_the_instants_of_a_kept_server_do_not_repeat(cell: Cell, agent: str) -> None:
    replicas = [start(cell, agent, keeps_server=True, read_prefixes=[]) for _ in range(2)]
    context = cell.context()._replace(sequence=replicas[0].cursor())
    first, second = (body(replica.execute(get("/instants"), context).reply) for replica in replicas)
    for replica in replicas:
        replica.stop()
    assert (first, len(set(first.split()))) == (second, 2)


def test_a_generator_with_a_seed_keeps_its_sequence(cell: Cell) -> None:
    plain = subprocess.check_output(probe_command(cell, "seeded"), env={**os.environ, "DATA": ""}, text=True)
    assert ask(cell, "/seeded") == plain


@pytest.mark.parametrize("kind", ["pool", "thread", "fork-join", "scheduled", "virtual"])
def test_work_after_the_reply_belongs_to_the_request(cell: Cell, kind: str) -> None:
    file, seen = Path(cell.active[1].description.environment["DATA"], "late"), set()
    for _ in range(2):  # The second request finds the threads of the first.
        ask(cell, f"/late?{kind}")
        seen.add(file.read_text())
    assert [text.startswith(kind) for text in seen] == [True, True]


def test_a_session_and_its_login_survive_an_undo_and_reach_a_new_replica(cell: Cell, agent: str) -> None:
    anonymous = ask(cell, "/new")
    ask(cell, "/add?tea", anonymous)
    session = ask(cell, "/login", anonymous)
    ask(cell, "/add-later?milk", session)
    context = cell.context()
    cell.active[0].execute(get("/add?undone", session), context)
    cell.active[0].rewind(context.sequence)
    cell.active.pop().stop()
    cell.active.append(start(cell, agent, "/mail"))
    cell.active[1].apply_updates(cell.updates, context.sequence - 1)
    assert ask(cell, "/show", session) == "ann [tea, milk]"
    assert ask(cell, "/show", anonymous) == ask(cell, "/show", f"../{session[:2]}/{session}") == "no session"
    ask(cell, "/logout", session)
    assert ask(cell, "/show", session) == "no session"


def test_sessions_expire_by_the_agreed_time_and_new_ones_remove_their_files(cell: Cell) -> None:
    used, *abandoned = (ask(cell, "/new") for _ in range(30))
    for _ in range(2):
        cell.now_us += 20 * 60 * 10**6
        assert ask(cell, "/show", used) == "null []"
    assert ask(cell, "/show", abandoned.pop()) == "no session"
    by_group = {session[:2]: session for session in abandoned}
    while (group := ask(cell, "/new")[:2]) not in by_group:
        pass
    names = {path.name for path in Path(cell.active[0].description.environment["DATA"]).rglob("*")}
    assert used in names
    assert by_group[group] not in names


def test_a_lane_declines_a_request_that_uses_a_session(cell: Cell) -> None:
    session = ask(cell, "/new")
    cell.active[0].begin_reads()
    assert body(cell.active[0].read(0, get("/show"), cell.context())) == "no session"
    assert cell.active[0].read(0, get("/add?tea", session), cell.context()) is None
    cell.active[0].end_reads(cell.context().sequence - 1)
    assert ask(cell, "/show", session) == "null []"


def test_mail_has_equal_ids_and_boundaries(cell: Cell) -> None:
    ask(cell, "/mail")
    (mail,) = cell.deliver()
    assert b"Thank you" in mail.data


def test_a_session_that_cannot_be_stored_fails_its_request(cell: Cell) -> None:
    session = ask(cell, "/new")
    assert b"cannot store the session attribute lock" in cell.order(get("/set-object", session)).reply
    assert b"sessionAttributeNameFilter" in cell.order(get("/set-filtered", session)).reply
    assert cell.order(get("/add-object", session)).reply.startswith(b"HTTP/1.1 502")
    assert ask(cell, "/show", session) == "null []"


@pytest.mark.parametrize("client", ["url", "client"])
def test_an_https_call_trusts_the_adapter(cell: Cell, client: str) -> None:
    parked = cell.submit(get(f"/{client}?{LOOKUP}"))
    assert cell.claim(parked.id, parked.step).url == LOOKUP
    assert body(cell.resume(parked, m.Answer(200, (), b"in stock")).body) == "in stock"
