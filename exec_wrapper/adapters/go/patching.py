"""Makes the random generator of Go's runtime equal on all replicas. No I/O.

`runtime.rand` asks the kernel instead, and so gets the request's stream from the supervisor. Only the calls that decide
the order of maps get a constant. Any other call gets the stream, so at worst replicas differ.
`Time.String` also loses its monotonic reading.

The patch overwrites `runtime.rand` with three routines, `_STREAM`, `_CONSTANT` and `_SEQUENCE`, and redirects the calls
that concern maps to the last two.
"""

import bisect
import re
import struct
from collections.abc import Iterator

from exec_wrapper.adapters.go.binary import INTERPRETER, Data, Function, Unrecognized, functions, release_of, segments

RELEASES = range(22, 28)
"""The supported releases, as in Go 1.22. Each has a test, because the patch depends on the internals of the runtime."""
_MARK_AT, _MARK = 48, struct.pack("<I", 0x53504F47)
"""In `e_flags`, which x86-64 does not use; see the supervisor's parts/programs.c."""
_POSITION_INDEPENDENT = 3
_PROLOGUE = re.compile(rb"\x55\x48\x89\xe5\x48\x83\xec.\x49\x8b\x46\x30.{0,12}\x48\x8d\x88(..\0\0)", re.DOTALL)
"""The start of `runtime.rand`. It takes some stack, and finds the state of the generator in the current thread."""
_STREAM = bytes.fromhex(
    "488d7c24f8 be08000000 31d2"  # lea rdi, [rsp - 8]; mov esi, 8; xor edx, edx
    "4c8b1424 41b853525053"  # mov r10, [rsp]; mov r8d, GO_STREAM_MARK; see the supervisor's parts/answers.c
    "b83e010000 0f05"  # getrandom
    "83f8fc 74de 83f808 7402 0f0b"  # again after EINTR; ud2 after any other failure
    "488b4424f8 c3"  # mov rax, [rsp - 8]; ret
)
_CONSTANT = b"\x48\xb8" + struct.pack("<Q", 0x9E3779B97F4A7C15) + b"\xc3"
"""mov rax, VALUE; ret"""
_SEQUENCE = (
    "498b4e30 4881c1{state} 48ff01"  # count in that state, which is 0 until the keys are made
    "48b8157c4a7fb979379e 480faf01 480fc8 c3"  # mov rax, VALUE; imul rax, [rcx]; bswap rax; ret
)
"""For the keys of the hash functions. With equal words, the lanes of the hash would cancel each other."""
_OF_MAPS = re.compile(
    r"runtime\.(rand32$|makemap|map(assign|delete|iterinit|clear)|\(\*hmap\)\.|alginit$|initAlgAES$)"
    r"|internal/runtime/maps\.|maps\.(keys|values)$|internal/sync\.\(\*HashTrieMap\["
)
_PADDING = rb"(?:\x66?\x90|\x66?\x0f\x1f[\x00\x40\x44\x80\x84]\0{0,5})*"
_IN_FRAME = rb"(?:[\x44\x4c\x54\x5c\x64\x6c\x74\x7c]\x24.|[\x84\x8c\x94\x9c\xa4\xac\xb4\xbc]\x24.{4})"
"""A register and [rsp + OFFSET], as operands."""
_STORE, _ADDRESS = (rb"[\x48\x4c]%s(%s)%s" % (operation, _IN_FRAME, _PADDING) for operation in (b"\x89", b"\x8d"))
_EMPTY_GROUP = rb"[\x48\x49][\xb8-\xbf]\x80{8}" + _PADDING
_BEFORE_SEED = re.compile(rb"%s%s(?:%s)?%s\Z" % (_EMPTY_GROUP, _STORE, _ADDRESS, _STORE), re.DOTALL)
_AFTER_SEED = re.compile(_PADDING + _STORE, re.DOTALL)
_CALL_BYTES = 5
_HAS_MONOTONIC = re.compile(rb"\xbe\x27\0\0\0%s\xe8.{9,28}?(\x48\x0f\xba[\xe0-\xe7]\x3f)" % _PADDING, re.DOTALL)
"""In `Time.String`: the call that formats the time, and the test of the bit for a monotonic reading."""


def is_patched(data: Data) -> bool:
    """Return whether this is a result of `patch`."""
    return data[_MARK_AT : _MARK_AT + len(_MARK)] == _MARK


def check_release(data: Data) -> None:
    """Raise `Unrecognized` if the head of a Go program shows that `patch` would. This takes no time."""
    release = release_of(data)
    found = re.match(r"go1\.(\d+)(\.\d+)?( |-X:|$)", release)
    if not found or int(found[1]) not in RELEASES:
        raise Unrecognized(f"is built with {release}, but SPARE knows only Go 1.{RELEASES[0]} to 1.{RELEASES[-1]}")
    if data[16] == _POSITION_INDEPENDENT and INTERPRETER not in [segment.kind for segment in segments(data)]:
        raise Unrecognized("is both static and position-independent, so its system calls look like those of a library")


def patch(data: Data) -> bytearray:
    """Return a changed copy of a Go program. Raises `Unrecognized`."""
    check_release(data)
    known = functions(data)
    named = {function.name: function for function in known}
    names = ("runtime.rand", "runtime.bootstrapRand")
    if missing := [name for name in names if name not in named]:
        raise Unrecognized(f"has a runtime without {missing[0]}")
    generator, seeder = (named[name] for name in names)
    found = _PROLOGUE.match(data, generator.start)
    code = _STREAM + _CONSTANT + bytes.fromhex(_SEQUENCE.format(state=found[1].hex())) if found else b""
    if not 0 < len(code) <= generator.end - generator.start:
        raise Unrecognized(f"has a runtime whose generator is not that of {release_of(data)}")
    targets: dict[int, int] = {}  # The new target of each call, by the offset of its instruction.
    redirected_callees = set()
    for caller, place, callee in _calls(data, known, (generator.start, seeder.start)):
        if _OF_MAPS.match(caller.name) or (callee == generator.start and _seeds_map(data, place)):
            targets[place] = generator.start + len(_STREAM if callee == generator.start else _STREAM + _CONSTANT)
            redirected_callees.add(callee)
        elif callee == seeder.start:  # It seeds the choices of `select`, and the address of the heap.
            targets[place] = generator.start
    if len(redirected_callees) < 2:
        raise Unrecognized(f"has a runtime whose maps are not those of {release_of(data)}")
    result = bytearray(data)
    result[generator.start : generator.start + len(code)] = code
    for place, target in targets.items():
        struct.pack_into("<i", result, place + 1, target - place - _CALL_BYTES)
    # The monotonic reading is the age of the process. Some drivers for SQLite store this text.
    if (text := named.get("time.Time.String")) and (test := _HAS_MONOTONIC.search(data, text.start, text.end)):
        result[test.start(1) : test.end(1)] = b"\xf8\x0f\x1f\x40\x00"  # clc; nop
    result[_MARK_AT : _MARK_AT + len(_MARK)] = _MARK
    return result


def _calls(data: Data, known: list[Function], callees: tuple[int, ...]) -> Iterator[tuple[Function, int, int]]:
    """Yield the caller, the place and the callee of each direct call."""
    starts = [function.start for function in known]
    for found in re.compile(rb"\xe8(?=(.{4}))", re.DOTALL).finditer(data, starts[0], known[-1].end):
        callee = found.start() + _CALL_BYTES + int.from_bytes(found[1], "little", signed=True)
        if callee in callees:
            yield known[bisect.bisect(starts, found.start()) - 1], found.start(), callee


def _seeds_map(data: Data, place: int) -> bool:
    """Return whether the call at `place` draws the seed of a small map on the stack, as Go 1.24 and later compile it.

    That code marks a group as empty, stores the group's address, and then stores the seed in the word before it.
    """
    before = _BEFORE_SEED.search(data[place - 64 : place])
    after = _AFTER_SEED.match(data[place + _CALL_BYTES : place + 32])
    if not (before and after):
        return False
    return int.from_bytes(before[3][2:], "little") == int.from_bytes(after[1][2:], "little") + 8
