"""The shim, seen from programs that load it."""

import hashlib
import subprocess
import sys
import time
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms

from exec_wrapper.adapters.shim import Shim
from tests.exec_wrapper.adapters.shim.conftest import NOW_S, PRELUDE, SEED, Run

pytestmark = pytest.mark.slow


def test_clocks_show_the_agreed_time_and_stand_still(run: Run) -> None:
    code = "result = [(time.time(), c.time(None), time.process_time(), os.times()[0], time.monotonic()) for _ in 'ab']"
    first, second = run(code)
    assert (first[:4], first) == ((NOW_S, NOW_S, 0.0, 0.0), second)


def test_a_long_busy_wait_ends(run: Run) -> None:
    assert run("end = time.monotonic() + 0.02\nwhile time.monotonic() < end: pass\nresult = time.time() // 1") == NOW_S


def test_a_loop_of_polls_that_do_not_wait_ends(run: Run) -> None:
    code = (
        "end = time.monotonic()\nwhile time.monotonic() <= end: select.select([], [], [], 0), c.time(None)\nresult = 1"
    )
    assert run(code) == 1


def test_a_loop_that_waits_for_the_clock_to_tick_ends(run: Run) -> None:
    code = "first = time.time_ns()\nwhile (now := time.time_ns()) == first: pass\nresult = now - first"
    assert run(code) == 1000


@pytest.mark.parametrize("now_s", [NOW_S, 2 * NOW_S], ids=["behind", "ahead"])
def test_timed_waits_last_their_time_whatever_the_agreed_time_is(run: Run, now_s: int) -> None:
    code = """
def real():
    value = (ctypes.c_long * 2)()
    ctypes.CDLL("libc.so.6").clock_gettime(1, value)
    return value[0] + value[1] / 1e9
def wait_for_queue():
    try: queue.Queue().get(timeout=0.05)
    except queue.Empty: pass
def wait_for_date():
    c.sem_timedwait(ctypes.create_string_buffer(64), (ctypes.c_long * 2)(int(time.time()), 50_000_000))
result = []
for wait in (lambda: time.sleep(0.05), lambda: select.select([], [], [], 0.05), wait_for_queue, wait_for_date):
    start = real()
    wait()
    result.append(real() - start)
"""
    assert min(run(code, now_s=now_s)) >= 0.049


def test_the_wall_clock_shows_only_whole_seconds_of_waiting(run: Run) -> None:
    code = "start = time.monotonic_ns(); time.sleep(0.5); short = time.time(); time.sleep(0.5)\n"
    assert run(code + "result = short, time.time(), time.monotonic_ns() - start") == (NOW_S, NOW_S + 1, 10**9)


def test_every_source_of_randomness_follows_the_seed(run: Run) -> None:
    code = """
def filled(fill):
    data = ctypes.create_string_buffer(16)
    fill(data)
    return data.raw
c.fopen.restype = ctypes.c_void_p
stream = ctypes.c_void_p(c.fopen(b"/dev/urandom", b"r"))
result = [
    os.urandom(16), os.urandom(16), os.read(os.dup(os.open("/dev/urandom", os.O_RDONLY)), 16),
    filled(lambda data: c.getentropy(data, 16)), filled(lambda data: c.RAND_bytes(data, 16)),
    filled(lambda data: c.arc4random_buf(data, 16)), filled(lambda data: c.fread(data, 16, 1, stream)),
    filled(lambda data: c.syscall({"x86_64": 318, "aarch64": 278}[os.uname().machine], data, 16, 0)),
    subprocess.check_output("head -c 16 /dev/urandom", shell=True, env={}), os.getpid(),
]
name = ctypes.create_string_buffer(b"XXXXXX")
c.mkstemp(name); os.unlink(name.value); result.append(name.value)
"""
    first, again, other = run(code), run(code), run(code, seed=bytes(32))
    assert first == again
    assert len({*first, *other}) == 2 * len(first)


@pytest.mark.parametrize(("call", "program"), [("posix_spawn", "/usr/bin/head"), ("posix_spawnp", "head")])
def test_a_spawned_program_with_an_empty_environment_follows_the_seed(run: Run, call: str, program: str) -> None:
    code = f"""
reading, writing = os.pipe()
actions = [(os.POSIX_SPAWN_DUP2, writing, 1)]
os.waitpid(os.{call}("{program}", ["head", "-c", "16", "/dev/urandom"], {{}}, file_actions=actions), 0)
result = os.read(reading, 16)
"""
    assert run(code) == run(code) != run(code, seed=bytes(32))


def test_the_stream_is_chacha20(run: Run) -> None:
    program_hash = 0
    for letter in Path(sys.executable).name.encode():
        program_hash = (program_hash ^ letter) * 16777619 % 2**32
    nonce = b"".join(word.to_bytes(4, "little") for word in (0, program_hash, 150, 0))
    key = hashlib.sha512(b"spare shim\0" + SEED).digest()[:32]
    assert run("result = os.urandom(150)") == Cipher(algorithms.ChaCha20(key, nonce), None).encryptor().update(
        bytes(150)
    )


def test_a_forked_process_does_not_repeat_its_parents_bytes(run: Run) -> None:
    code = """
reading, writing = os.pipe()
if not os.fork():
    os.write(writing, os.urandom(16)); os._exit(0)
result = os.read(reading, 16), os.urandom(16)
"""
    child, parent = run(code)
    assert child != parent


def test_written_files_get_the_agreed_time(run: Run, tmp_path: Path) -> None:
    names = ["appended", "truncated", "touched", "opened", "copied", "redirected"]
    for name in names:
        (tmp_path / name).write_text("old")
    code = """
os.write(os.dup(os.open("appended", os.O_WRONLY | os.O_APPEND)), b"new")
os.truncate("truncated", 1); os.utime("touched"); os.open("opened", os.O_RDWR | os.O_CREAT); open("created", "x")
with open("dated", "w") as file:
    file.write("x"); file.flush(); os.utime("dated", (5.5, 5.5))
subprocess.run("cp appended copied; seq 5000 >redirected", shell=True, check=True)
result = os.stat("created").st_ctime
"""
    assert run(code) == NOW_S
    times = {name: (tmp_path / name).stat().st_mtime for name in [*names, "created", "dated"]}
    assert times.pop("opened") > NOW_S
    assert times.pop("dated") == 5.5
    assert set(times.values()) == {NOW_S}


def test_directories_are_listed_by_name_and_the_host_name_is_fixed(run: Run, tmp_path: Path) -> None:
    (tmp_path / "many").mkdir()
    names = sorted(f"file{number}" for number in range(100))
    for name in names:
        (tmp_path / "many" / name).touch()
    assert run("result = os.listdir('many'), socket.gethostname()") == (names, "localhost")


def test_a_library_loaded_with_deepbind_sees_the_agreed_time(run: Run) -> None:
    code = """
sys.setdlopenflags(os.RTLD_NOW | os.RTLD_DEEPBIND)
import sqlite3
result = sqlite3.connect(":memory:").execute("select strftime('%s')").fetchone()[0]
"""
    assert run(code) == str(NOW_S)


def test_only_a_database_thread_that_has_received_a_message_is_in_the_request(run: Run) -> None:
    code = """
result = [time.time()]
left, right = socket.socketpair(); left.send(b"x"); right.recv(1)
thread = threading.Thread(target=lambda: result.append(time.time())); thread.start(); thread.join()
result += [time.time(), os.path.exists(f"/proc/{os.getpid()}")]
"""
    before, other_thread, member, has_real_id = run(code, is_database=True)
    assert min(before, other_thread) > time.time() - 3600
    assert (member, has_real_id) == (NOW_S, True)


def test_between_requests_the_clock_is_real(shim: Shim) -> None:
    command = [sys.executable, "-S", "-uc", "import time; print(time.time()); input(); print(time.time())"]
    with shim.request(NOW_S * 1_000_000, SEED):
        child = subprocess.Popen(command, env=shim.preloaded({}), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert child.stdout is not None
        assert float(child.stdout.readline()) == NOW_S
    assert float(child.communicate(b"\n")[0]) > time.time() - 3600


def test_a_master_that_reads_its_signals_from_a_socket_pair_does_not_join_the_request(shim: Shim) -> None:
    code = "a, b = socket.socketpair(); print(); input(); a.send(b'x'); os.read(b.fileno(), 1); print(os.getpid())"
    command = [sys.executable, "-S", "-uc", PRELUDE + code]
    with subprocess.Popen(command, env=shim.preloaded({}), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout.readline() == b"\n"
        with shim.request(NOW_S * 1_000_000, SEED):
            assert int(child.communicate(b"\n")[0]) == child.pid


def test_a_stray_writer_is_named_although_it_has_overwritten_its_arguments(shim: Shim, tmp_path: Path) -> None:
    code = "name = ctypes.c_char_p.in_dll(c, 'program_invocation_name')\n"
    code += "ctypes.memset(name, 0, len(name.value)); os.mkdir('new')"
    subprocess.run([sys.executable, "-Sc", PRELUDE + code], env=shim.preloaded({}), cwd=tmp_path, check=True)
    assert str(shim.take_stray_writer()).startswith(f"{Path(sys.executable).name} (pid ")


@pytest.mark.needs("git")
def test_git_clones_a_local_repository_without_hard_links(run: Run, tmp_path: Path) -> None:
    script = "git init -q a; git -C a -c user.name=a -c user.email=a@a commit -q --allow-empty -m a; git clone -q a b"
    assert run(f"result = subprocess.call(['sh', '-ec', {script!r}])") == 0
    assert {path.stat().st_nlink for path in tmp_path.glob("b/.git/objects/??/*")} == {1}
