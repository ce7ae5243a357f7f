"""Paths and users mean what they mean in the container."""

from pathlib import Path

import pytest

from exec_wrapper.adapters.container.preparation import prepare_tree, prepare_volume
from exec_wrapper.adapters.container.tree import Account, Tree
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.protocol.description import Container, Description, StoreSpec
from exec_wrapper.protocol.image_interface import PHP_SESSIONS

pytestmark = pytest.mark.needs("root")


@pytest.fixture
def tree(tmp_path: Path) -> Tree:
    (tmp_path / "root").mkdir()
    tree = Tree(str(tmp_path / "root"))
    tree.write("/etc/passwd", b"# users\n\nbroken\napp:x:1000:1001::/app:/bin/sh\n")
    tree.write("/etc/group", b"app:x:1001:\nmail:x:8:other,app\nstaff:x:50:\n")
    return tree


@pytest.mark.parametrize(
    ("user", "account"),
    [
        ("", Account(0, 0, [0], "/")),
        ("root", Account(0, 0, [0], "/")),
        ("app", Account(1000, 1001, [8, 1001], "/app")),
        ("1000", Account(1000, 1001, [8, 1001], "/app")),
        ("app:staff", Account(1000, 50, [50], "/app")),
        ("77", Account(77, 0, [0], "/")),
        ("77:78", Account(77, 78, [78], "/")),
    ],
)
def test_a_user_is_resolved_as_in_docker(tree: Tree, user: str, account: Account) -> None:
    assert tree.account(user) == account


@pytest.mark.parametrize(("user", "cause"), [("daemon", "no user"), ("app:tty", "no group"), ("70000", "above 65535")])
def test_an_unusable_user_is_refused(tree: Tree, user: str, cause: str) -> None:
    with pytest.raises(StartFailed, match=cause):
        tree.account(user)


@pytest.mark.parametrize("target", ["{outside}", "../outside", "/../outside"])
def test_a_link_is_followed_within_the_tree(tree: Tree, tmp_path: Path, target: str) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "kept").write_text("text")
    Path(tree.root, "link").symlink_to(target.format(outside=outside))
    tree.make_directory("/link/directory")
    tree.write("/link/file", b"new")
    tree.remove("/link/kept")
    assert (tree.read("/link/file"), tree.read("/link/kept")) == (b"new", b"")
    assert [path.name for path in outside.iterdir()] == ["kept"]


def test_a_loop_of_links_is_refused(tree: Tree) -> None:
    Path(tree.root, "loop").symlink_to("/loop")
    with pytest.raises(StartFailed, match="loop of links"):
        tree.resolve("/loop/file")


def test_writing_a_file_leaves_its_other_names_alone(tree: Tree) -> None:
    Path(tree.root, "sendmail").hardlink_to(tree.write("/busybox", b"all"))
    tree.write("/sendmail", b"one")
    assert tree.read("/busybox") == b"all"


def test_directories_are_emptied_and_made_writable_without_following_their_links(tree: Tree, tmp_path: Path) -> None:
    root, kept = Path(tree.root), tmp_path / "kept"
    kept.touch()
    for name in ("config", "data"):
        tree.write(f"/{name}/old/file", b"")
        (root / name / "directory").symlink_to(tmp_path)
        (root / name / "link").symlink_to(kept)
    container = Container(tree.root, "app", emptied=["/config", "/none"], writable=["/data", "/data/a/b", "/run/app"])
    stores = [StoreSpec("files", "data", {"path": f"{root}/data"})]
    prepare_tree(Description("shop", "tcp:127.0.0.1:80", stores=stores, container=container))
    assert list((root / "config").iterdir()) == []
    assert {(root / one).stat().st_uid for one in ("data", "data/old/file", "data/a", "data/a/b", "run/app")} == {1000}
    assert (kept.stat().st_uid, tmp_path.stat().st_uid) == (0, 0)


def test_empty_directories_of_the_description_are_added(tree: Tree) -> None:
    for name in ("data/a/b", "code/plugins"):
        Path(f"{tree.root}.files", name).mkdir(parents=True)
    stores = [StoreSpec("files", "data", {"path": f"{tree.root}/data"})]
    prepare_tree(Description("shop", "tcp:127.0.0.1:80", stores=stores, container=Container(tree.root, "app")))
    assert [Path(tree.root, one).stat().st_uid for one in ("data/a", "data/a/b", "code/plugins")] == [1000, 1000, 0]


def test_the_user_can_write_a_state_file_and_its_journal(tree: Tree) -> None:
    for name in ("/code/site.db", "/code/main.py", "/other/main.py"):
        tree.write(name, b"")
    stores = [StoreSpec("files", one, {"path": f"{tree.root}/{one}/site.db"}) for one in ("code", "other")]
    prepare_tree(Description("shop", "tcp:127.0.0.1:80", stores=stores, container=Container(tree.root, "app")))
    owners = {"code": 1000, "code/site.db": 1000, "code/main.py": 0, "other": 1000}
    assert {one: Path(tree.root, one).stat().st_uid for one in owners} == owners


@pytest.mark.parametrize("handler", ["files", '"files"', "redis"])
@pytest.mark.parametrize("settings", ["/etc/php83", "/etc/php/8.2/fpm", "/usr/local/etc/php"])
def test_php_keeps_session_files_in_their_volume(tree: Tree, settings: str, handler: str) -> None:
    tree.write(f"{settings}/php.ini", f";session.save_handler = user\nsession.save_handler = {handler}\n".encode())
    tree.write(f"{settings}/conf.d/session.ini", b"")
    prepare_volume(Container(tree.root, "0"), StoreSpec("files", "sessions", {"path": tree.root + PHP_SESSIONS}))
    assert (PHP_SESSIONS.encode() in tree.read(f"{settings}/conf.d/00-spare.ini")) == (handler != "redis")
    assert Path(tree.root + PHP_SESSIONS).stat().st_mode & 0o7777 == 0o1777
