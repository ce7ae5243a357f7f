"""An active and a passive store that the tests of a module share."""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, NamedTuple

import pytest

from exec_wrapper.stores.store import Change
from tests.exec_wrapper.database_servers import database_server
from tests.exec_wrapper.stores.contract import content
from tests.exec_wrapper.stores.sql_subjects import PostgreSqlSubject


class Pair(NamedTuple):
    active: PostgreSqlSubject
    passive: PostgreSqlSubject

    def replicate(self, *statements: str) -> Change:
        """Execute a request, undo and reapply it if it has an undo, and apply it on the passive store."""
        store = self.active.store
        store.begin_request(bytes(32))
        before = content(self.active)
        self.active.run(*statements)
        change = store.capture()
        if change.undo is not None:
            store.apply(change.undo)
            assert content(self.active) == before
            store.apply(change.update)
        self.passive.store.apply(change.update)
        assert content(self.passive) == content(self.active)
        return change

    def read_everywhere(self, query: str) -> list[tuple[Any, ...]]:
        """Return the rows that a new connection gets on both stores, and after loading a snapshot."""
        results = []
        for subject in (self.active, self.passive, self.passive):
            if len(results) == 2:
                subject.store.take_state(self.active.store.snapshot_records())
            subject.store.begin_request(bytes(32))
            subject.disconnect()
            results.append(subject.run(query))
        assert results[0] == results[1] == results[2]
        assert content(self.passive) == content(self.active)
        return results[0]


@pytest.fixture(scope="module")
def servers() -> Iterator[tuple[Pair, list[bytes]]]:
    """Two open stores, and their empty state."""
    with ExitStack() as stack:
        pair = Pair(*(PostgreSqlSubject(stack.enter_context(database_server("postgresql"))) for _ in range(2)))
        for subject in pair:
            subject.store.open()
            stack.callback(subject.store.close)
        yield pair, content(pair.active)


@pytest.fixture
def pair(servers: tuple[Pair, list[bytes]]) -> Iterator[Pair]:
    pair, empty = servers
    yield pair
    for subject in pair:
        subject.disconnect()
        subject.store.take_state(iter(empty))
