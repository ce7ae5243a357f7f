"""A file gets the agreed time even if its writer does not own it, and so cannot set that time."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from exec_wrapper.adapter_contract import make_context
from tests.exec_wrapper.adapters.http.lanes import Site, body, running

pytestmark = [pytest.mark.slow, pytest.mark.needs("root")]

OLD_S = 1_000_000_000


@pytest.fixture(scope="module")
def site(shim_library: str) -> Iterator[Site]:
    with running(shim_library) as site:
        yield site


def as_other_user(site: Site, name: str, change: str, result: str) -> tuple[int, int, int]:
    """Change root's `file`. Return the agreed time, and that of the file `result` during and after the request."""
    top = Path(body(site.execute("str(ROOT / 'notes')").reply).strip("'"), name)
    site.execute(
        f"os.makedirs('{top}/in'), os.chdir('{top}'), Path('in/file').write_text('text'), "
        f"[os.chmod(one, 0o777) for one in ('.', 'in', 'in/file')], os.utime('in/file', ({OLD_S}, {OLD_S}))"
    )
    agreed_s = make_context(site.adapter.cursor()).timestamp_us // 10**6
    outcome = site.execute(f"(os.seteuid(33), {change}, os.seteuid(0), int(os.stat('{result}').st_mtime))[-1]")
    return agreed_s, int(body(outcome.reply)), int((top / result).stat().st_mtime)


CHANGES = {
    "append": "os.write(os.open('in/file', os.O_WRONLY | os.O_APPEND), b'more')",
    "overwrite": "Path('in/file').write_text('text')",
    "truncate": "os.truncate('in/file', 1)",
    "touch": "os.utime('in/file')",
    "touch-descriptor": "os.utime(os.open('in/file', os.O_WRONLY))",
    "child": "os.seteuid(0), __import__('subprocess').run(['bash', '-c', 'echo more >> in/file'], user=33)",
}


@pytest.mark.parametrize("name", CHANGES)
def test_each_kind_of_change_gives_the_agreed_time(site: Site, name: str) -> None:
    agreed_s, *seen = as_other_user(site, name, CHANGES[name], "in/file")
    assert seen == [agreed_s, agreed_s]


def test_the_time_follows_a_file_that_is_moved_afterwards(site: Site) -> None:
    agreed_s, *seen = as_other_user(site, "moved", f"{CHANGES['append']}, os.rename('in', 'out')", "out/file")
    assert seen == [agreed_s, agreed_s]


def test_a_file_that_is_only_opened_keeps_its_time(site: Site) -> None:
    assert as_other_user(site, "opened", "open('in/file', 'a').close()", "in/file")[1:] == (OLD_S, OLD_S)
