"""An image gets the libraries that its own Python needs, whichever Python builds it."""

import pytest

from images.markers import for_guest

REQUIREMENTS = b"""\
# a comment; with a semicolon
old==1 ; python_full_version < '3.11.3' \\
    --hash=sha256:1 \\
    --hash=sha256:2
    # via redis
middle==2; python_version == "3.13" --hash=sha256:3  # a comment
new==3 ; python_version >= "3.14" \\
    --hash=sha256:4
always==4 \\
    --hash=sha256:5
"""


@pytest.mark.parametrize("newline", [b"\n", b"\r\n"])
@pytest.mark.parametrize(
    ("release", "expected"),
    [("bookworm", "old==1 --hash=sha256:1 --hash=sha256:2"), ("trixie", "middle==2 --hash=sha256:3")],
)
def test_markers_are_evaluated_for_the_guest(release, expected, newline):
    lines = for_guest(REQUIREMENTS.replace(b"\n", newline), release).decode().splitlines()
    words = [word for line in lines for word in line.partition("#")[0].split() if word != "\\"]
    assert words == [*expected.split(), "always==4", "--hash=sha256:5"]


def test_an_invalid_marker_is_left_for_pip_to_report():
    assert for_guest(b"a==1 ; pithon < 3\n", "bookworm") == b"a==1 ; pithon < 3\n"
