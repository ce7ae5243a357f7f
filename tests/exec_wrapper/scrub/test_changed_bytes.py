"""A changed byte on a disk is found or is harmless, and a healthy disk is never reported.

`SPARE_DAMAGE_SEEDS=FIRST:END` selects other seeds.
"""

import os
import random
import re
from collections import defaultdict
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from exec_wrapper.protocol.wire import SCRUB_CLEAN, SCRUB_RUNNING
from exec_wrapper.scrub.steps import Scrubber
from exec_wrapper.stores.store import StoreError
from tests.exec_wrapper.scrub.replicas import damage_in, filled_replica
from tests.tiers import long, release

pytestmark = [pytest.mark.db, pytest.mark.disk]
SEEDS = range(*map(int, os.environ.get("SPARE_DAMAGE_SEEDS", "0:20").split(":")))
KINDS = ["key-value", "files", long("sqlite"), long("outbox"), "redis", "mariadb", "postgresql", long("sql")]
LEFT_TO_COMPARISON = re.compile(r"/pg_xact/|/site/(.*\.frm|db\.opt)$")
"""These files have no checksums. Damage that matters changes the snapshot, which the cell compares."""
_NUMBERS = count(8)


@pytest.fixture(scope="module", params=KINDS)
def replica(request, shim_library):
    with filled_replica(request.param, shim_library) as filled:
        yield filled


def files_of(replica) -> Iterator[Path]:
    """The template of an empty database belongs to the image."""
    paths = sorted(replica.disk.path.rglob("*"))
    return (path for path in paths if "template" not in path.parts and path.is_file() and path.stat().st_size)


@pytest.mark.long
def test_a_byte_of_a_row_an_index_a_file_or_the_journal_is_found_despite_the_caches(replica):
    assert not damage_in(replica.state.check_disk())
    found = set()
    for path in files_of(replica):
        if not re.search(r"pg_wal|ib_logfile|binlog|ibtmp|0024spare", str(path)):
            content = path.read_bytes()
            for offset in {content.rfind(text) for text in (b"NOTE3z", b"NOTE7z", b"name7z")} - {-1}:
                with replica.disk.changed(path, offset):
                    assert path.read_bytes() == content
                    assert damage_in(replica.state.check_disk()), (path, offset)
                found.add(path)
    assert len(found) >= 2
    assert not damage_in(replica.state.check_disk())


@pytest.mark.parametrize("seeds", [long(SEEDS[:5], id="first"), release(SEEDS[5:], id="rest")])
@pytest.mark.timeout(3600)
def test_any_byte_is_found_or_is_harmless(replica, seeds):
    content = replica.content()
    for seed in seeds:
        replica.settle()
        path, offset, mask = _choose(replica, random.Random(seed))
        print(f"seed {seed}: byte {offset} of {path.relative_to(replica.disk.path)} ^ {mask}:", end=" ")
        with replica.disk.changed(path, offset, mask):
            if damage_in(replica.state.check_disk()):
                print("found")
                continue
            replica.stop()
            replica.disk.unmount()
            replica.disk.mount()
            replica.start()
            try:
                is_harmless = replica.content() == content and not damage_in(replica.state.check_disk())
            except StoreError:
                is_harmless = False
            print("harmless" if is_harmless else "differs")
            assert is_harmless or LEFT_TO_COMPARISON.search(str(path))
            replica.stop()
        replica.start(rebuilds=True)
    assert not damage_in(replica.state.check_disk())


def _choose(replica, rng: random.Random) -> tuple[Path, int, int]:
    """Choose among kinds of files, so that a thousand catalogs do not hide the others, and a byte near some data."""
    kinds = defaultdict(list)
    for path in files_of(replica):
        kinds[re.sub(r"\d[\dA-F]*|(?<=/)(mysql|sys|performance_schema)/[^.]*", "", str(path))].append(path)
    while True:
        path = rng.choice(kinds[rng.choice(sorted(kinds))])
        content = path.read_bytes()
        used = [at for at in range(0, len(content), 512) if content[at : at + 512].strip(b"\0")]
        if used:
            start = rng.choice(used)
            return path, rng.randrange(start, min(start + 512, len(content))), rng.randrange(1, 256)


@pytest.mark.parametrize("writes", [12, long(40), release(300)])
def test_writes_and_loaded_snapshots_between_the_steps_are_no_damage(replica, writes):
    rng = random.Random(SEEDS[0])
    while writes > 0:
        scrubber = Scrubber(replica.state.check_disk, count(step=0.01).__next__)  # One piece of work in each step.
        for step in count():
            scrubber.step(is_idle=True)
            if scrubber.report.state != SCRUB_RUNNING:
                break
            if rng.random() < max(0.005, 2 / (step + 4)):
                replica.write(next(_NUMBERS))
                rng.choices([replica.state.sync, replica.settle, replica.reload], [20, 2, 1])[0]()
                writes -= 1
        assert (scrubber.report.state, scrubber.report.text) == (SCRUB_CLEAN, "")
