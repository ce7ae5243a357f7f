"""An NFS cell of child processes with its proxy: when the proxy signs, and that clients notice no difference."""

import os
import re
import shutil
import signal
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import pytest

from benchmarks.harness import cell as harness
from benchmarks.nfs import servers
from benchmarks.nfs.servers import ReplicatedServer, replicated
from exec_wrapper.protocol import checked_requests as checked
from images.programs import add_program
from images.services.front_key import public_half, signing_keys
from images.services.secrets import create_secret
from replica_manager.client.nfs_client import NfsClient, RpcError, over_tcp
from replica_manager.config.member_addresses import framed_address
from replica_manager.deploy.machine.cell import kill_and_wait
from replica_manager.protocol import framed_messages as framed
from replica_manager.protocol.front_sessions import Opening
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.version import CHECKED_REQUESTS_SINCE
from replica_manager.server.storage.clean_stop import LOG
from tests.operations.live_cell import REPOSITORY
from tests.upgrade.recordings import unpack_program
from tests.vm.vm_cell import require_equal_states, run_spare
from tests.waiting import BOOT_TIMEOUT_S, TIMEOUT_S, until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
PATIENT = {"stall_start_ms": 20_000}
ALARMS = ("vote_diverged", "read_disputed", "domain_suspected", "internal_error", "client_rejected")
_numbers = count()


def with_cell_file(monkeypatch: pytest.MonkeyPatch, change: Callable[[str], str]) -> None:
    monkeypatch.setattr(harness, "cell_text", lambda plan, usual=harness.cell_text: change(usual(plan)))


def write_and_read(server: ReplicatedServer) -> bytes:
    content = b"content %06d" % next(_numbers)
    with over_tcp("127.0.0.1", server.port) as exchange:
        (client := NfsClient(exchange)).write_file("file", content)
        assert client.read_file("file") == content
    return content


def is_logged(server: ReplicatedServer, pattern: bytes) -> bool:
    files = [
        file for number in server.cell.servers for file in server.cell.paths.state("server", number).glob(f"{LOG}*")
    ]
    return any(re.search(pattern, file.read_bytes(), re.DOTALL) for file in files)


def writes_unsigned(server: ReplicatedServer) -> bool:
    """Whether a new write is in the log with a mark, and with 0 signatures."""
    content = write_and_read(server)
    return is_logged(server, re.escape(checked.WRITE_PREFIX) + rb".{64}W\0.{1,200}" + content)


def has_image_answered(server: ReplicatedServer, number: int) -> bool:
    """Whether a server has its image's answer about the key. Only then does it refuse another key for good."""
    with socket.create_connection(framed_address(server.cell.config, number), TIMEOUT_S) as line:

        def ask(message: framed.ToServer) -> framed.Reply:
            line.sendall(framed.encode(message))
            size = int.from_bytes(line.recv(framed.LENGTH_BYTES, socket.MSG_WAITALL))
            return framed.decode_to_client(line.recv(size, socket.MSG_WAITALL))

        opening = Opening(signing_keys(b"another key"))
        session = opening.finish(ask(framed.Request(framed.OPEN_SESSION, 0, checked.PREFIX + opening.data)).payload)
        return ask(session.authenticate(framed.Request(bytes(24), 1, session.read_mark))).outcome == Outcome.MALFORMED


def wait_for_answers(server: ReplicatedServer) -> None:
    """Wait until the servers' offers no longer change."""
    question = re.escape(checked.KEY_QUESTION)
    until(lambda: write_and_read(server) and is_logged(server, question), "a server has asked the image for its key")
    until(lambda: all(has_image_answered(server, number) for number in server.cell.servers), "the image has answered")


def use_new_proxy(server: ReplicatedServer) -> None:
    """Restart the proxy, and use it. It opens a session, asks for the offer, and follows that from its third call."""
    server.restart_front()
    for _ in range(3):
        write_and_read(server)


def stop_and_count(server: ReplicatedServer) -> tuple[int, int]:
    """Return how many requests the proxy has had answered, and how many it has not signed."""
    os.kill(server.pid, signal.SIGTERM)
    until(lambda: "stopped: " in server.log.read_text(), "the proxy has stopped")
    summary = server.log.read_text().rpartition("stopped: ")[2]
    unsigned = re.search(r"(\d+) requests without a signature", summary)
    return int(summary.split()[0]), int(unsigned[1]) if unsigned else 0


def require_refusal(server: ReplicatedServer) -> None:
    """Restart the proxy, whose key is now a wrong one."""
    server.restart_front()
    for _ in range(3):
        with pytest.raises(RpcError):
            write_and_read(server)
    assert "the cell refuses this proxy" in server.log.read_text()
    assert stop_and_count(server)[1] == 0


@pytest.mark.long
def test_the_proxy_stops_signing_and_its_writes_survive_a_crash_and_a_restart(tmp_path: Path) -> None:
    with replicated(tmp_path, "spare", **PATIENT) as server:
        cell = server.cell
        until(lambda: writes_unsigned(server), "the proxy no longer signs")
        reads, delivered = cell.status(0)["reads"], cell.status(0)["delivered"]
        with over_tcp("127.0.0.1", server.port) as exchange:
            client = NfsClient(exchange)
            for _ in range(500):
                client.getattr(client.root)
        assert cell.status(0)["delivered"] - delivered < 250, f"checked reads bypass the log: {reads}"
        for number in cell.servers:
            kill_and_wait([cell.manager_process(number)])
            write_and_read(server)
            cell.start_member("server", number)
            cell.wait_until_whole()
        until(lambda: writes_unsigned(server), "the proxy no longer signs")
        content = write_and_read(server)
        kill_and_wait(cell.processes())
        cell.up()
        with over_tcp("127.0.0.1", server.port) as exchange:
            assert NfsClient(exchange).read_file("file") == content
        require_equal_states(cell)
        assert cell.events(*ALARMS) == []
        answered, unsigned = stop_and_count(server)
        assert unsigned > 500 > answered - unsigned


def test_n2_a_proxy_with_another_front_key_is_refused(tmp_path: Path) -> None:
    with replicated(tmp_path, "spare", **PATIENT) as server:
        until(lambda: writes_unsigned(server), "the proxy no longer signs")
        (tmp_path / "secrets/front_key").write_text("another key\n")
        require_refusal(server)


@pytest.mark.long
def test_a_drill_falsifies_the_reply_to_a_checked_request(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with_cell_file(monkeypatch, lambda text: f"{text}\n[drills]\nenabled = true\n")
    with replicated(tmp_path, "spare", **PATIENT) as server, ThreadPoolExecutor(1) as thread:
        until(lambda: writes_unsigned(server), "the proxy no longer signs")
        drill = thread.submit(run_spare, server.cell, "drill", "lie", "--yes")
        until(lambda: write_and_read(server) and drill.done(), "the drill has ended")
        drill.result()
        assert server.cell.events("drill_injected")


@pytest.mark.long
@pytest.mark.parametrize("reason", ["older wrapper", "recording", "pbft"])
def test_the_proxy_keeps_signing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reason: str) -> None:
    if reason == "older wrapper":
        program, usual = unpack_program(CHECKED_REQUESTS_SINCE - 1, tmp_path / "release"), servers.python_command
        monkeypatch.setattr(servers, "python_command", lambda *words: ["env", f"PYTHONPATH={program}", *usual(*words)])
    elif reason == "recording":
        with_cell_file(monkeypatch, lambda text: text.replace("[service]\n", '[service]\nrecord = "recording"\n'))
    with replicated(tmp_path / "cell", "pbft" if reason == "pbft" else "spare", **PATIENT) as server:
        if reason == "older wrapper":
            wait_for_answers(server)
        elif reason == "recording":
            until(lambda: server.cell.status_of(0).version.cell >= CHECKED_REQUESTS_SINCE, "the version is raised")
        use_new_proxy(server)
        assert stop_and_count(server)[1] == 0
        assert is_logged(server, re.escape(checked.KEY_QUESTION)) == (reason == "older wrapper")
        assert not is_logged(server, re.escape(checked.PREFIX))
        assert server.cell.events(*ALARMS) == []


@pytest.mark.long
def test_n4_a_strict_cell_with_an_archive_signs_its_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with_cell_file(monkeypatch, lambda text: f'{text}\n[backup]\nrepository = "{tmp_path}/repository"\n')
    with replicated(tmp_path / "cell", "spare", **PATIENT) as server:
        wait_for_answers(server)
        use_new_proxy(server)
        assert not writes_unsigned(server)
        assert stop_and_count(server)[1] > 0, "its reads need no signature"


@pytest.mark.long
def test_n3_roll_outs_to_an_older_release_and_to_a_new_key_fail_no_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The images are programs: a release's wrapper, and the public key."""
    catalog, secret = tmp_path / "images", tmp_path / "cell/secrets/front_key"
    older = unpack_program(CHECKED_REQUESTS_SINCE - 1, tmp_path / "release")

    def add_image(release: Path) -> None:
        shutil.rmtree(source := tmp_path / "source", ignore_errors=True)
        shutil.copytree(release / "exec_wrapper", source / "exec_wrapper", ignore=shutil.ignore_patterns("__pycache__"))
        (source / "front_key.pub").write_bytes(public_half(secret.read_bytes()))
        add_program(catalog, "files", source)

    def with_images(text: str) -> str:
        text = text.replace(str(tmp_path / "cell/front_key.pub"), "{program}/front_key.pub")
        text = text.replace("command = [", 'image = "files"\ncommand = ["env", "PYTHONPATH={program}", ')
        return text.replace("[hypervisor]\n", f'[recovery]\nproving_votes = 5\n[hypervisor]\nimage_dir = "{catalog}"\n')

    def roll_out(release: Path) -> None:
        add_image(release)
        rolling = thread.submit(run_spare, server.cell, "image", "roll", "--yes")
        until(lambda: write_and_read(server) and rolling.done(), "the roll-out has ended", BOOT_TIMEOUT_S)
        rolling.result()

    catalog.mkdir()
    create_secret(secret.parent, secret.name)
    former = secret.read_bytes()
    add_image(REPOSITORY)
    with_cell_file(monkeypatch, with_images)
    with replicated(tmp_path / "cell", "spare", **PATIENT) as server, ThreadPoolExecutor(1) as thread:
        until(lambda: writes_unsigned(server), "the proxy no longer signs")
        roll_out(older)
        wait_for_answers(server)
        use_new_proxy(server)
        assert not writes_unsigned(server)
        run_spare(server.cell, "keys", "front", "rotate")
        server.restart_front()
        roll_out(REPOSITORY)
        until(lambda: writes_unsigned(server), "the proxy no longer signs with both keys")
        run_spare(server.cell, "keys", "front", "finish", "--yes")
        server.restart_front()
        until(lambda: writes_unsigned(server), "the proxy no longer signs with the new key")
        require_equal_states(server.cell)
        assert server.cell.events(*ALARMS) == []
        secret.write_bytes(former)
        require_refusal(server)
