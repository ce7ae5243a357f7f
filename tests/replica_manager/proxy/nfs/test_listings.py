"""A loop over a directory ends, and meets each entry once, whatever it does to the directory."""

import asyncio
import random

import pytest

from exec_wrapper.protocol.nfs.constants import Procedure, Status
from exec_wrapper.protocol.nfs.handles import ROOT_HANDLE as TOP
from replica_manager.proxy.nfs import listings
from tests.exec_wrapper.nfs.calls import wide
from tests.replica_manager.proxy.nfs.sites import Program, Proxy
from tests.tiers import long


def disturb(nfs, directory, name, action):
    if action == "recreate":
        nfs.call(Procedure.REMOVE, directory, name)
    elif action == "replace while open":
        nfs.call(Procedure.RENAME, directory, name, directory, b".nfs" + name)
    elif action == "move out and back":
        nfs.call(Procedure.RENAME, directory, name, TOP, name)
        nfs.call(Procedure.RENAME, TOP, name, directory, name)
        return
    nfs.create(name + b"~" * (action == "copy"), directory)


@pytest.mark.parametrize("seed", [*range(8), *map(long, range(8, 60))])
def test_a_listing_has_the_entries_from_its_beginning(nfs, monkeypatch, seed):
    """Each call goes through a new proxy. With an odd seed, the first cookie has no end."""
    rng, directory = random.Random(seed), nfs.mkdir(b"d")
    monkeypatch.setattr(listings, "PROBE_BYTES", rng.choice([140, 300, 2048]))
    names = [b"%d" % number for number in range(rng.randrange(1, 80))]
    for name in names:
        nfs.create(name, directory)
    for name in rng.sample(names, rng.randrange(len(names))):
        nfs.call(Procedure.REMOVE, directory, name)
        names.remove(name)

    async def scenario():
        cookie, seen = 0, []
        if seed % 2:
            *_, (_, name, cookie) = nfs.call(Procedure.READDIR, directory, wide(2), wide(0), 140)[2]
            seen = [b".", b"..", name]
        while len(seen) <= len(names) + 2:
            procedure, *limits = rng.choice([(Procedure.READDIR, 200), (Procedure.READDIRPLUS, 0, 4000)])
            status, results = await Program(Proxy(nfs)).call(procedure, directory, wide(cookie), wide(0), *limits)
            assert status == Status.OK
            if not (entries := results[2]):
                assert results[3]
                break
            for entry in entries[: rng.randint(1, len(entries))]:  # A client may drop the rest from its cache.
                name, cookie = entry[1:3]
                seen.append(name)
                if name in names:
                    actions = ["recreate", "replace while open", "move out and back", "copy"]
                    disturb(nfs, directory, name, rng.choice(actions))
        return seen

    assert asyncio.run(scenario()) == [b".", b"..", *names]


def test_a_cookie_with_an_end_is_refused_if_a_proxy_passes_it_on(nfs):
    assert nfs.status(Procedure.READDIR, TOP, wide(listings.encode_cookie(1, 2)), wide(0), 4000) == Status.BAD_COOKIE


def test_a_cookie_is_a_positive_offset_that_keeps_its_position_and_never_lowers_its_end():
    rng = random.Random(1)
    for width in range(1, 57):
        end = rng.randrange(2 ** (width - 1), 2**width)
        cookie = listings.encode_cookie(position := rng.randint(1, end), end)
        found, rounded = listings.decode_cookie(cookie)
        assert (found, listings.encode_cookie(position, rounded)) == (position, cookie)
        assert rounded == end if width <= 28 else end <= rounded < 2 * end
        assert cookie < 2**63
