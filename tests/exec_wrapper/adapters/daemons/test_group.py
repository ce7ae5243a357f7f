"""At a stop, the work that a shell has in hand beside a kept server is finished, or its loss is reported."""

import shlex
import signal
import sys
from dataclasses import replace
from functools import partial

import pytest

from tests.exec_wrapper.adapters.daemons.conftest import DaemonCell, crashes, pass_time, restart
from tests.exec_wrapper.adapters.daemons.kept_cell import ask, begin
from tests.tiers import long

pytestmark = pytest.mark.slow


def python(code: str) -> str:
    return shlex.join([sys.executable, "-S", "-c", f"import os, signal, socket, sys, time\n{code}"])


def step(name: str, seconds: float, before: str = "") -> str:
    return python(f"{before}\ntime.sleep({seconds})\nprint({name!r}, file=open(os.environ['DATA'] + '/steps', 'a'))")


def init(target: str) -> list[str]:
    """Like tini, which signals its child, or like dumb-init, which signals the group. The input is a pipe."""
    code = f"""
import os, signal, subprocess, sys
child = subprocess.Popen(sys.argv[1:], process_group=0, stdin=subprocess.PIPE)
signal.signal(signal.SIGTERM, lambda *_: os.{target}(child.pid, signal.SIGTERM))
sys.exit(128 - status if (status := child.wait()) < 0 else status)
"""
    return [sys.executable, "-S", "-c", code]


A, B = step("a", 7), step("b", 1)
"""The stop signal comes after a second."""
LOOP = f"while :; do {A}; {B}; sleep 600; done"
WORKER = python("signal.signal(15, lambda *_: sys.exit()); time.sleep(600)")
ON_INT = python("signal.signal(2, lambda *_: sys.exit()); time.sleep(600)")
BACKEND = python("port = socket.create_server(('127.0.0.1', 3000)); time.sleep(600)")
OBEYS = "signal.signal(15, lambda *_: (signal.signal(15, signal.SIG_DFL), signal.raise_signal(15)))"
ONCE = "signal.signal(15, lambda *_: signal.signal(15, signal.SIG_DFL))"
CRON = python("import ctypes, subprocess; ctypes.CDLL(None).prctl(15, b'crond'); subprocess.run(sys.argv[1:])")
BOTH = ["a", "b"]
FORMS = {
    "loop": ([], f'"$@" & {LOOP}', BOTH, ""),
    "group init": (init("killpg"), f'"$@" & {LOOP}', BOTH, ""),
    "init": (init("kill"), f'"$@" & {LOOP}', BOTH, ""),
    "background loop": ([], f'({LOOP}) & "$@" & wait', BOTH, ""),
    "background script": ([], f'sh -c {shlex.quote(LOOP)} & "$@"', BOTH, ""),
    "loop below the server": ([], f'({LOOP}) & exec "$@"', BOTH, ""),
    "subshell": ([], f'"$@" & while :; do ({A}; sleep 1; {B}); sleep 600; done', BOTH, ""),
    "pipeline": ([], f'"$@" & while :; do echo | while read x; do {A}; {B}; done; sleep 600; done', BOTH, ""),
    "trap": ([], f'trap "trap \'\' TERM; kill $(jobs -p) \\$! \\$s; wait" TERM; "$@" & s=$!; {A} & wait', ["a"], ""),
    "loop with a trap": (init("killpg"), f'trap "exit 0" TERM; "$@" & {LOOP}', BOTH, ""),
    "sleep with a trap": ([], '"$@" & trap "kill $!; exit 0" TERM; while :; do sleep 600; done', [], ""),
    "translating trap": ([], f'"$@" & s=$!; {ON_INT} & trap "kill $s; kill -INT $!; wait" TERM; wait', [], ""),
    "slow trap": ([], f'"$@" & s=$!; {A} & stop() {{ {B}; kill $s $!; wait; }}; trap stop TERM; wait', ["b", "a"], ""),
    "piped trap": ([], f'"$@" & trap "exit 0" TERM; while :; do {A} | cat; {B}; sleep 600; done', BOTH, ""),
    "cleanup": ([], f'{A} & "$@"; kill $!', ["a"], ""),
    "filter": ([], 'trap : EXIT; "$@" | sed s/noise//', [], ""),
    "step with a handler": ([], f'"$@" & while :; do {WORKER}; {B}; sleep 600; done', ["b"], ""),
    "restarted worker": ([], f'"$@" & while :; do {WORKER}; done', [], ""),
    "one signal": (init("killpg"), f'"$@" & {step("b", 9, ONCE)} & {step("a", 7)}; :', BOTH, ""),
    "cron": ([], f'{CRON} sh -c {shlex.quote(step("a", 9, OBEYS) + "; :")} & "$@"', ["a"], ""),
    "worker": ([], f'{WORKER} & "$@" & wait', [], ""),
    "backend": ([], f'{BACKEND} & "$@" & wait', [], ""),
    "own helper": ([], f'"$@" & while :; do ({step("x", 99)} & {A}; kill $!; wait); sleep 600; done', ["a"], ""),
    "too long": (init("killpg"), f'"$@" & {step("a", 99)}; true', [], "stop_grace_s"),
    "obeys": (init("killpg"), f'"$@" & while :; do {step("a", 9, OBEYS)}; sleep 600; done', [], "died of"),
    "exits like Java": ([], f'"$@" & {step("a", 9, "signal.signal(15, lambda *_: os._exit(143))")}; :', [], "died of"),
    "killed": ([], f'trap "kill -9 \\$! \\$s; exit 0" TERM; "$@" & s=$!; {A} & wait', [], "died of"),
    "no sleep": ([], f'"$@" & while :; do {step("a", 4)}; done', ["a"] * 3, "never sleeps"),
}
QUICK = ("group init", "subshell", "obeys")


@pytest.mark.parametrize("shell", ["sh", long("bash")])
@pytest.mark.parametrize("form", [form if form in QUICK else long(form) for form in FORMS])
def test_a_job_beside_the_server_ends_or_its_loss_is_reported(request, cell: DaemonCell, form: str, shell: str) -> None:
    """The adapter ignores SIGQUIT, as it does if a script has started the cell with `&`."""
    first, script, steps, alarm = FORMS[form]

    def below_shell(kept):
        server = kept.processes[0]
        return replace(kept, processes=[replace(server, command=[*first, shell, "-c", script, shell, *server.command])])

    request.addfinalizer(partial(signal.signal, signal.SIGQUIT, signal.signal(signal.SIGQUIT, signal.SIG_IGN)))
    begin(cell, change=below_shell)
    cell.start_gateway()
    ask(cell, "0")
    pass_time(cell, 1)
    assert restart(cell) == (409 if alarm else 200), crashes(cell)
    assert [alarm in text for text in crashes(cell)] == [True] * bool(alarm)
    assert ask(cell, "(file := open(os.environ['DATA'] + '/steps', 'a+')).seek(0) or file.read().split()") == steps
