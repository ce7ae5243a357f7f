"""Each test runs in one tier, and is left out only with a reason."""

import pytest

from tests.needs import EVERYTHING
from tests.tiers import sample

TIERS = """
import pytest
from tests.tiers import release, sample
def test_plain(): pass
@pytest.mark.db
@pytest.mark.parametrize("seed", sample(range(4), every=3, keep=[1]))
def test_seed(seed): pass
@pytest.mark.long
@pytest.mark.parametrize("rounds", [5, release(200)])
def test_rounds(rounds): pass
"""
NEEDS = """
import pytest
from tests.needs import need
@pytest.fixture
def server(): need("no-such-server")
@pytest.fixture(scope="module")
def too_early(): raise AssertionError
@pytest.mark.needs("sh", "module:json", "/pro?")
def test_possible(): pass
@pytest.mark.needs("no-such-server")
def test_marked(too_early): pass
def test_with_fixture(server): pass
"""


@pytest.fixture(autouse=True)
def _without_other_plugins(monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")


@pytest.mark.parametrize(
    ("tier", "names"),
    [
        ("check", "plain"),
        ("test", "plain seed[0] seed[1] seed[3]"),
        ("long", "seed[2] rounds[5]"),
        ("release", "rounds[200]"),
    ],
)
def test_markers_decide_the_tier(pytester, tier, names):
    pytester.makeini("[pytest]\nmarkers = db\n timeout")
    pytester.makepyfile(TIERS)
    passed, _, _ = pytester.inline_run("-ptests.tiers", "--assert=plain", "--tier", tier).listoutcomes()
    assert [report.nodeid.partition("::test_")[2] for report in passed] == names.split()


def test_a_sample_cannot_keep_a_case_that_is_gone():
    with pytest.raises(AssertionError, match="renamed"):
        sample(["present"], keep=["renamed"])


def run_with_needs(pytester):
    pytester.makepyfile(test_a=NEEDS, test_b="from tests.needs import need\nneed('module:absent')\nimport absent")
    return pytester.runpytest("-ptests.needs", "--assert=plain", "--continue-on-collection-errors")


def test_a_run_ends_with_what_it_left_out_and_why(pytester, monkeypatch):
    monkeypatch.delenv(EVERYTHING, raising=False)
    result = run_with_needs(pytester)
    result.assert_outcomes(passed=1, skipped=3)
    assert result.ret == 0
    assert list(filter(None, result.outlines))[-3:-1] == [
        "needs the Python module absent: 1 whole file in test_b.py",
        "needs the program no-such-server: 2 tests in test_a.py",
    ]


def test_leaving_anything_out_fails_when_everything_is_required(pytester, monkeypatch):
    monkeypatch.setenv(EVERYTHING, "1")
    result = run_with_needs(pytester)
    result.assert_outcomes(passed=1, errors=3)
    assert result.ret == 1
