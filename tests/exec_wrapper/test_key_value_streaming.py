"""The key-value examples need little memory beyond their state to send, load, store and read a snapshot."""

import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from exec_wrapper.examples import key_value_files
from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.examples.key_value_commands import encode_field
from exec_wrapper.examples.key_value_files import DamagedFile, KeyValueFiles
from exec_wrapper.examples.key_value_next import KeyValueNextAdapter

VALUES, VALUE_BYTES = 256, 32 * 1024
STATE_BYTES = VALUES * VALUE_BYTES


def entries() -> Iterator[bytes]:
    return (encode_field(b"%04d" % number) + encode_field(bytes(VALUE_BYTES)) for number in range(VALUES))


def peak_bytes(work: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("kind", [KeyValueAdapter, KeyValueNextAdapter])
def test_a_transfer_and_a_restart_hold_the_state_only_once(kind: type[KeyValueAdapter], tmp_path: Path) -> None:
    donor, state_format = kind(), kind.state_format
    donor.set_state(5, 1, entries())
    with closing(kind(tmp_path)) as fresh:
        peak = peak_bytes(lambda: fresh.set_state(5, state_format, donor.take_state(5, state_format, 50_000)))
    assert STATE_BYTES < peak < 1.2 * STATE_BYTES
    assert STATE_BYTES < peak_bytes(lambda: kind(tmp_path).close()) < 1.2 * STATE_BYTES
    with closing(kind(tmp_path)) as restarted:
        assert b"".join(restarted.take_state(5, 1, 50_000)) == b"".join(entries())


def test_a_large_snapshot_is_not_rewritten_for_a_short_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_value_files, "LOG_BYTES_MAX", 100)
    with closing(KeyValueFiles(tmp_path)) as files:
        files.write_snapshot(1, bytes(8_000))
        files.append(2, [bytes(900)])
        was_long = files.is_log_long
        files.append(3, [bytes(900)])
        assert (was_long, files.is_log_long) == (False, True)


@pytest.mark.parametrize("size", [0, 3, 16, 23, 30])
def test_a_truncated_snapshot_file_is_damaged(size: int, tmp_path: Path) -> None:
    with closing(KeyValueFiles(tmp_path)) as files:
        files.write_snapshot(1, bytes(100))
        (tmp_path / "snapshot").write_bytes((tmp_path / "snapshot").read_bytes()[:size])
        with pytest.raises(DamagedFile):
            files.stream_snapshot()
