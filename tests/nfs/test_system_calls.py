"""Programs must not be able to tell a mount of the service from a local file system."""

import re
import socket
import socketserver
import struct
import threading
from contextlib import contextmanager, suppress

import pytest

from benchmarks.nfs.kernel_client import MOUNT_POINT, NEEDS, GuestError, kernel_client
from benchmarks.nfs.servers import replicated, unreplicated
from exec_wrapper.protocol.nfs.constants import NFS_PROGRAM, Procedure, Status
from replica_manager.client.nfs_client import NfsClient, over_tcp
from tests.nfs import linux_server
from tests.nfs.checker import PYTHON, SERVER_OPTIONS, check, compare_calls, compare_trees, run_on_new_mount
from tests.tiers import release

pytestmark = [pytest.mark.long, pytest.mark.needs(*NEEDS, "rpcbind")]

STATUS = slice(28, 32)
"""The place of the status in a reply with its record mark."""
ATTRIBUTES = re.compile(rb"\0{3}[\x01-\x07]\0\0..\0{3}.\0\0..\0\0...{24}\0{7}\x01.{32}", re.DOTALL)
"""Matches `fattr3`: type, mode, links, user, group, sizes and device, file system, inode number and times."""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with unreplicated(tmp_path_factory.mktemp("nfs"), options=SERVER_OPTIONS) as server:
        yield server


@pytest.fixture(scope="module")
def client(server):
    with kernel_client(server.port) as client:
        yield client


@pytest.mark.parametrize("seed", [*range(4), 2001, *map(release, range(4, 80))])
def test_system_calls_have_the_same_effects_as_on_a_local_file_system(client, seed):
    outcomes = check(client, seed)
    assert {"open ok", "stat ok", "chmod ok"} <= outcomes.keys()
    if seed == 0:
        assert {"pwrite ok", "pread ok", "rename ok", "link ok", "open EACCES", "chmod EPERM"} <= outcomes.keys()


@pytest.mark.parametrize("mode", ["spare", "pbft", release("rebft")])
def test_a_cell_behaves_like_a_local_file_system(tmp_path, mode):
    with replicated(tmp_path, mode, options=SERVER_OPTIONS) as server, kernel_client(server.port) as client:
        check(client, 102)
        with kernel_client(server.port) as other:
            exchange_files(client, other)


def wrong_error(procedure, right, wrong):
    def fault(called, reply):
        if called == procedure and reply[STATUS] == struct.pack(">I", right):
            reply[STATUS] = struct.pack(">I", wrong)

    return fault


def wrong_bit(procedure, place, bytes_min=0):
    def fault(called, reply):
        if called == procedure and reply[STATUS] == bytes(4) and len(reply) >= bytes_min:
            reply[place] ^= 1

    return fault


def wrong_name(procedure, reply):
    if procedure in (Procedure.READDIR, Procedure.READDIRPLUS):
        reply[:] = reply.replace(b"\3a b", b"\3a c")


def frozen_change_time(_, reply):
    reply[:] = ATTRIBUTES.sub(lambda found: found[0][:-8] + bytes(8), reply)


FAULTS = {
    "error": (wrong_error(Procedure.RMDIR, Status.NOTEMPTY, Status.EXIST), r"ENOTEMPTY.*\nbut NFS gives \('EEXIST'"),
    "denial": (wrong_error(Procedure.REMOVE, Status.ACCES, Status.PERM), r"EACCES.*\nbut NFS gives \('EPERM'"),
    "data": (wrong_bit(Procedure.READ, -4, bytes_min=1000), r"pread.*\nbut NFS gives"),
    "target": (wrong_bit(Procedure.READLINK, -4), r"\nbut NFS gives"),
    "right": (wrong_bit(Procedure.ACCESS, -1), r"(open|access|listdir).*\nbut NFS gives"),
    "mode": (wrong_bit(Procedure.LOOKUP, -165), r"stat.*\nbut NFS gives"),
    "name": (wrong_name, r"listdir.*\nbut NFS gives"),
    "time": (frozen_change_time, "has not advanced st_ctime_ns"),
}


@pytest.fixture(scope="module")
def deceived(server):
    """Yield a client, and a list whose last fault changes its replies."""
    faults = []
    with falsifying(server.port, lambda *reply: faults[-1](*reply)) as port, kernel_client(port) as client:
        yield client, faults


@pytest.mark.parametrize("name", FAULTS)
def test_the_checker_finds_a_planted_fault_despite_the_clients_caches(deceived, name):
    (client, faults), (fault, report) = deceived, FAULTS[name]
    faults.append(fault)
    with pytest.raises(GuestError, match=report):
        compare_calls(client, 200 + list(FAULTS).index(name), "", 5000)


def test_the_checker_finds_a_change_that_no_call_has_seen(client):
    compare_calls(client, 300, "", 200)
    run_on_new_mount(client, f"find {MOUNT_POINT}/300 -type f -exec truncate -s +1 {{}} ';' -quit")
    with pytest.raises(GuestError, match=r"ends as .*\nbut NFS gives"):
        compare_trees(client, 300)


def test_two_clients_see_each_others_closed_files(server):
    with kernel_client(server.port) as one, kernel_client(server.port) as other:
        exchange_files(one, other)


def test_opening_a_file_that_the_client_believes_it_creates_succeeds_as_on_linuxs_server(tmp_path):
    """Each case has a directory of its own, in which the client has cached that the file is missing."""
    cases = [  # the file's owner and mode, a command of user 1001, and whether it succeeds
        (1002, 0o644, "flock f true", True),
        (1001, 0o444, "flock f true", True),
        (1002, 0o622, "echo x | tee -a f", True),
        (1002, 0o644, "echo x | tee -a f", False),
        (1001, 0o444, "echo x | tee -a f", True),  # A local file system refuses this.
    ]
    with (
        replicated(tmp_path, "spare", stall_start_ms=20_000) as server,
        kernel_client(server.port) as client,
        over_tcp("127.0.0.1", server.port) as exchange,
    ):
        client.mount(options="actimeo=3600")
        client.run(linux_server.START)
        client.run(f"{PYTHON} -m tests.nfs.linux_server")
        outcomes = []
        for number, (owner, mode, command, _) in enumerate(cases):
            in_both = f"for d in {linux_server.MOUNT_POINT}/{number} {MOUNT_POINT}/{number}; do"
            client.run(f"{in_both} mkdir -m 777 $d; test ! -e $d/f; done")
            client.run(f"install -o {owner} -m {mode:o} /dev/null {linux_server.EXPORT}/{number}/f")
            other = NfsClient(exchange, uid=owner)
            other.create(other.resolve(str(number)), "f", mode)
            attempt = f"setpriv --reuid 1001 sh -c '{command}' &>/dev/null && echo True || echo False"
            outcomes.append(client.run(f"{in_both} cd $d; {attempt}; done").split())
        assert outcomes == [[str(succeeds)] * 2 for *_, succeeds in cases]


def exchange_files(writer, reader):
    """The size stays the same, so only the times tell a client that its cached copy is outdated."""
    path = f"{MOUNT_POINT}/shared"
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


@pytest.mark.parametrize(
    ("script", "local", "remote"),
    [
        ("$owner 'exec 3>f 4<f; chmod 0 f; rm f; echo kept >&3; exec 3>&-; cat <&4'", "kept", "kept"),
        ("exec 3<f; rm f; ls -A | cut -c -4", "", ".nfs"),
        (
            "mkfifo -m 666 p; $other 'exec <f; : >p; : <p; cat || echo denied' & : <p; chmod 0 f; : >p; wait",
            "x",
            "denied",
        ),
        (
            "chmod 6777 f; $owner 'truncate -s 2 f'; $other 'truncate -s 2 f || echo denied'; stat -c %a f",
            "777",
            "6777",
        ),
        (": >f; chmod 6777 f; $owner ': >f'; $other ': >f || echo denied'; stat -c %a f", "777", "6777"),
        *(
            (
                f"echo 2 >/proc/sys/vm/drop_caches; $other '{call}; test -e f; {call}' 2>&1 | sed 's/.*: //'",
                "File exists\nFile exists",
                "Operation not permitted\nFile exists",
            )
            for call in ("! link . f", "! mknod f c 60 300")
        ),
    ],
    ids=["owner", "removed", "revoked", "ftruncate", "O_TRUNC", "link", "mknod"],
)
def test_the_cases_that_are_not_generated_end_as_on_linuxs_server(client, script, local, remote):
    def run_in(root):
        users = "owner='setpriv --reuid 1001 sh -ec' other='setpriv --reuid 1002 sh -ec'"
        file = "echo x >f; chown 1001 f; chmod 666 f; dd if=f iflag=nocache count=0"
        return f"(exec 2>/dev/null; {users}; cd $(mktemp -dp {root}); chmod 777 .; {file}; {script})"

    client.run(linux_server.START)
    assert client.run(run_in(linux_server.EXPORT)).strip() == local
    mount = f"{PYTHON} -m tests.nfs.linux_server; trap 'busybox umount {linux_server.MOUNT_POINT}' EXIT"
    assert client.run(f"{mount}; {run_in(linux_server.MOUNT_POINT)}").strip() == remote
    assert run_on_new_mount(client, run_in(MOUNT_POINT)).strip() == remote


@pytest.mark.parametrize("options", ["rdirplus", "nordirplus"])
def test_a_listing_of_many_replies_has_each_name_once(client, options):
    names, directory = "seq -f %0250g 500", f"{MOUNT_POINT}/{options}"
    run_on_new_mount(client, f"mkdir {directory}; cd {directory}; {names} | xargs touch")
    run_on_new_mount(client, f"cmp <({names}) <(ls {directory}); rm -r {directory}", f"{options},rsize=8192")


@pytest.mark.parametrize("options", ["rdirplus", "nordirplus"])
def test_a_loop_that_recreates_each_file_meets_it_once(client, options):
    directory = f"{MOUNT_POINT}/loop-{options}"
    run_on_new_mount(client, f"mkdir {directory}; cd {directory}; seq -f %0250g 300 | xargs touch")
    steps = "(os.remove(one), os.mknod(one)) for one in itertools.islice(os.scandir(), 900)"
    script = f"cd {directory}; {PYTHON} -c 'import itertools, os; print(len([{steps}]), len(os.listdir()))'"
    assert run_on_new_mount(client, script, f"{options},rsize=8192").split() == ["300", "300"]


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
