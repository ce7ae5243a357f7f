"""A run accounts for everything that it leaves out."""

from pathlib import Path

import pytest

from tests.needs import EVERYTHING


@pytest.mark.slow
@pytest.mark.parametrize(("everything", "status", "text"), [("0", 0, "2 whole files"), ("1", 1, "2 errors")])
def test_files_with_the_same_need_are_all_reported_by_a_worker(pytester, monkeypatch, everything, status, text):
    module = "from tests.needs import need\nneed('no-such-program')"
    pytester.makepyfile(test_a=module, test_b=module, test_c="def test(): pass")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv(EVERYTHING, everything)

    result = pytester.runpytest_subprocess("-pxdist", "-n1", "-ptests.needs")

    assert result.ret == status
    assert text in result.stdout.str()
