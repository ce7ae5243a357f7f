"""A write that no store would see fails its request, although the site swallows every error."""

import errno
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from exec_wrapper.adapter_contract import make_context, state_parts
from exec_wrapper.protocol.wire import UNREPLICATED_FILE
from exec_wrapper.service_adapter import SequencedUpdate
from tests.exec_wrapper.adapters.http.conftest import get
from tests.exec_wrapper.adapters.http.event_loops import GUNICORN, WSGI, start
from tests.exec_wrapper.adapters.http.lanes import LANES, body, running
from tests.tiers import long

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
    with running(shim_library, excluded_paths=[f"{top}/out/*.png", f"{top}/out/cache/*.php"]) as site:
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
        "(out / 'logs/diary.json').write_text('x')",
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
        "(out / 'logs/today.txt').open('a').write('x')",
        "(out / 'logs/today.txt').rename(out / 'logs/yesterday.txt')",
        "(out / 'logs/app.log.1.gz').write_text('x')",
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


def run_on(site, out, name, expression):
    names = "path, libc=__import__('ctypes').CDLL(None)"
    return execute(site, out, f"(lambda {names}: ({expression}))(out / 'cache/{name}')").reply


@pytest.mark.parametrize(
    "piece",
    [
        "open(path, 'a').write('b')",
        "open(path, 'a+').write('b')",
        "libc.fopen(bytes(path), b'ab')",
        "(file := open(path, 'r+')).seek(1), file.write('b'), file.close()",
        "libc.fopen(bytes(path), b'a+')",
        "os.pwrite(os.open(path, os.O_RDWR), b'b', 1)",
        "os.lseek(file := os.open(path, os.O_RDWR), 1, 0), os.sendfile(file, os.open(out / 'old', os.O_RDONLY), 0, 1)",
    ],
)
def test_a_file_that_several_requests_build_is_no_cache(site, out, piece):
    assert run_on(site, out, "upload.part", f"path.write_text('a'), {piece}").startswith(b"HTTP/1.1 200")
    site.adapter.take_notices()
    assert REFUSED in run_on(site, out, "upload.part", piece)
    assert (UNREPLICATED_FILE, f"{out}/cache/upload.part") in site.adapter.take_notices()


def test_a_later_request_may_rewrite_a_cache_and_add_to_a_database_or_a_log(site, out):
    insert = "sqlite3.connect(path).executescript('CREATE TABLE IF NOT EXISTS t (x); INSERT INTO t VALUES (1)')"
    for name, change in {
        "appending": "(file := open(path, 'ab', 0)).truncate(0), file.write(b'a'), file.write(b'b')",
        "overwriting": "os.write(file := os.open(path, os.O_RDWR | os.O_CREAT), b'a'), os.write(file, b'b')",
        "locked": "path.exists() or path.write_text('a'), open(path, 'a').close()",
        "log.txt": "open(path, 'a').write('a')",
        "server.out": "open(path, 'a').write('a')",
        "rows.sqlite": insert,
    }.items():
        for _ in range(2):
            reply = run_on(site, out, name, change)
            assert (reply[:12], b"swallowed" in reply) == (b"HTTP/1.1 200", False), name


def cached(out):
    return sorted(path.name for path in (out / "cache").iterdir())


def test_a_cache_does_not_outlive_the_state_that_it_describes(site, out):
    for name in ("shipped", "rewritten"):
        (out / "cache" / name).write_text("old")
    execute(site, out, "((out / 'cache/earlier').touch(), (out / 'cache/excluded.php').write_text('x'))")
    writes = "(notes / 'undone').touch(), (out / 'cache/undone').mkdir(), (out / 'cache/rewritten').write_text('x')"
    assert REFUSED in execute(site, out, f"({writes}, (out / 'new').touch())").reply
    assert cached(out) == ["earlier", "excluded.php", "shipped"]
    sequence = site.adapter.cursor()
    update = site.execute("(notes / 'applied').write_text(str(os.urandom(8)))").update
    site.adapter.rewind(sequence)
    assert body(execute(site, out, "(out / 'cache/earlier').exists()").reply) == "False"
    execute(site, out, "(out / 'cache/later').write_text('x')")
    sequence = site.adapter.cursor()
    site.adapter.apply_updates([SequencedUpdate(sequence, update)], sequence)
    assert body(execute(site, out, "os.listdir(out / 'cache')").reply) == "['excluded.php', 'shipped']"


@pytest.mark.netns
def test_an_additional_lane_keeps_no_cache_that_a_write_could_not_correct(shim_library):
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name, running(shim_library, private=[name]) as site:
        visit = f"(os.listdir('{name}'), Path('{name}/page').write_text('x'))[0]"
        site.read_in_every_lane(visit)
        assert [body(reply) for reply in site.read_in_every_lane(visit)] == ["['page']", "[]"]


@pytest.mark.netns
def test_reads_stay_in_the_first_lane_while_it_has_a_file_from_a_write(shim_library):
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name, running(shim_library, private=[name]) as site:
        site.read_in_every_lane("1")
        site.execute(f"Path('{name}/upload').write_text('x')")
        replies = site.read(*[f"os.listdir('{name}')"] * LANES)
        assert [body(reply) for reply in replies] == ["['upload']"] * LANES
        assert site.adapter.ready_lanes(LANES) == 1
        site.execute(f"os.remove('{name}/upload')")
        site.read("1")
        assert site.adapter.ready_lanes(LANES) == LANES


def test_an_undo_that_removes_the_version_of_a_cache_removes_its_entries(site, out):
    execute(site, out, "((out / 'cache/page-0').write_text('outdated'), (out / 'cache/version').write_text('1'))")
    assert REFUSED in execute(site, out, "((out / 'cache/version').write_text('2'), (out / 'new').touch())").reply
    assert cached(out) == []


def test_an_undo_removes_a_page_that_is_named_like_a_log(site, out):
    writes = "open(out / 'cache/log-in.html', 'w'), open(out / 'cache/log.txt', 'a'), open(out / 'cache/app.log', 'w')"
    assert REFUSED in execute(site, out, f"({writes}, (out / 'new').touch())").reply
    assert cached(out) == ["app.log", "log.txt"]


def test_an_undo_removes_a_cache_even_if_no_store_has_changed_but_spares_a_refused_file(site, out):
    (out / "cache/sess_1").write_text("old")
    assert REFUSED in execute(site, out, "((out / 'cache/a').touch(), (out / 'cache/sess_1').write_text('x'))").reply
    assert cached(out) == ["sess_1"]


def test_a_read_is_declined(site, out):
    before = content(out)
    assert site.read(f"Path('{out}/new').write_text('x')") == [None]
    assert content(out) == before


@pytest.mark.parametrize("is_moved", [False, True])
def test_a_shared_mapping_cannot_become_writable(site, out, is_moved):
    site.execute("(notes / 'mapped').write_bytes(b'a')")
    mapping = "libc.mmap(0, 1, 1, 1, os.open(notes / 'mapped', os.O_RDWR), 0)"
    if is_moved:
        mapping = f"libc.mremap(ctypes.c_long({mapping}), 1, 1, 3, ctypes.c_long(1 << 40)) * 0 + (1 << 40)"
    protect = f"libc.mprotect(ctypes.c_long({mapping}), 1, 3)"
    reply = site.execute(f"(lambda libc: setattr(libc.mmap, 'restype', ctypes.c_long) or {protect})({LIBC})").reply
    assert b"X-Spare-Error: unsupported-change" in reply


def test_a_mapped_file_that_is_moved_into_a_store_is_followed(shim_library):
    with running(shim_library) as site:
        path = "ROOT / 'scratch/file'"
        site.execute(f"({path}).write_bytes(b'a'), kept.update(file={MMAP}(os.open({path}, os.O_RDWR), 0))")
        assert site.execute(f"({path}).rename(notes / 'moved')").update
        assert b"moved" in site.execute("kept['file'].write(b'b')").update


@pytest.mark.parametrize(
    ("name", "stays", "is_refused"), [("old", True, True), ("old", False, False), ("cache/a", True, False)]
)
@pytest.mark.parametrize("is_kept", [False, long(True)])
def test_a_mapping_that_the_start_leaves_outside_the_stores_is_refused(sites, out, name, stays, is_refused, is_kept):
    (out / name).write_text("old")
    mapping = f"{MMAP}(os.open('{out / name}', os.O_RDWR), 0)"
    page = WSGI % "0" + f"import os\nmapping = {mapping}\n" + "mapping.close()" * (not stays)
    (sites.root / "page.py").write_text(page)
    adapter = start(sites, GUNICORN, sites.root, keeps_server=is_kept)
    assert [REFUSED in adapter.execute(get("/"), make_context(number)).reply for number in (1, 2)] == [is_refused] * 2
    assert ((UNREPLICATED_FILE, str(out / name)) in adapter.take_notices()) == is_refused


@pytest.mark.parametrize(
    "run",
    [
        "__import__('subprocess').call(words)",
        "__import__('subprocess').call(['env', f'PATH={os.path.dirname(words[0])}', 'changing', *words[1:]])",
        "os.system(' '.join(words)) >> 8",
        "os.waitpid(os.posix_spawn(words[0], words, os.environ), 0)[1] >> 8",
    ],
)
def test_a_static_program_can_write_only_to_the_stores_and_to_disposable_places(site, top, out, run):
    def status(words):
        return int(body(site.execute(f"(lambda words: {run})(f'{top}/changing {words}'.split())").reply))

    (top / "other").write_text("old")
    for words in ("create new", "create other", "append other", "write other", "remove other"):
        assert status(words.replace(" ", f" {top}/")) == errno.EACCES, words
    assert ((top / "other").read_text(), (top / "new").exists()) == ("old", False)
    for words in ("create {notes}/a", "rename {notes}/a {ROOT}/scratch/a", f"create {out}/small.png"):
        assert status(words) == 0, words
    assert site.execute("(notes / 'still-writable').write_text(str(os.urandom(8)))").update


def test_asynchronous_io_is_unavailable(site, top):
    reply = site.execute(f"__import__('subprocess').call(['{top}/changing', 'aio', ''])").reply
    assert body(reply) == str(errno.ENOSYS)


@pytest.mark.long
def test_the_supervisor_guards_a_static_program(shim_library, top, out):
    before = content(out)

    def run(words):  # A refusal is a crash, after which a server would pause.
        with running(shim_library, keeps_server=True) as site:
            return site.execute(f"__import__('subprocess').call('{top}/changing {words}'.split(), cwd='{out}')").reply

    for words in ("create new", "create old", "append old", "write old", "remove old", "rename old cache/a"):
        assert (REFUSED in run(words), content(out)) == (True, before), words
    assert b"X-Spare-Error: unsupported-change" in run("protect old")
    assert body(run("aio none")) == str(errno.ENOSYS)
    for words in ("create cache/a", "append debug.log", "rename debug.log debug.log.1", "remove cache/a"):
        assert body(run(words)) == "0", words
