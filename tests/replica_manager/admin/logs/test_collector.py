"""The output of domains is hostile. It stays text, within its budget, and each line is collected once."""

import os
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from replica_manager.admin.logs import collected_file
from replica_manager.admin.logs.collected_file import FILE_NAME, CollectedFile
from replica_manager.admin.logs.collector import BURST_BYTES, BYTES_PER_S, ENTRY_BYTES, POSITIONS_FILE, Collector
from replica_manager.admin.logs.entries import LINE_BYTES_MAX, LogEntry, LogQuery
from replica_manager.admin.logs.journal import datagram_of
from replica_manager.records.events.file import EventFile
from replica_manager.records.events.log import EventLog

CONSOLE = "s0.g1.console"


class Directory:
    """A log directory with a collector, and a clock that can run ahead."""

    def __init__(self, path: Path) -> None:
        self.path, self.ahead_s, self.is_journal_down = path, 0.0, False
        self.entries: list[LogEntry] = []
        self._began_s = time.monotonic()
        self.restart()

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._began_s

    def restart(self) -> None:
        self._collector = Collector(self.path, self.path, self._write)

    def _write(self, entries: Sequence[LogEntry]) -> None:
        if self.is_journal_down:
            raise ConnectionRefusedError
        self.entries += entries

    def append(self, data: bytes, name: str = CONSOLE) -> None:
        with (self.path / name).open("ab") as file:
            file.write(data)

    def poll(self, after_s: float = 0.0) -> list[str]:
        self.ahead_s += after_s
        self.entries = []
        self._collector.poll(round((time.time() + self.ahead_s) * 1e6))
        return [entry.text for entry in self.entries]


@pytest.fixture
def log(tmp_path: Path) -> Directory:
    return Directory(tmp_path)


def test_a_domain_chooses_only_the_text_of_its_entries(log: Directory) -> None:
    log.append(b"<0>fatal\nPRIORITY=0\rSPARE_DOMAIN=s1.g1\r\n\x1b]0;title\x07\xff\0\xe2\x80\xae\n\n")
    os.utime(log.path / CONSOLE, (0, 0))
    assert log.poll() == ["<0>fatal", r"PRIORITY=0\rSPARE_DOMAIN=s1.g1", r"\x1b]0;title\x07\xff\x00\u202e"]
    for entry in log.entries:
        fields = [line.split("=", 1) for line in datagram_of("shop", entry).decode().splitlines()]
        assert [value for name, value in fields if name in ("PRIORITY", "SPARE_DOMAIN")] == ["6", "s0.g1"]
        assert entry.at_us > (time.time() - 3600) * 1e6


def test_credentials_are_masked_without_hiding_other_lines(log: Directory) -> None:
    key = b"MIIEvQIBADANBgkqhkiG9w0BAQEFAASCBKcwggSjAgEAAoIBAQC7VJTUt9Us8cKj"
    log.append(b'mysql://shop:hunter2@db\npassword="hunter2\nnext\n-----BEGIN PRIVATE KEY-----\n' + key + b"\n")
    lines = log.poll()
    assert (len(lines), lines[2], lines[4], "hunter2" in str(lines)) == (5, "next", "[masked]", False)


def test_an_endless_line_is_cut_once(log: Directory) -> None:
    log.append(b"x" * 3 * LINE_BYTES_MAX)
    assert log.poll() == ["x" * LINE_BYTES_MAX + " [cut]"]
    log.append(b"y" * 3 * LINE_BYTES_MAX)
    assert log.poll(5) == []
    log.append(b"y\nnext\n")
    assert log.poll() == ["next"]


def test_last_words_without_a_line_break_are_shown_and_never_split(log: Directory) -> None:
    log.append(b"token=abc")
    assert (log.poll(-0.5), log.poll(2), log.poll(2)) == ([], ["token=[masked]"], [])
    log.restart()
    assert log.poll() == []
    log.append(b"def\n")
    assert log.poll() == ["token=[masked]"]


@pytest.mark.parametrize("line", [b"flood\n", b"\n", b"\x1b" * 4000 + b"\n"], ids=["short", "empty", "escapes"])
@pytest.mark.slow
def test_a_flood_keeps_to_the_budget_and_spares_other_files(log: Directory, line: bytes) -> None:
    used_bytes, warnings = 0, 0
    for second in range(12):
        log.append(line * (300_000 // len(line)) + b"newest\n")
        log.append(b"calm %d\n" % second, "s0.g2.console")
        assert {"newest", f"calm {second}"} <= set(log.poll(1))
        flood = [entry for entry in log.entries if entry.domain == "s0.g1"]
        used_bytes += sum(ENTRY_BYTES + len(entry.text) for entry in flood if entry.level == "info")
        warnings += sum("exceed the rate limit" in entry.text for entry in flood)
    assert used_bytes <= BURST_BYTES + (12 + log.elapsed_s) * BYTES_PER_S
    assert 2 <= warnings <= 2 + log.elapsed_s / 10


def test_a_huge_file_is_not_read(log: Directory) -> None:
    log.append(b"")
    os.truncate(log.path / CONSOLE, 1 << 40)
    log.append(b"\nlast\n")
    assert log.poll() == [f"skipped {(1 << 40) + 1} bytes of output, which exceed the rate limit", "last"]


def test_an_emptied_or_replaced_file_is_read_from_its_start(log: Directory) -> None:
    log.append(b"first\n")
    log.poll()
    (log.path / CONSOLE).write_bytes(b"longer than before\n")
    assert log.poll() == ["longer than before"]
    (log.path / CONSOLE).unlink()
    log.append(b"new\n")
    assert log.poll() == ["new"]


def test_no_line_is_lost_or_repeated_by_a_restart_a_stopped_journal_or_a_full_disk(log: Directory) -> None:
    log.append(b"one\n")
    log.poll()
    log.append(b"two\n")
    log.restart()
    log.is_journal_down = True
    with pytest.raises(ConnectionRefusedError):
        log.poll()
    log.is_journal_down = False
    (log.path / POSITIONS_FILE).with_suffix(".new").mkdir()
    assert log.poll() == ["two"]
    log.append(b"three\n")
    assert log.poll() == ["three"]


def test_events_are_worded_and_followed_across_a_rotation(log: Directory) -> None:
    events = EventLog(1, lambda: 7, EventFile(log.path / "events-1.jsonl", bytes_max=400))
    events.record("witness_used", silent=["s1"])
    assert log.poll() == ["witnesses vote in place of s1"]
    for number in range(3):
        events.record("domain_gone", domain="s1.g2", reason=f"line\n{number}")
    events.close()
    assert (log.path / "events-1.jsonl.1").exists()
    assert log.poll() == [rf"s1.g2 stopped: line\n{number}" for number in range(3)]
    assert log.entries[0] == LogEntry(7, "event", "s1", "warning", log.entries[0].text, "s1", "s1.g2", "domain_gone")


def test_the_collected_file_is_bounded_and_followed(log: Directory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collected_file, "FILE_BYTES_MAX", 1000)
    monkeypatch.setattr(collected_file, "POLL_S", 0)
    supervisor, following = CollectedFile(log.path), CollectedFile(log.path).follow(LogQuery(1))
    for number in range(40):
        log.append(b"line %d\n" % number)
        supervisor.collect()
        assert next(following).text == f"line {number}"
    assert sum(path.stat().st_size for path in log.path.glob(f"{FILE_NAME}*")) < 2500
    assert [entry.text for entry in CollectedFile(log.path).read(LogQuery(2))] == ["line 38", "line 39"]
