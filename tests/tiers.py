"""A pytest plug-in that selects and schedules the tests of one `make` target: `pytest --tier long`.

Each test belongs to one of `test`, `long` and `release`, by the marker of that name.
`check` is the quick part of `test`.
"""

from collections.abc import Iterable

import pytest
from xdist.scheduler import LoadFileScheduling

NOT_QUICK = frozenset({"slow", "vm", "netns", "disk", "db", "browser"})
"""The markers that keep a test of `make test` out of `make check`."""
WHOLE_SYSTEMS = ("tests/hosts/", "tests/vm/")
"""Each of these directories gets one worker, so that its tests do not starve each other."""
SHARED_DATABASES = "tests/postgres/"
"""In `make test`, this directory gets one worker too, because each worker would start three databases for it."""
TIMEOUT_S = 1800
"""For a test of `long` or `release` without a timeout of its own."""


def long(*values, **options):
    """Return a case for `parametrize` or a fixture's `params` that `make test-long` runs."""
    return pytest.param(*values, marks=pytest.mark.long, **options)


def release(*values, **options):
    """Return a case that `make test-release` runs."""
    return pytest.param(*values, marks=pytest.mark.release, **options)


def sample(cases: Iterable, *, every: int = 0, keep: Iterable = (), rest=long) -> list:
    """Pass the cases to `rest`, except every Nth one and those in `keep`. A plain tuple holds several parameters."""
    cases, keep = list(cases), list(keep)
    assert all(case in cases for case in keep), f"not all of {keep} are cases"
    keep += cases[::every] if every else []
    return [case if case in keep else rest(*case) if type(case) is tuple else rest(case) for case in cases]


def tier_of(item: pytest.Item) -> str:
    markers = {marker.name for marker in item.iter_markers()}
    if "release" in markers:
        return "release"
    if "long" in markers:
        return "long"
    return "test" if markers & NOT_QUICK else "check"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=["check", "test", "long", "release"], help="run the tests of one make target")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "long: run by make test-long, not by make test")
    config.addinivalue_line("markers", "release: run only by make test-release, even if it is also marked long")
    config.addinivalue_line("markers", "alone: a test of long or release that needs an idle machine")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    wanted = config.getoption("--tier")
    selected, others = [], []
    for item in items:
        tier = tier_of(item)
        if tier in ("long", "release") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(TIMEOUT_S))
        is_wanted = wanted in (None, tier) or (wanted, tier) == ("test", "check")
        (selected if is_wanted else others).append(item)
    config.hook.pytest_deselected(items=others)
    # Slow files go first, so that no worker is idle at the end.
    slow_files = {item.path for item in selected if tier_of(item) != "check"}
    items[:] = sorted(
        selected, key=lambda item: (not item.nodeid.startswith(WHOLE_SYSTEMS), item.path not in slow_files)
    )


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log):
    return _Scheduler(config, log) if config.getoption("dist") == "loadfile" else None


class _Scheduler(LoadFileScheduling):
    def _split_scope(self, nodeid: str) -> str:
        if nodeid.startswith(SHARED_DATABASES) and self.config.getoption("--tier") == "test":
            return SHARED_DATABASES
        return next(filter(nodeid.startswith, WHOLE_SYSTEMS), None) or super()._split_scope(nodeid)
