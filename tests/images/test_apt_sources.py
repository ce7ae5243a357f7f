"""Images come from the mirrors that the machine's own apt uses."""

from pathlib import Path

import pytest

from images.apt_sources import (
    DEBIAN_KEYRING,
    AptSource,
    parse_index_targets,
    proxy_options,
    public_sources,
    select_sources,
    sources_for,
)
from images.errors import BuildToolMissing
from tests.needs import need

MAIN = AptSource("http://mirror.example/debian/", "bookworm", "main", None)
UPDATES = AptSource("http://mirror.example/debian/", "bookworm-updates", "main", None)
SECURITY = AptSource("http://mirror.example/debian-security/", "bookworm-security", "main", None)


def _target(source: AptSource, origin: str = "Debian", entry: str = "/nowhere:1") -> str:
    return f"{source.uri}|{source.suite}|{source.component}|{origin}|{entry}\n"


def test_each_index_counts_once() -> None:
    """apt lists it for every architecture."""
    assert list(parse_index_targets(_target(MAIN) * 2 + _target(UPDATES))) == [MAIN, UPDATES]


def test_other_vendors_are_left_out() -> None:
    """Even if they call their suite as Debian does; and so are Debian's other components."""
    text = _target(MAIN, origin="Example Ltd") + "http://mirror.example/debian/|bookworm|non-free|Debian|/x:1\n"

    assert list(parse_index_targets(text)) == []


def test_indexes_that_apt_has_not_fetched_yet_count() -> None:
    """Their origin is not known then; apt leaves the word as it is, or empty."""
    assert list(parse_index_targets(_target(MAIN, origin="$(ORIGIN)"))) == [MAIN]
    assert list(parse_index_targets(_target(MAIN, origin=""))) == [MAIN]


@pytest.mark.parametrize(
    "content",
    [
        "Types: deb\nSigned-By: /usr/share/keyrings/k.gpg\n",
        "deb [arch=amd64 signed-by=/usr/share/keyrings/k.gpg] http://mirror.example bookworm main\n",
    ],
)
def test_the_key_of_a_source_is_the_one_in_apts_configuration(tmp_path: Path, content: str) -> None:
    """In either format of sources; the guest's packages are checked with it."""
    sources = tmp_path / "debian.sources"
    sources.write_text(content)

    [source] = parse_index_targets(_target(MAIN, entry=f"{sources}:1"))

    assert source.keyring == Path("/usr/share/keyrings/k.gpg")
    assert source.as_line() == ("deb [signed-by=/usr/share/keyrings/k.gpg] http://mirror.example/debian/ bookworm main")


def test_a_release_is_taken_with_its_updates() -> None:
    """Security updates too; other releases and backports are not mixed in."""
    other = AptSource("http://mirror.example/debian/", "trixie", "main", None)
    backports = AptSource("http://mirror.example/debian/", "bookworm-backports", "main", None)

    assert select_sources((MAIN, UPDATES, SECURITY, other, backports), "bookworm") == (MAIN, UPDATES, SECURITY)


def test_another_release_is_looked_up_on_the_same_mirrors() -> None:
    """Guests of different releases fail differently; the machine itself need not know them."""
    found = select_sources((MAIN, SECURITY), "trixie")

    assert [source.suite for source in found] == ["trixie", "trixie-security"]
    assert [source.uri for source in found] == [MAIN.uri, SECURITY.uri]


@pytest.fixture
def sources_list(tmp_path, monkeypatch):
    """The sources of an apt that has a proxy, trusts no key and has fetched nothing."""
    need("apt-get", str(DEBIAN_KEYRING))
    (tmp_path / "etc/apt").mkdir(parents=True)
    (tmp_path / "apt.conf").write_text(f'Dir "{tmp_path}"; Acquire::http::Proxy "http://proxy.example:3142";')
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    return tmp_path / "etc/apt/sources.list"


@pytest.mark.slow
@pytest.mark.needs("mmdebstrap")
def test_ubuntu_gets_the_mirror_and_the_keys_of_debian_through_its_own_proxy(sources_list):
    sources_list.write_text("deb http://mirror.example/ubuntu noble main universe\n")

    found = sources_for("bookworm")

    assert [source.suite for source in found] == ["bookworm", "bookworm-updates", "bookworm-security"]
    assert all(
        source.uri.endswith(("/debian", "/debian-security")) and source.keyring == DEBIAN_KEYRING for source in found
    )
    assert proxy_options() == ('Acquire::http::Proxy "http://proxy.example:3142";',)


def test_a_configured_mirror_is_used_even_before_apt_has_fetched_from_it(sources_list):
    sources_list.write_text(f"deb http://mirror.example/ubuntu noble main\n{MAIN.as_line()}\n")

    assert sources_for("bookworm") == (MAIN,)


@pytest.mark.parametrize(
    ("file", "content"),
    [
        ("all.list", "# signed-by=/old.gpg\ndeb [signed-by=/vendor.gpg] {0} bookworm main\n\n{line}\n"),
        (
            "all.sources",
            "## Signed-By: /old.gpg\n\n{stanza}{0}\nSigned-By: /vendor.gpg\n\n\n{stanza}{1}\nSigned-By: {2}\n",
        ),
    ],
    ids=["lines", "stanzas"],
)
def test_before_apt_has_fetched_anything_another_vendor_is_known_by_its_key(sources_list, file, content):
    debian = AptSource(MAIN.uri, "bookworm", "main", DEBIAN_KEYRING)
    parts = {"line": debian.as_line(), "stanza": "Types: deb\nSuites: bookworm\nComponents: main\nURIs: "}
    (directory := sources_list.with_suffix(".list.d")).mkdir()
    (directory / file).write_text(content.format("http://vendor.example", MAIN.uri, DEBIAN_KEYRING, **parts))

    assert sources_for("bookworm") == (debian,)


def test_missing_keys_are_an_error_that_names_their_package(tmp_path):
    with pytest.raises(BuildToolMissing) as raised:
        public_sources("bookworm", tmp_path / "keys.gpg")

    assert "apt-get install debian-archive-keyring" in raised.value.hint
