"""Writing settings into a description."""

import difflib
import tomllib
from pathlib import Path

import pytest

from images.services.schema import TEMPLATES, template_names
from replica_manager.services.errors import ServiceError
from replica_manager.services.rehearsal.settings import Setting, replace_content, with_settings

DROP = Setting(("replies", "drop_headers"), ("X-Runtime",), extends=True)
KEPT = Setting(("server",), "kept")
FIXED = """\
# The shop.
name   = 'shop'  # short
state = [
  "/data",  # orders
+  "/uploads",
]

# The first server.
+server = "kept"
[[process]]
name = "a"

[[process]]
name = "b"

# Its code.
+replace_workers = true
[[file]]
content = '''
[replies]
server = 1
'''
+
+[replies]
+drop_headers = ["X-Runtime"]
"""


def test_only_the_lines_of_the_settings_are_added() -> None:
    text = "".join(line for line in FIXED.splitlines(keepends=True) if not line.startswith("+"))
    state = Setting(("state",), ("/data", "/uploads"), extends=True)
    settings = [state, KEPT, Setting(("process", 1, "replace_workers"), True), DROP]
    assert with_settings(text, settings) == with_settings(text, settings * 2) == FIXED.replace("+", "")


@pytest.mark.parametrize(
    "text",
    [
        'replies = { framing = ["git"] }\n',
        'replies.framing = ["git"]\nserver = "replaceable"  # why\n',
        '[ "replies" ]\nframing = ["git"]',
        '[replies]\ndrop_headers = []\nframing = ["git"]',
    ],
)
def test_every_spelling_of_a_table_can_be_edited(text: str) -> None:
    edited = with_settings(f'name = "a"\n{text}', [DROP, KEPT])
    replies = {"framing": ["git"], "drop_headers": ["X-Runtime"]}
    assert tomllib.loads(edited) == {"name": "a", "server": "kept", "replies": replies}
    assert edited.count("# why") == text.count("# why")


@pytest.mark.parametrize("name", template_names())
def test_an_example_keeps_its_lines(name: str) -> None:
    text = (TEMPLATES / name / "service.toml").read_text()
    edited = with_settings(text, [Setting(("new",), True)])
    changes = [line for line in difflib.ndiff(text.split("\n"), edited.split("\n")) if line[0] != " "]
    assert changes in (["+ new = true"], ["+ new = true", "+ "])


def test_a_file_keeps_its_mode_and_its_link_and_a_concurrent_edit(tmp_path: Path) -> None:
    file, link = tmp_path / "file", tmp_path / "link"
    file.write_bytes(b"old")
    file.chmod(0o660)
    link.symlink_to(file)
    replace_content(link, b"old", b"new")
    with pytest.raises(ServiceError, match="was edited during the rehearsal"):
        replace_content(link, b"old", b"newer")
    assert (file.read_bytes(), file.stat().st_mode & 0o777, link.is_symlink()) == (b"new", 0o660, True)
    assert sorted(tmp_path.iterdir()) == [file, link]


def test_a_key_is_removed_with_all_its_lines() -> None:
    text = 'name = "a"\nreads = [\n  "/",  # all\n]\nstate = []\n'
    assert with_settings(text, [Setting(("reads",), None)] * 2) == 'name = "a"\nstate = []\n'
