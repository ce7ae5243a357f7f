"""Seeded calls, whole and damaged: each gets a well-formed reply, and the tree stays consistent through faults."""

import random
from contextlib import closing

import pytest

from exec_wrapper.adapter_contract import state_parts
from exec_wrapper.protocol.nfs.constants import CHANGING_PROCEDURES, Procedure, Status
from exec_wrapper.protocol.nfs.handles import ROOT_HANDLE
from tests.exec_wrapper.nfs.calls import ALICE, BOB, ROOT, SHAPES, Service, changes, check_tree, encode, wide
from tests.exec_wrapper.records.disturbed_store import draw_limits

NUMBERS = [0, 0, 1, 3, 1000, 8191, 8192, 20_000, 2**31, 2**32 - 1]
NAMES = [b"a", b"b", b"c"] * 8 + [b".", b"..", b"", b"a/b", b"\xff" * 255, b"x" * 256]


def draw_arguments(rng, procedure, directories, files):
    pick = rng.choice
    file, number, data = pick(files[-8:]), pick(NUMBERS), bytes(pick([0, 1, 9000, 30_000]))
    offset = pick([*NUMBERS, 2**63 - 2, 2**64 - 1])
    entry, other = ((pick([ROOT_HANDLE, file, *directories[-4:]]), pick(NAMES)) for _ in range(2))
    values = {"mode": rng.getrandbits(32), "uid": number, "gid": number, "size": offset}
    values["mtime"] = pick([1, (2, number, pick(NUMBERS))])
    wanted = changes(**dict(rng.sample(list(values.items()), rng.randrange(3))))
    return {
        Procedure.SETATTR: (file, wanted, pick([0, 0, (1, 0, 0)])),
        Procedure.ACCESS: (file, number),
        Procedure.WRITE: (file, wide(offset), len(data), 0, data),
        Procedure.CREATE: (entry, pick([(0, wanted), (1, wanted), (2, 0, 0)])),
        Procedure.MKDIR: (entry, wanted),
        Procedure.SYMLINK: (entry, wanted, pick([data, *NAMES])),
        Procedure.MKNOD: (entry, rng.randrange(9), wanted, number, number),
        Procedure.RENAME: (entry, other),
        Procedure.LINK: (file, entry),
        Procedure.READDIR: (entry[0], wide(offset), wide(0), number),
        Procedure.READDIRPLUS: (entry[0], wide(offset), wide(0), number, pick(NUMBERS)),
        **dict.fromkeys([Procedure.READ, Procedure.COMMIT], (file, wide(offset), number)),
        **dict.fromkeys([Procedure.LOOKUP, Procedure.REMOVE, Procedure.RMDIR], entry),
    }.get(procedure, file)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])
def test_no_call_raises_or_damages_the_tree(start, seed):
    rng, nfs = random.Random(seed), start(quota_bytes=100_000 if seed % 2 else 2**30)
    directories, files, succeeded, newest = [], [ROOT_HANDLE], set(), None
    for step in range(3000):
        nfs.user, procedure = rng.choice([ROOT, ROOT, ROOT, ALICE, BOB, None]), rng.choice(list(SHAPES))
        arguments = draw_arguments(rng, procedure, directories, files)
        if procedure == Procedure.RMDIR and newest and rng.random() < 0.2:
            arguments = newest  # A random entry is rarely an empty directory.
        if rng.random() < 0.2:
            record = nfs.record(procedure, arguments)
            at = rng.randrange(4, min(len(record), 200), 4)
            damage = rng.choice([b"", rng.randbytes(3), encode(rng.choice(NUMBERS)), encode(rng.randrange(24))])
            assert nfs.send(record[:at] + damage + record[at + 4 :])[:8] == record[:4] + encode(1)
            continue
        status = nfs.status(procedure, arguments)
        assert status != Status.IO
        if status == Status.OK:
            succeeded.add(procedure)
            if isinstance(nfs.results[0], bytes):
                files.append(nfs.results[0])
            if procedure == Procedure.MKDIR:
                directories.append(nfs.results[0])
                newest = arguments[0]
        if procedure in CHANGING_PROCEDURES:
            reply = nfs.reply
            assert nfs.send(nfs.records[-1]) == reply
        assert nfs.update == b"", "reads and repetitions change nothing"
        if step % 500 == 0:
            check_tree(nfs)
    assert succeeded == set(SHAPES)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 12))])
def test_errors_kills_and_power_cuts_change_no_reply(tmp_path, monkeypatch, seed):
    """The plain service commits each call."""
    rng, quota_bytes = random.Random(seed), 100_000 if seed % 2 else 2**30
    draw_limits(monkeypatch, rng, 10_000)
    plain = Service(tmp_path / "plain/store", quota_bytes)
    nfs = Service(tmp_path / "disturbed/store", quota_bytes, faults=(rng, 0.15))
    directories, files = [], [ROOT_HANDLE]
    with closing(plain.adapter), closing(nfs.adapter):
        for _ in range(500):
            plain.user, procedure = ROOT, rng.choice([*SHAPES, *[Procedure.WRITE, Procedure.CREATE] * 6])
            status = plain.status(procedure, draw_arguments(rng, procedure, directories, files))
            plain.adapter._table.flush()
            assert (nfs.send(plain.records[-1]), nfs.update) == (plain.reply, plain.update)
            if status == Status.OK and isinstance(plain.results[0], bytes):
                (directories if procedure == Procedure.MKDIR else files).append(plain.results[0])
            if rng.random() < 0.03:
                rng.choice([nfs.adapter.sync, nfs.adapter.check_disk])()
        assert state_parts(nfs.adapter) == state_parts(plain.adapter)
        check_tree(nfs)
    assert {"_kill", "_interrupt", "_limit_files"} <= nfs.adapter.seen.keys()
