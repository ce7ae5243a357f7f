"""The hooks work however a process gets its requests, and whatever else its environment loads."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from exec_wrapper.adapters.shim import Shim
from tests.exec_wrapper.adapters.shim.conftest import NOW_S
from tests.needs import need

pytestmark = pytest.mark.slow

# These accept nothing. For each line from a socket, they print random numbers and then one from a chosen seed.
PYTHON = """
import copy, pickle, sys
from random import Random, gauss, random, randrange
own, chosen = Random(), Random(1)
assert copy.copy(own).random() == pickle.loads(pickle.dumps(own)).random()
print(flush=True)
for _ in sys.stdin:
    print(own.random(), gauss(0, 1), random(), randrange(10**12), chosen.random(), flush=True)
"""
RUBY = """
own, chosen, $stdout.sync = Random.new, Random.new(1), true
puts
puts [(1..20).to_a.shuffle.join, rand, Random.rand(1e6), own.rand, chosen.rand].join(" ") while gets
"""
PERL = """$| = 1; print "\\n"; while (<STDIN>) { print rand, " ", rand(9), " "; srand $.; print rand, "\\n" }"""
NODE = """let count = 0; console.log(); process.stdin.on("data", () => console.log(Math.random(), ++count))"""
COMMANDS = {
    "python": [sys.executable, "-c", PYTHON],
    "ruby": ["ruby", "-e", RUBY],
    "perl": ["perl", "-we", PERL],
    "node": ["node", "-e", NODE],
}


def answers(shim: Shim, command: list[str], numbers: list[int]) -> Iterator[list[bytes]]:
    """Each number determines the time and the seed of a request."""
    ours, theirs = socket.socketpair()
    theirs.bind("")  # Only a socket with a name carries requests.
    environment = shim.preloaded(dict(os.environ))
    with theirs, subprocess.Popen(command, stdin=theirs, stdout=subprocess.PIPE, env=environment) as process, ours:
        assert process.stdout.readline() == b"\n"
        for number in numbers:
            with shim.request((NOW_S + 1000 * number) * 10**6, bytes([number]) * 32):
                ours.sendall(b"\n")
                yield process.stdout.readline().split()


@pytest.mark.parametrize("language", COMMANDS)
def test_generators_follow_the_seed_however_the_request_arrives(shim: Shim, language: str) -> None:
    need(COMMANDS[language][0])
    first, other, again = answers(shim, COMMANDS[language], [1, 2, 1])
    assert (first[:-1], set(first) & set(other)) == (again[:-1], set())
    assert first[-1] != again[-1]


@pytest.mark.parametrize("language", COMMANDS)
def test_a_hook_does_no_harm_without_the_shim(shim: Shim, language: str) -> None:
    need(COMMANDS[language][0])
    environment = {**shim.preloaded(dict(os.environ)), "LD_PRELOAD": ""}
    done = subprocess.run(COMMANDS[language], input=b"\n", env=environment, capture_output=True, check=True)
    assert (done.stderr, len(done.stdout.splitlines())) == (b"", 2)


@pytest.mark.parametrize("line", ["node $NODE_OPTIONS", 'node "$NODE_OPTIONS"', "ruby $RUBYOPT", "perl $PERL5OPT"])
def test_a_script_may_pass_the_options_as_arguments(shim: Shim, line: str) -> None:
    need(line.partition(" ")[0])
    subprocess.run(["sh", "-c", f"{line} -e 0"], env=shim.preloaded({"PATH": os.environ["PATH"]}), check=True)


def test_the_sitecustomize_of_the_application_runs_too(shim: Shim, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("NAME = 'own'; print('loaded')")
    code = "import sitecustomize, sys; print(sitecustomize.NAME, '_spare_hook' in sys.modules)"
    environment = shim.preloaded({"PYTHONPATH": str(tmp_path)})
    assert subprocess.check_output([sys.executable, "-c", code], env=environment) == b"loaded\nown True\n"


def test_perl_accepts_with_every_kind_of_handle(shim: Shim, tmp_path: Path) -> None:
    code = """
package Site; use strict; use IO::Socket::UNIX;
*LISTENER = my $listener = IO::Socket::UNIX->new(Local => "socket", Listen => 9);
my @clients = map { IO::Socket::UNIX->new(Peer => "socket") } 1 .. 4;
accept(BARE, LISTENER); accept(my $lexical, $listener); accept(*GLOB, \\*LISTENER);
print {$_} "$_\\n" and close $_ for \\*BARE, $lexical, \\*GLOB, scalar $listener->accept;
print scalar grep { readline $_ } @clients;
"""
    output = subprocess.check_output(["perl", "-e", code], env=shim.preloaded({}), cwd=tmp_path, timeout=60)
    assert output == b"4"


@pytest.mark.needs("node")
def test_node_optimizes_in_the_thread_that_computes(shim: Shim) -> None:
    command = ["node", "--allow-natives-syntax", "--print", "%IsConcurrentRecompilationSupported()"]
    assert subprocess.check_output(command, env=shim.preloaded(dict(os.environ), False), text=True) == "false\n"
