"""Where incomplete entries are kept, and how large they are.

Source: docs/internals/decisions.md, 0031.
"""

from replica_manager.core.cell.entries import Fragment
from replica_manager.core.cell.fragments import PartialEntries
from replica_manager.protocol.large_values import LARGE_BYTES, MemoryBuffer


def test_collected_and_later_fragments_go_to_the_buffers_that_are_provided() -> None:
    buffers: list[MemoryBuffer] = []

    def new_buffer() -> MemoryBuffer:
        buffers.append(MemoryBuffer())
        return buffers[-1]

    entries = PartialEntries()
    entries.add(0, Fragment(1, 1, 6, 0, 0, b"abc"))
    entries.use_buffers(new_buffer)
    entries.add(1, Fragment(1, 1, 6, 0, 0, b"x"))
    assert [len(buffer) for buffer in buffers] == [3, 1]
    assert entries.add(0, Fragment(1, 1, 6, 3, 0, b"def")) == b"abcdef"


def test_only_several_large_fragments_are_worth_delaying_a_copy_of_the_state() -> None:
    entries = PartialEntries()
    fragment = Fragment(1, 1, 2 * LARGE_BYTES, 0, 0, bytes(LARGE_BYTES))
    verdicts = []
    for server in range(5):
        entries.add(server, fragment)
        verdicts.append(entries.is_large)
    assert verdicts == [False, False, False, False, True]
