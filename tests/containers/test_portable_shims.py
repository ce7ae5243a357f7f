"""The shims for containers hide the same things under an old glibc, a new one, and musl."""

import ast
import re
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from exec_wrapper.adapters.shim import SOURCE, Shim, is_unsupported, library_for
from tests.containers import musl_base
from tests.containers.local_images import PYTHON, base_layer
from tests.exec_wrapper.conftest import portable_programs
from tests.scratch import scratch_directory

pytestmark = pytest.mark.long

NOW_S = 1_500_000_000
BASES = {
    "glibc-2.31": lambda: base_layer("python3", release="bullseye"),
    "glibc-2.41": lambda: base_layer(*PYTHON),
    "musl": musl_base.musl_layer,
}
ENTER = """mkdir -p proc dev ".$0" ".$PWD"; mount -t proc proc proc
for name in null urandom; do touch dev/$name; mount --bind /dev/$name dev/$name; done
mount --bind -o ro "$0" ".$0"; mount --bind . ".$PWD"; mount -t tmpfs tmp work; exec chroot . env "$@"
"""
OBSERVE = """
import os, random, subprocess, threading, time
os.chdir("/work")
def shell(line):
    return subprocess.check_output(line, shell=True, env={"PATH": "/bin"})
with open("python", "w") as file:
    file.write("text")
shell("echo text >shell; date >stream; touch touched")
start = time.monotonic()
threading.Event().wait(0.05)
fixed = (time.time(), int(shell("date +%s")), round(time.monotonic() - start, 2), len(os.sched_getaffinity(0)))
files = [(name, os.stat(name).st_mtime) for name in os.listdir()]
drawn = (os.urandom(8), open("/dev/urandom", "rb").read(8), random.random(), os.getpid(), shell("mktemp -p ."))
print((fixed, files, drawn, tuple(os.stat("python")), tuple(os.statvfs("."))))
"""


@pytest.mark.needs("mounts", "mmdebstrap", *musl_base.TOOLS)
@pytest.mark.parametrize("base", BASES)
def test_python_and_the_shell_see_only_what_is_agreed(base: str) -> None:
    with scratch_directory() as root:
        subprocess.run(["tar", "-xf", BASES[base](), "-C", root], check=True)
        (root / "work").mkdir()
        library = shutil.copy(library_for(f"{root}/bin/sh", f"{portable_programs()}/spare-shim.so"), root)
        with closing(Shim(library, root / "page")) as shim:
            first, again, other = (observe(shim, root, seed) for seed in (b"a", b"a", b"b"))
    assert first == again
    assert first[0] == (NOW_S, NOW_S, 0.05, 1)
    assert first[1] == [(name, NOW_S) for name in ("python", "shell", "stream", "touched")]
    assert not set(first[2]) & set(other[2])


def observe(shim: Shim, root: Path, seed: bytes) -> tuple:
    variables = ["=".join(item) for item in shim.preloaded({"PATH": "/usr/local/bin:/usr/bin"}).items()]
    command = ["unshare", "--mount", "sh", "-ec", ENTER, SOURCE.parents[1], *variables, "python3", "-Bc", OBSERVE]
    with shim.request(NOW_S * 1_000_000, seed):
        return ast.literal_eval(subprocess.check_output(command, cwd=root, text=True))


def test_the_shim_for_glibc_needs_no_symbol_after_2_28() -> None:
    symbols = subprocess.check_output(["nm", "-Du", portable_programs() / "spare-shim.so"], text=True)
    versions = re.findall(r"(\w+)@GLIBC_2\.(\d+)", symbols)
    assert versions
    assert [name for name, minor in versions if int(minor) > 28] == []


def test_a_rehearsal_does_not_take_sendmail_for_a_program_that_bypasses_the_shim() -> None:
    assert not is_unsupported(f"{portable_programs()}/spare-sendmail")
