"""Login tokens are created privately, kept across restarts, and refused if they are weak or exposed."""

from pathlib import Path

import pytest

from replica_manager.api.tokens import TokenUnusable, load_tokens, role_of


def test_new_tokens_are_private_and_survive_a_restart(tmp_path: Path) -> None:
    tokens = load_tokens(tmp_path / "new")
    assert [path.stat().st_mode & 0o777 for path in (tmp_path / "new").iterdir()] == [0o600, 0o600]
    assert load_tokens(tmp_path / "new") == tokens != load_tokens(tmp_path / "other")


def test_only_a_whole_token_gives_a_role(tmp_path: Path) -> None:
    tokens = load_tokens(tmp_path)
    assert [role_of(tokens, token) for token in tokens.values()] == ["viewer", "admin"]
    assert {role_of(tokens, text) for text in ("", tokens["admin"][:-1], tokens["admin"] + "a", "é")} == {None}


@pytest.mark.parametrize(
    ("content", "mode", "message"),
    [("s3cret" * 8, 0o640, "other users"), ("s3cret", 0o600, "32 to 256"), ("s3cret " * 8, 0o600, "32 to 256")],
)
def test_an_unsafe_file_is_refused_and_not_quoted(tmp_path: Path, content: str, mode: int, message: str) -> None:
    (tmp_path / "admin.token").write_text(content)
    (tmp_path / "admin.token").chmod(mode)
    with pytest.raises(TokenUnusable, match=message) as raised:
        load_tokens(tmp_path)
    assert "s3cret" not in str(raised.value)
    assert (tmp_path / "admin.token").read_text() == content


def test_equal_tokens_are_refused(tmp_path: Path) -> None:
    (tmp_path / "admin.token").write_text("a" * 40)
    (tmp_path / "admin.token").chmod(0o600)
    (tmp_path / "viewer.token").symlink_to("admin.token")
    with pytest.raises(TokenUnusable, match="equal"):
        load_tokens(tmp_path)
