"""Generated histories of several sessions; see the package `interleaved`."""

import pytest

from tests.postgres.interleaved.history import EPISODES, History, subject_of
from tests.postgres.plain import plain_server
from tests.tiers import long, release

pytestmark = [pytest.mark.db, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def alone():
    with plain_server() as server:
        yield server.empty_database()


def test_a_history_with_every_episode_gives_the_answers_of_postgresql(replicas, alone):
    History(1, subject_of(replicas, idle_s=0.1), alone, print).run(list(EPISODES), statement_count=12)


@pytest.mark.parametrize("seed", [long(2), long(3), *map(release, range(4, 8))])
def test_longer_histories_give_the_answers_of_postgresql(replicas, alone, seed):
    History(seed, subject_of(replicas), alone, print).run()
