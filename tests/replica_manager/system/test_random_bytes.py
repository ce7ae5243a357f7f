"""Random bytes that are drawn in blocks are as good as those drawn one request at a time."""

import pytest

from replica_manager.system.random_bytes import BLOCK_BYTES, RandomBytes


@pytest.mark.parametrize("count", [16, 17, BLOCK_BYTES, BLOCK_BYTES + 1])
def test_pieces_are_whole_and_none_comes_twice_also_across_blocks(count: int) -> None:
    source = RandomBytes()
    pieces = [source.take(count) for _ in range(1000)]
    assert {len(piece) for piece in pieces} == {count}
    assert len({piece[:8] for piece in pieces} | {piece[-8:] for piece in pieces}) == 2000
