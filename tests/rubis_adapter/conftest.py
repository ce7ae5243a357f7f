"""Fixtures: one replica per database, started once per test session and set back before every test."""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from rubis_adapter.tiers.service_processes import DatabaseKind
from tests.rubis_adapter.replicas import KINDS, Replicas
from tests.rubis_adapter.running_replica import RunningReplica
from tests.rubis_adapter.watched_engine import Watched


@pytest.fixture(scope="session")
def replicas() -> Iterator[Replicas]:
    with ExitStack() as cleanup:
        yield Replicas(cleanup)


@pytest.fixture(params=KINDS)
def site(request: pytest.FixtureRequest, replicas: Replicas) -> RunningReplica:
    """A replica on each of the databases in turn. A test can select some with `only_on`."""
    return replicas.shared(request.param)


@pytest.fixture
def both(site: RunningReplica, replicas: Replicas) -> tuple[RunningReplica, RunningReplica]:
    """`site` and a replica on the next database, so that each database meets both others."""
    kinds = list(DatabaseKind)
    return site, replicas.shared(kinds[(kinds.index(site.kind) + 1) % len(kinds)])


@pytest.fixture
def watched(site: RunningReplica) -> Iterator[Watched]:
    site.expect_changes()
    found = Watched(site)
    yield found
    found.engine.dispose()
    site.replica.open_adapter()  # its cursor has been passed
