"""Concurrent transactions are strictly serializable, and the checker would notice if they were not."""

from functools import partial

import pytest

from replica_manager.proxy.postgresql.transcript import Transcript
from tests.postgres.list_append import Append, Appenders, Read, Transaction, anomalies

A, B = Append(1, 10), Append(2, 20)
BOTH = {1: [10], 2: [20]}
HISTORIES = {
    "serial": ([Transaction([A, Read(1, [10]), Read(2, [])]), Transaction([Read(1, [10]), B])], BOTH, None),
    "a concurrent read may miss a write": ([Transaction([A, B]), Transaction([Read(1, [])])], BOTH, None),
    "stale read": ([Transaction([A, B]), Transaction([Read(1, [])], began_ns=2, ended_ns=3)], BOTH, "cycle"),
    "write skew": ([Transaction([Read(2, []), A]), Transaction([Read(1, []), B])], BOTH, "cycle"),
    "read skew": ([Transaction([A, B]), Transaction([Read(1, []), Read(2, [20])])], BOTH, "cycle"),
    "circular reads": ([Transaction([A, Read(2, [20])]), Transaction([B, Read(1, [10])])], BOTH, "cycle"),
    "dirty write": ([Transaction([A, Append(1, 12)]), Transaction([Append(1, 11)])], {1: [10, 11, 12]}, "cycle"),
    "intermediate read": ([Transaction([A, Append(1, 11)]), Transaction([Read(1, [10])])], {1: [10, 11]}, "cycle"),
    "aborted read": ([Transaction([A], is_committed=False), Transaction([Read(1, [10])])], {1: []}, "no prefix"),
    "aborted append": ([Transaction([A], is_committed=False)], {1: [10]}, "aborted"),
    "lost append": ([Transaction([A])], {1: []}, "lost"),
    "repeated append": ([Transaction([A])], {1: [10, 10]}, "duplicated"),
    "nobody's append": ([Transaction([A])], BOTH, "invented"),
    "unseen own append": ([Transaction([A, Read(1, [])])], {1: [10]}, "own appends"),
    "swapped own appends": ([Transaction([A, Append(1, 11)])], {1: [11, 10]}, "own appends"),
}


@pytest.mark.parametrize("name", HISTORIES)
def test_the_checker_names_the_anomaly(name):
    history, final, kind = HISTORIES[name]
    assert next((line.partition(":")[0] for line in anomalies(history, final)), None) == kind


@pytest.mark.db
def test_one_front_has_neither_anomalies_nor_conflicts(replicas, db, quick_clients):
    appenders = Appenders(db)
    appenders.run([replicas.connect] * 8, transactions=10)
    assert (appenders.anomalies(), appenders.conflicts) == ([], [])


def on_two_fronts(replicas, db, is_enough) -> Appenders:
    appenders, second = Appenders(db), partial(replicas.connect, port=replicas.add_front())
    while not is_enough(appenders):
        assert len(appenders.history) < 2000
        appenders.run([replicas.connect, second] * 2, transactions=8)
    return appenders


@pytest.mark.db
@pytest.mark.long
def test_two_fronts_have_conflicts_but_no_anomalies(replicas, db):
    assert on_two_fronts(replicas, db, lambda appenders: len(appenders.conflicts) >= 5).anomalies() == []


@pytest.mark.db
@pytest.mark.long
def test_the_checker_finds_an_anomaly_if_replays_do_not_compare_digests(replicas, db, monkeypatch):
    end_step = Transcript.end_step
    monkeypatch.setattr(Transcript, "end_step", lambda self, _digest=b"", **options: end_step(self, **options))
    assert on_two_fronts(replicas, db, Appenders.anomalies).anomalies()[0].startswith(("cycle", "no prefix"))
