"""Mail and calls of a real gunicorn under the generic adapter. `Cell` fails if two replicas differ in any byte."""

import json
import logging
import shutil
import smtplib
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from urllib.parse import quote

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from exec_wrapper.adapters import offline
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import OUTSIDE_STORE, Command, Periodic, Process, Request, Step
from exec_wrapper.protocol.operator_requests import COMMAND, JOB, OperatorRequest
from exec_wrapper.protocol.wire import BACKGROUND_SKIPPED, EFFECT_ABANDONED, OUTBOX, STRAY_CHANGE, UNLISTED_CALL
from exec_wrapper.service_adapter import LANES_VARIABLE
from exec_wrapper.stores.fields import read_fields
from exec_wrapper.stores.labels import describe_update
from tests.exec_wrapper.adapters.outside.replicas import (
    ADDRESS,
    HOOK,
    HOST,
    KEY,
    LOOKUP,
    PAY,
    Cell,
    body,
    empty_cell,
    enter_namespace,
    request,
)
from tests.exec_wrapper.conftest import portable_programs
from tests.exec_wrapper.database_servers import installed_server

pytestmark = [pytest.mark.slow, pytest.mark.netns]
PAID = m.Answer(200, (), b"paid")


@pytest.fixture(scope="module")
def shared_cell(shim_library: str) -> Iterator[Cell]:
    with empty_cell(shim_library) as cell:
        warm_up = [Request("/?" + quote(f"smtp(), call('{LOOKUP}')")), Request("/?" + quote(f"call('{LOOKUP}')"))]
        cell.active = [cell.start(cell.describe()), cell.start(cell.describe(warm_up=warm_up))]
        for replica in cell.active:
            replica.limit_results(1 << 20)
        cell.run("sql('CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT, state)')")
        yield cell


@pytest.fixture
def cell(shared_cell: Cell, caplog: pytest.LogCaptureFixture) -> Iterator[Cell]:
    """Two replicas, of which one has tried to send mail and to call while it warmed up."""
    caplog.set_level(logging.INFO)
    yield shared_cell
    assert shared_cell.deliver() == []
    assert shared_cell.active[0].state() == shared_cell.active[1].state()
    assert shared_cell.notices(STRAY_CHANGE) == []
    assert "repeating request" not in "".join(record.message for record in caplog.get_records("call"))


@pytest.fixture
def new_cell(shim_library: str) -> Iterator[Cell]:
    with empty_cell(shim_library) as cell:
        yield cell


def order_and_pay(name: str) -> bytes:
    pay = f"call('{PAY}', '{name} ' + uuid.uuid4().hex)"
    return request(f"""sql("INSERT INTO orders VALUES (NULL, '{name}')"), smtp(), write('{name}', {pay})""")


def test_mail_and_webhooks_are_part_of_the_update(cell: Cell) -> None:
    assert cell.run(f"smtp(), sendmail(), call('{HOOK}', uuid.uuid4().hex)") == "(None, 0, '200 {}')"
    assert json.loads(cell.notices(OUTBOX)[-1])["waiting"] == 3
    first, second, hook = cell.deliver()
    for mail in (first, second):
        assert (mail.sender, mail.recipients) == ("shop@site.test", ["ann@home.test"])
        assert mail.data.startswith(b"From: shop@site.test\r\nTo: ann@home.test\r\nSubject: ")
    assert (hook.method, hook.url, len(hook.body)) == ("POST", HOOK, 32)
    assert json.loads(cell.notices(OUTBOX)[-1])["waiting"] == 0


def test_sendmail_queues_a_mail_unless_all_its_recipients_are_malformed(cell: Cell) -> None:
    run = "subprocess.run([sys.executable, '-IS', os.environ['SENDMAIL'], %r], input=b'text').returncode"
    assert [cell.run(run % to) for to in ("jane doe@home.test", "jane doe@home.test, ann@home.test")] == ["65", "0"]
    assert [mail.recipients for mail in cell.deliver()] == [["jane doe@home.test", "ann@home.test"]]


def test_mail_for_a_local_user_goes_to_the_log(cell: Cell, caplog: pytest.LogCaptureFixture) -> None:
    run = "subprocess.run([sys.executable, '-IS', os.environ['SENDMAIL'], *%r], input=b'job done').returncode"
    assert [cell.run(run % to) for to in (["root"], ["app"], ["ann@localhost", "ann@home.test"])] == ["0"] * 3
    assert cell.run(run % ["-f", "shop@site.test", "root", "mistyped"]) == "0"
    assert [mail.recipients for mail in cell.deliver()] == [["ann@home.test"], ["mistyped"]]
    assert "mail for 'app'" in caplog.text
    assert "job done" in caplog.text


def test_a_look_up_for_ipv6_is_no_unlisted_call(cell: Cell) -> None:
    def look_up(host: str, family: int) -> list[str]:
        program = f"import socket; socket.getaddrinfo({host!r}, 443, {family:d})"
        assert cell.run(f"subprocess.run([sys.executable, '-c', {program!r}]).returncode") == "1"
        return cell.notices(UNLISTED_CALL)

    assert look_up(HOST, socket.AF_INET6) == []
    assert look_up("other.test", socket.AF_INET) == ["* https://other.test/"]


def test_what_a_request_does_not_wait_for_belongs_to_it(cell: Cell) -> None:
    for expression in (f"call_without_waiting('{HOST}', '/hook')", "in_thread(lambda: (time.sleep(0.05), smtp()))"):
        assert cell.order(request(expression)).update
        assert len(cell.deliver()) == 1


def test_a_request_that_fails_or_is_rewound_sends_nothing(cell: Cell) -> None:
    for failure in ("os._exit(1)", "os.mkfifo(DATA / 'pipe')", "smtp(700_000), smtp(700_000)"):
        reply, update = cell.order(request(f"smtp(), {failure}"))
        assert (reply.split()[1][:1], update) == (b"5", b"")
    assert cell.run("sendmail(900_000)") == "65"
    sequence = cell.context().sequence
    assert cell.order(request("smtp()")).update
    for replica in cell.active:
        replica.rewind(sequence)
    cell.updates.pop()


def test_mail_between_requests_is_refused_and_reported(cell: Cell) -> None:
    def send() -> None:
        with smtplib.SMTP("127.0.0.1", local_hostname="timer") as client:
            client.sendmail("shop@site.test", "ann@home.test", "text")

    with pytest.raises(smtplib.SMTPDataError, match=r"451.*Only a request"):
        cell.active[0].inside(send)
    assert "tried to send mail between requests" in cell.notices(STRAY_CHANGE)[0]


def test_a_refused_call_is_logged_without_its_path(cell: Cell, caplog: pytest.LogCaptureFixture) -> None:
    def send() -> bytes:
        with socket.create_connection((ADDRESS, 80)) as connection:
            connection.sendall(b"POST /hooks/token HTTP/1.1\r\nHost: %s\r\n\r\n" % HOST.encode())
            return connection.recv(12)

    assert cell.active[0].inside(send) == b"HTTP/1.1 503"
    assert f"tried to call {HOST} between requests" in caplog.text
    assert "token" not in caplog.text + "".join(cell.notices(STRAY_CHANGE))


@pytest.mark.parametrize("name", ["redis", "outside"])
def test_a_service_keeps_its_own_mail_server_and_the_name_of_its_directory(new_cell: Cell, name: str) -> None:
    cell, usual = new_cell, new_cell.describe(leaves_smtp_port=True)
    serve = (
        "import socket; s, ready = (socket.create_server(('127.0.0.1', port)) for port in (25, 8025))\n"
        "while True: s.accept()[0].sendall(b'own')"
    )
    server = Process("mail", [sys.executable, "-IS", "-c", serve], ready_address="tcp:127.0.0.1:8025")
    stores = [replace(usual.stores[0], name=name)]
    cell.active = [cell.start(replace(usual, processes=[server, *usual.processes], stores=stores))]
    update = cell.order(request("write('page')")).update
    assert any(label.startswith(f"{name}: ") and "page" in label for label, _ in describe_update(update))
    # As in release 0.2.0, the state has this store alone.
    assert [field for field in read_fields(iter(cell.active[0].state())) if field[:1] == b"S"] == [b"S" + name.encode()]
    assert cell.run("socket.create_connection(('127.0.0.1', 25)).recv(3).decode()") == "own"
    assert json.loads(body(cell.order(OperatorRequest("outbox", "list").encode()).reply))["items"] == []
    assert cell.run("sendmail()") == "0"
    assert [mail.sender for mail in cell.deliver()] == ["shop@site.test"]


def test_a_lane_declines_mail_and_calls_and_an_idle_poll_leaves_it_alone(cell: Cell) -> None:
    replica = cell.active[0]
    cell.run("smtp(is_kept=True)")  # The shim does not see the next use of this connection.
    cell.deliver()
    replica.begin_reads()
    for expression in ("smtp()", "smtp()", "sendmail()", f"call('{LOOKUP}')"):
        assert replica.read(0, request(expression, "GET"), cell.context()) is None
    forged = replica.read(0, request("headers.append(('X-Spare-Outside', 'busy 0 0'))", "GET"), cell.context())
    assert b"x-spare" not in forged.lower()
    assert cell.order(m.encode_message(m.Message(m.LIST), cell.now_us, KEY.sign)).update == b""
    assert body(replica.read(0, request("1", "GET"), cell.context())) == "1"


def test_an_unlisted_call_fails_at_once_and_is_reported(cell: Cell) -> None:
    assert cell.run(f"call('https://{HOST}/other?key=1'), call('http://{HOST}/lookup')").count("403 unlisted-call") == 2
    assert cell.run("call('https://api.test:8443/')") == "swallowed URLError"
    expected = [f"GET https://{HOST}/other", f"GET http://{HOST}/lookup", "* https://api.test:8443/"]
    assert cell.notices(UNLISTED_CALL) == expected


def test_a_lookup_is_replayed_with_the_time_and_seed_of_its_answer(cell: Cell) -> None:
    now = "time.time(), os.urandom(32).hex()"
    parked = cell.submit(request(f"write('seen'), ({now}), cached_call('{LOOKUP}'), ({now})"))
    asked_s = cell.now_us / 1e6
    assert cell.run("(DATA / 'seen').exists(), write('other')") == "(False, None)"
    assert cell.claim(parked.id, 0).url == LOOKUP
    ended = cell.resume(parked, m.Answer(200, (), b"found"))
    _, before, answer, after = eval(body(ended.body))
    ticked_s = (round(asked_s * 1e6) + 1) / 1e6  # It has created a file.
    assert (before[0], answer, after[0]) == (ticked_s, "200 found", cell.now_us / 1e6)
    again = cell.submit(request(f"cached_call('{LOOKUP}')"))
    assert again.state == m.PARKED, "no worker may remember the answer"
    cell.claim(again.id, 0)
    assert body(cell.resume(again, m.NO_ANSWER).body) == "no answer"


def test_an_effect_holds_other_writes_until_its_request_ends(cell: Cell) -> None:
    parked = cell.submit(order_and_pay("first"))
    assert cell.claim(parked.id, 0).body.startswith(b"first ")
    for payload in (request("1"), request("write('no')", "GET"), request("smtp()", "GET")):
        assert cell.submit(payload).state == m.BUSY
    look = """sql("SELECT count(*) FROM orders WHERE state = 'first'"), (DATA / 'no').exists()"""
    assert body(cell.order(request(look, "GET")).reply) == "([(0,)], False)"
    assert cell.deliver() == []
    assert cell.resume(parked, PAID).state == m.ENDED
    assert cell.run(look + ", (DATA / 'first').read_text()") == "([(1,)], False, '200 paid')"
    assert len(cell.deliver()) == 1


def test_an_abandoned_effect_keeps_its_prefix_on_every_kind_of_replica(cell: Cell) -> None:
    parked = cell.submit(order_and_pay("second"))
    cell.claim(parked.id, 0)
    cell.now_us += 71_000_000
    sequence = cell.context().sequence
    cell.active[1].execute(request("1"), cell.context())
    cell.active[1].rewind(sequence)
    assert cell.submit(request("1")).state == m.BUSY
    assert cell.notices(EFFECT_ABANDONED) == [f"POST {PAY}"]
    look = """sql("SELECT count(*) FROM orders WHERE state = 'second'"), (DATA / 'second').exists()"""
    assert cell.run(look) == "([(1,)], False)"
    passive = cell.start(cell.describe())
    passive.apply_updates(cell.updates, cell.context().sequence - 1)
    assert passive.state() == cell.active[0].state()
    assert len(cell.deliver()) == 1


def test_a_replay_that_crashes_after_an_effect_is_abandoned(cell: Cell) -> None:
    parked = cell.submit(request(f"write('pending'), call('{PAY}', 'x'), write('late'), os._exit(1)"))
    cell.claim(parked.id, 0)
    assert b"X-Spare-Error: interrupted" in cell.resume(parked, PAID).body
    assert cell.run("(DATA / 'pending').exists(), (DATA / 'late').exists()") == "(True, False)"


def test_a_prefix_that_would_not_fit_an_update_is_refused_before_the_effect(cell: Cell) -> None:
    reply, update = cell.order(request(f"write('large', os.urandom(600_000).hex()), call('{PAY}', 'x')"))
    assert (b"X-Spare-Error: update-too-large" in reply, update) == (True, b"")


def test_only_the_gateways_key_signs_a_message(cell: Cell) -> None:
    message = m.encode_message(m.Message(m.LIST), cell.now_us, Ed25519PrivateKey.generate().sign)
    for payload in (message, m.MESSAGE_START + b"\r\n"):
        assert cell.submit(payload).state == m.REFUSED


def test_a_dump_and_a_rescue_abandon_a_parked_effect_and_an_import_keeps_the_mail(new_cell: Cell) -> None:
    cell, description = new_cell, new_cell.describe()
    cell.active = [cell.start(description)]
    parked = cell.submit(request(f"write('pending'), smtp(), call('{PAY}', 'x')"))
    cell.claim(parked.id, 0)
    cell.active[0].sync()
    cell.active[0].stop()
    found = cell.root / "found" / offline.STORES
    shutil.copytree(description.environment["DATA"], found / "data")
    shutil.copytree(Path(description.state_directory, "outside"), found / OUTSIDE_STORE)
    offline.rescue(cell.describe(), found.parent, cell.root / "rescued")
    offline.dump(description, cell.root / "dumped")
    for dump in (cell.root / "rescued", cell.root / "dumped"):
        assert (dump / "data/pending").exists()
        target = cell.describe()
        offline.load(target, dump)
        cell.active = [cell.start(target)]
        assert cell.order(request("write('next')")).update
        assert [mail.sender for mail in cell.deliver()] == ["shop@site.test"]


def test_mail_of_a_build_step_or_a_migration_is_discarded_and_reported(
    new_cell: Cell, caplog: pytest.LogCaptureFixture
) -> None:
    send = 'echo Hello | SPARE_SHIM_PAGE="$(dirname "$DATA")/run/" python3 "$SENDMAIL" %s@home.test'
    migrate = Command("migrate", ["sh", "-ec", send % "bob"])
    description = new_cell.describe(steps_before_start=[Step("welcome", send % "ann")], commands=[migrate])
    offline.set_up(description)
    offline.run_command(description, "migrate", [])
    assert [record.message for record in caplog.records if record.name == "exec_wrapper.adapters.dumps"] == [
        f"discarded a mail to {name}@home.test: only a cell can send mail" for name in ("ann", "bob")
    ]
    new_cell.active = [new_cell.start(description)]
    assert new_cell.deliver() == []


def test_the_adapter_does_not_listen_in_a_network_that_leads_somewhere(new_cell: Cell) -> None:
    def start() -> None:
        enter_namespace()
        subprocess.run(["busybox", "ip", "route", "add", "default", "dev", "lo"], check=True)
        GenericAdapter(new_cell.describe())

    with ThreadPoolExecutor(1) as thread, pytest.raises(StartFailed, match="network namespace of its own"):
        thread.submit(start).result()


def static_sendmail(arguments: list[str], text: str) -> str:
    """Return an expression that runs the `sendmail` of containers, with the expression `text` as its input."""
    command = [f"{portable_programs()}/spare-sendmail", *arguments]
    return f"subprocess.run({command}, input={text}, capture_output=True)"


@pytest.mark.long
def test_the_static_sendmail_relays_mail_refusals_and_smtp(cell: Cell) -> None:
    assert "returncode=0" in cell.run(static_sendmail(["ann@home.test"], "b'text ' * 30_000"))
    assert [mail.data.count(b"text ") for mail in cell.deliver()] == [30_000]
    assert "returncode=65, stdout=b'', stderr=b'sendmail: The mail has no" in cell.run(static_sendmail(["-t"], "b'a'"))
    assert "returncode=0, stdout=b'220 " in cell.run(static_sendmail(["-bs"], "b'QUIT' + bytes([13, 10])"))


@pytest.mark.long
def test_an_additional_lane_cannot_add_mail_to_a_write(new_cell: Cell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(LANES_VARIABLE, "2")
    cell, mark = new_cell, new_cell.root / "lane-has-tried"
    # The additional lane tries to send during its warm-up, while the first lane executes a write.
    static = static_sendmail(["ann@home.test"], "b'text'")
    is_lane = "os.environ['SPARE_SHIM_PAGE'].endswith('-1')"
    attempt = f"{is_lane} and (time.sleep(1), sendmail(), {static}, Path('{mark}').touch(), smtp())"
    cell.active = [replica := cell.start(cell.describe(warm_up=[Request("/?" + quote(attempt))]))]
    replica.begin_reads()
    replica.ready_lanes(2)
    wait = f"[time.sleep(0.05) for _ in range(400) if not Path('{mark}').exists()] and time.sleep(0.3)"
    assert cell.order(request(wait)).update == b""
    assert mark.exists()


@pytest.mark.long
def test_a_server_that_cannot_replace_its_worker_is_restarted(new_cell: Cell) -> None:
    cell = new_cell
    cell.active = [cell.start(cell.describe(replace_workers=False))]
    for _ in range(2):
        parked = cell.submit(request(f"cached_call('{LOOKUP}')"))
        cell.claim(parked.id, 0)
        assert body(cell.resume(parked, PAID).body) == "200 paid"
        cell.active[0].prepare_next_request()


@pytest.mark.db
@pytest.mark.long
@pytest.mark.parametrize("kind", ["mariadb", "postgresql"])
def test_the_prefix_has_committed_rows_and_no_open_transaction(new_cell: Cell, kind: str) -> None:
    cell, description = new_cell, new_cell.describe()
    root = Path(description.run_directory).parent
    server, store = installed_server(kind, root / "db", root / "sockets")
    client = {
        "mariadb": f"mariadb --no-defaults --skip-ssl --socket={root}/sockets/mysqld.sock -N site",
        "postgresql": f"psql -XqAt --host={root}/sockets site",
    }[kind]
    command = Command("sql", ["sh", "-c", client], "www-data")
    cell.active = [
        cell.start(replace(description, processes=[server], barrier=None, stores=[store], commands=[command]))
    ]

    def script(text: str) -> bytes:
        return OperatorRequest(COMMAND, "sql", input=text).encode()

    cell.order(script("CREATE TABLE t (id serial PRIMARY KEY, n int);"))
    pay = f"\\! curl -s --cacert {cell.root}/site.crt -d x {PAY} >/dev/null\n"
    order = script(f"INSERT INTO t (n) VALUES (1); BEGIN; INSERT INTO t (n) VALUES (2);\n{pay}COMMIT;")
    parked = cell.submit(order)
    cell.claim(parked.id, 0)
    assert cell.tell(m.ABANDON, parked.id, 0, "nonce0").state == m.ABANDONED
    cell.active[0].rewind(cell.context().sequence - 1)
    assert cell.tell(m.ABANDON, parked.id, 0, "nonce0").state == m.ABANDONED
    parked = cell.submit(order)
    cell.claim(parked.id, 0)
    assert cell.resume(parked, PAID).state == m.ENDED
    assert body(cell.order(script("SELECT id, n FROM t ORDER BY id;")).reply).replace("|", " ").split() == list(
        "113142"
    )


@pytest.mark.parametrize(("call_count", "cause"), [(1, ""), (m.CALLS_MAX + 1, "508")])
def test_a_periodic_job_that_fails_after_a_call_is_reported(new_cell: Cell, call_count: int, cause: str) -> None:
    page = Request("/?" + quote(f"[call('{LOOKUP}') for _ in range({call_count})]"))
    new_cell.active = [new_cell.start(new_cell.describe(periodic=[Periodic("refresh", 60, page)]))]
    status = new_cell.submit(OperatorRequest(JOB, "refresh").encode())
    while status.state == m.PARKED:
        new_cell.claim(status.id, status.step)
        status = new_cell.resume(status, PAID)
    assert [cause in text for text in new_cell.notices(BACKGROUND_SKIPPED)] == [True] * bool(cause)
