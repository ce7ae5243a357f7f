"""A write that no store would see fails its request, although the site swallows every error."""

import errno
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from exec_wrapper.adapter_contract import state_parts
from exec_wrapper.protocol.wire import UNREPLICATED_FILE
from tests.exec_wrapper.adapters.http.lanes import body, running

pytestmark = [pytest.mark.slow, pytest.mark.needs("root")]

REFUSED = b"X-Spare-Error: unreplicated-write"
LIBC = "ctypes.CDLL(None, use_errno=True)"
MMAP = "__import__('mmap').mmap"


@pytest.fixture(scope="module")
def top():
    with tempfile.TemporaryDirectory(prefix="spare-test-", dir="/var/lib") as name:  # Not a place for temporary files.
        source = Path(__file__).with_name("changing.c")
        subprocess.run(["gcc", "-static", "-o", f"{name}/changing", source], check=True)
        yield Path(name)


@pytest.fixture(scope="module")
def site(shim_library, top):
    with running(shim_library, excluded_paths=[f"{top}/out/*.png"]) as site:
        yield site


@pytest.fixture
def out(top):
    shutil.rmtree(top / "out", ignore_errors=True)
    for name in ("cache", "logs", "folder"):
        (top / "out" / name).mkdir(parents=True)
    for name in ("old", "app.log", "audit.log", "000003.log"):
        (top / "out" / name).write_text("old")
    return top / "out"


def content(out):
    return {path: path.is_file() and path.read_bytes() for path in out.rglob("*")}


def execute(site, out, expression):
    return site.execute(f"(lambda out: {expression})(Path('{out}'))")


def test_data_outside_the_stores_is_refused_and_leaves_no_trace(site, out):
    before = content(out), state_parts(site.adapter)
    for change in (
        "(out / 'new').write_text('x')",
        "(out / 'upload.log').write_text('x')",
        "(out / 'upload.lock').write_text('x' * 99)",
        "(out / 'new').symlink_to('old')",
        "(out / 'new').hardlink_to(out / 'old')",
        "(out / 'cache/a').write_text('x'), (out / 'cache/a').rename(out / 'new')",
        "(out / 'cache/a').write_text('x'), (out / 'cache/a').rename(out / 'old')",
        "(out / 'old').write_text('x')",
        "(out / 'old').unlink()",
        "(out / 'old').rename(out / 'cache/a')",
        "(out / 'folder').rename(out / 'other')",
        "(out / 'audit.log').open('a').write('x')",
        "(out / '000003.log').open('a').write('x')",
        "os.write(os.open(out / 'old', os.O_RDWR), b'x')",
        "os.truncate(out / 'old', 0)",
        f"{MMAP}(os.open(out / 'old', os.O_RDWR), 0).write(b'x')",
        f"{LIBC}.fopen(bytes(out / 'old'), b'w')",
        "sqlite3.connect(out / 'new.db').executescript('CREATE TABLE t (a)')",
        "[(out / f'{n}').touch() for n in range(500)]",
    ):
        reply, update = execute(site, out, f"((notes / 'half').touch(), {change})")
        assert (REFUSED in reply, update) == (True, b""), change
        (out / "cache/a").unlink(missing_ok=True)
        assert (content(out), state_parts(site.adapter)) == before, change
    assert b"`state` nor `state_exclude`" in reply
    paths = [text for kind, text in site.adapter.take_notices() if kind == UNREPLICATED_FILE]
    assert paths[0] == f"{out}/new"


def test_logs_caches_locks_and_temporary_files_are_allowed(site, out):
    for change in (
        "(out / 'app.log').open('a').write('x')",
        "(out / 'app.log').rename(out / 'app.log.1')",
        "(out / 'debug.log').open('a').write('x')",
        "(out / 'logs/today.txt').write_text('x')",
        "(out / 'cache/page').write_text('x')",
        "(out / 'small.png').write_text('x')",
        "(out / 'job.lock').write_text('123')",
        "(out / 'job.lock').unlink()",
        "(out / 'brief').write_text('x'), (out / 'brief').write_text('y'), (out / 'brief').unlink()",
        "(out / 'brief').write_text('x'), __import__('shutil').move(out / 'brief', notes)",
        "os.read(os.open(out / 'old', os.O_RDWR), 1)",
        "os.write(2, b'to the console\\n')",
    ):
        reply = execute(site, out, f"({change})").reply
        assert (reply[:12], b"swallowed" in reply) == (b"HTTP/1.1 200", False), change


def test_a_read_is_declined(site, out):
    before = content(out)
    assert site.read(f"Path('{out}/new').write_text('x')") == [None]
    assert content(out) == before


def test_a_shared_mapping_cannot_become_writable(site, out):
    site.execute("(notes / 'mapped').write_bytes(b'a')")
    mapping = "libc.mmap(0, 1, 1, 1, os.open(notes / 'mapped', os.O_RDWR), 0)"
    protect = f"libc.mprotect(ctypes.c_long({mapping}), 1, 3)"
    reply = site.execute(f"(lambda libc: setattr(libc.mmap, 'restype', ctypes.c_long) or {protect})({LIBC})").reply
    assert b"X-Spare-Error: unsupported-change" in reply


def test_a_mapped_file_that_is_moved_into_a_store_is_followed(shim_library):
    with running(shim_library) as site:
        path = "ROOT / 'scratch/file'"
        site.execute(f"({path}).write_bytes(b'a'), kept.update(file={MMAP}(os.open({path}, os.O_RDWR), 0))")
        assert site.execute(f"({path}).rename(notes / 'moved')").update
        assert b"moved" in site.execute("kept['file'].write(b'b')").update


def test_asynchronous_io_is_unavailable(site, top):
    reply = site.execute(f"__import__('subprocess').call(['{top}/changing', 'aio', ''])").reply
    assert body(reply) == str(errno.ENOSYS)


@pytest.mark.long
def test_the_supervisor_guards_a_static_program(shim_library, top, out):
    before = content(out)
    with running(shim_library, settle_ms=1000) as site:

        def run(words):
            return site.execute(f"__import__('subprocess').call('{top}/changing {words}'.split(), cwd='{out}')").reply

        for words in ("create new", "create old", "append old", "write old", "remove old", "rename old cache/a"):
            assert (REFUSED in run(words), content(out)) == (True, before), words
        assert b"X-Spare-Error: unsupported-change" in run("protect old")
        for words in ("create cache/a", "append debug.log", "rename debug.log debug.log.1", "remove cache/a"):
            assert body(run(words)) == "0", words
