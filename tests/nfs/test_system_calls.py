"""Programs must not be able to tell a mount of the service from a local file system."""

import socket
import socketserver
import struct
import threading
from contextlib import contextmanager, suppress

import pytest

from benchmarks.nfs.kernel_client import MOUNT_POINT, NEEDS, GuestError, kernel_client
from benchmarks.nfs.servers import unreplicated
from tests.nfs.checker import SERVER_OPTIONS, check, compare_calls, compare_trees, run_on_new_mount

pytestmark = [pytest.mark.long, pytest.mark.needs(*NEEDS)]

NFS_PROGRAM, READ, RMDIR = 100003, 6, 13
STATUS = slice(28, 32)
"""The place of the status in a reply with its record mark."""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with unreplicated(tmp_path_factory.mktemp("nfs"), options=SERVER_OPTIONS) as server:
        yield server


@pytest.fixture(scope="module")
def client(server):
    with kernel_client(server.port) as client:
        yield client


def test_system_calls_have_the_same_effects_as_on_a_local_file_system(client):
    outcomes = check(client, 0)
    assert {"pwrite ok", "pread ok", "rename ok", "link ok", "open EACCES", "chmod EPERM"} <= outcomes.keys()


def wrong_error_number(procedure, reply):
    if procedure == RMDIR and reply[STATUS] == struct.pack(">I", 66):  # NFS3ERR_NOTEMPTY
        reply[STATUS] = struct.pack(">I", 17)  # NFS3ERR_EXIST


def wrong_bit(procedure, reply):
    if procedure == READ and len(reply) > 1000:
        reply[-4] ^= 1


@pytest.mark.parametrize(
    ("fault", "seed", "report"),
    [(wrong_error_number, 200, r"ENOTEMPTY.*\nbut NFS gives \('EEXIST'"), (wrong_bit, 204, r"pread.*\nbut NFS gives")],
)
def test_the_checker_finds_a_planted_fault(server, fault, seed, report):
    with falsifying(server.port, fault) as port, kernel_client(port) as client, pytest.raises(GuestError, match=report):
        check(client, seed)


def test_the_checker_finds_a_change_that_no_call_has_seen(client):
    compare_calls(client, 300, 200)
    run_on_new_mount(client, f"find {MOUNT_POINT}/300 -type f -exec truncate -s +1 {{}} ';' -quit")
    with pytest.raises(GuestError, match=r"ends as .*\nbut NFS gives"):
        compare_trees(client, 300)


def test_two_clients_see_each_others_closed_files(server):
    """The size stays the same, so only the times tell a client that its cached copy is outdated."""
    path = f"{MOUNT_POINT}/shared"
    with kernel_client(server.port) as writer, kernel_client(server.port) as reader:
        for client in (writer, reader):
            client.mount(options="actimeo=3600")
        for turn in range(6):
            writer.run(f"echo {turn} 1<>{path}")
            assert reader.run(f"cat {path}") == f"{turn}\n"
            writer, reader = reader, writer
        writer.run(f"seq 100000 >{path}.new; mv {path}.new {path}")
        reader.run(f"seq 100000 | cmp - {path}; rm {path}")
        with pytest.raises(GuestError, match="No such file"):
            writer.run(f"cat {path}")


def test_an_open_file_outlives_its_name_and_its_permissions(client):
    """The generated calls leave this out."""
    script = "exec 3>file 4<file; chmod 0 file; rm file; echo kept >&3; exec 3>&-; cat <&4"
    command = f"cd {MOUNT_POINT}; mkdir -m 777 open; cd open; setpriv --reuid 1001 bash -ec '{script}'"
    assert run_on_new_mount(client, command) == "kept\n"


@contextmanager
def falsifying(port, fault):
    """Yield the port of a relay that lets `fault` change each NFS reply."""

    class Relay(socketserver.StreamRequestHandler):
        def handle(self):
            with (
                suppress(ConnectionError),
                socket.create_connection(("127.0.0.1", port)) as server,
                server.makefile("rb") as replies,
            ):
                while call := read_record(self.rfile):
                    server.sendall(call)
                    reply = bytearray(read_record(replies))
                    program, _, procedure = struct.unpack_from(">III", call, 16)
                    if program == NFS_PROGRAM:
                        fault(procedure, reply)
                    self.wfile.write(reply)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay) as relay:
        threading.Thread(target=relay.serve_forever).start()
        try:
            yield relay.server_address[1]
        finally:
            relay.shutdown()


def read_record(stream):
    mark = stream.read(4)
    return mark + stream.read(int.from_bytes(mark) & 0x7FFFFFFF)
