"""The unpacked root file system that containers of an image stand on."""

import io
import os
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

from images.catalog import CONTAINERS_DIRECTORY, Catalog, Image, image_directory_name, open_image
from images.container_root import FIRST_USER, container_root, fingerprint
from images.errors import BuildFailed, ImageCorrupt
from images.manifest import IMAGE_FILES, MANIFEST_FILE, ROOTFS_FILE, encode_manifest, manifest_digest
from tests.images.image_directories import manifest_of
from tests.tiers import sample

pytestmark = pytest.mark.vm  # as containers do, it needs root


@pytest.fixture
def catalog(tmp_path: Path) -> Catalog:
    return Catalog(tmp_path / "catalog")


def archive(owner: int = 33) -> bytes:
    """Return a root file system with what makes unpacking hard: owners, modes, links of both kinds, a device."""
    target = io.BytesIO()
    with tarfile.open(fileobj=target, mode="w") as tar:

        def add(name: str, kind: bytes, mode: int, content: bytes = b"", link: str = "") -> None:
            member = tarfile.TarInfo(name)
            member.type, member.mode, member.linkname, member.size = kind, mode, link, len(content)
            member.uid = member.gid = owner if name.startswith("./srv") else 0
            member.devmajor, member.devminor = 1, 3
            tar.addfile(member, io.BytesIO(content))

        add(".", tarfile.DIRTYPE, 0o755)
        add("./srv", tarfile.DIRTYPE, 0o1770)
        add("./srv/data", tarfile.REGTYPE, 0o640, b"data")
        add("./su", tarfile.REGTYPE, 0o4755, b"program")
        add("./su-too", tarfile.LNKTYPE, 0o4755, link="./su")
        add("./absolute", tarfile.SYMTYPE, 0o777, link="/etc/shadow")
        add("./null", tarfile.CHRTYPE, 0o666)
    return target.getvalue()


def put_archive(catalog: Catalog, content: bytes) -> Image:
    """Add an image with this archive."""
    work = catalog.directory / ".new"
    work.mkdir(parents=True)
    for name in IMAGE_FILES:
        (work / name).write_bytes(content if name == ROOTFS_FILE else name.encode())
    encoded = encode_manifest(manifest_of("shop", work, False))
    (work / MANIFEST_FILE).write_bytes(encoded)
    return open_image(work.rename(catalog.directory / image_directory_name("shop", manifest_digest(encoded))))


def test_files_have_their_modes_and_owners_that_are_unused_on_the_host(catalog: Catalog) -> None:
    """User n of the image is user `FIRST_USER` + n of the host, once for every file, however many names it has."""
    shadow = os.stat("/etc/shadow")
    root = container_root(catalog, put_archive(catalog, archive()))
    assert (root.stat().st_uid, root.stat().st_mode & 0o7777) == (FIRST_USER, 0o755)
    data, program = (root / "srv" / "data").stat(), (root / "su").stat()
    assert (data.st_uid, data.st_gid, data.st_mode & 0o7777) == (FIRST_USER + 33, FIRST_USER + 33, 0o640)
    assert (root / "srv").stat().st_mode & 0o7777 == 0o1770
    assert (program.st_uid, program.st_mode & 0o7777, program.st_nlink) == (FIRST_USER, 0o4755, 2)
    assert (root / "absolute").readlink() == Path("/etc/shadow")
    assert os.stat("/etc/shadow") == shadow


def test_it_is_unpacked_once(catalog: Catalog) -> None:
    """Later calls find it, also in another process. An incomplete one is unpacked again."""
    image = put_archive(catalog, archive())
    unfinished = catalog.directory / CONTAINERS_DIRECTORY / f"{image.image_id}.new"
    (unfinished / "root" / "rubbish").mkdir(parents=True)
    first = container_root(catalog, image)
    inode = first.stat().st_ino
    again = container_root(Catalog(catalog.directory), image)
    assert (again, again.stat().st_ino) == (first, inode)
    assert not (first / "rubbish").exists()
    assert not unfinished.exists()
    assert [one.image_id for one in catalog.list()] == [image.image_id]


def test_a_damaged_archive_is_not_unpacked(catalog: Catalog) -> None:
    """Its digest is compared first."""
    image = put_archive(catalog, archive())
    image.rootfs_tar.write_bytes(archive(owner=34))
    with pytest.raises(ImageCorrupt, match=ROOTFS_FILE):
        container_root(catalog, image)
    assert not (catalog.directory / CONTAINERS_DIRECTORY / image.image_id).exists()


def test_on_a_host_that_got_a_copy_of_the_whole_catalog_containers_boot(catalog: Catalog, tmp_path: Path) -> None:
    """The fingerprint in it is of another machine's files; those here are compared with the archive, once."""
    image = put_archive(catalog, archive())
    container_root(catalog, image)
    copy = Catalog(tmp_path / "copy")
    subprocess.run(["cp", "--archive", str(catalog.directory), str(copy.directory)], check=True)

    root = container_root(copy, copy.resolve(image.image_id))

    assert root.is_relative_to(copy.directory)
    copy.resolve(image.image_id).rootfs_tar.unlink()  # nothing is compared with it any more
    assert container_root(copy, copy.resolve(image.image_id)) == root


@pytest.mark.long
def test_a_copied_catalog_takes_no_root_away_from_running_containers(catalog: Catalog, tmp_path: Path) -> None:
    """With a new image came another machine's fingerprint of the one that runs; its files are good, and stay."""
    image = put_archive(catalog, archive())
    builder = Catalog(tmp_path / "builder")
    shutil.copytree(catalog.directory, builder.directory)
    theirs = container_root(builder, builder.resolve(image.image_id))
    ours = container_root(catalog, image)
    before = fingerprint(ours)
    shutil.copy(theirs.with_name("fingerprint"), ours.with_name("fingerprint"))

    assert container_root(catalog, image) == ours
    assert fingerprint(ours) == before
    assert sorted(path.name for path in ours.parent.parent.iterdir()) == [image.image_id, f"{image.image_id}.lock"]


@pytest.mark.parametrize(
    "change", sample(["content", "mode", "owner", "time", "attribute", "link", "new", "gone"], keep=["content"])
)
def test_a_modified_root_is_not_booted(catalog: Catalog, change: str) -> None:
    """This holds even if the modification time was reset, because the change time cannot be set."""
    image = put_archive(catalog, archive())
    root = container_root(catalog, image)
    file, times = root / "srv" / "data", (root / "srv" / "data").stat()
    match change:
        case "content":
            file.write_bytes(b"DATA")
            os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns))
        case "mode":
            file.chmod(0o666)
        case "owner":
            os.chown(file, 0, 0)
        case "time":
            os.utime(file, (1, 1))
        case "attribute":
            os.setxattr(file, "trusted.shop", b"open")
        case "link":
            link = root / "absolute"
            link.unlink()
            link.symlink_to("/etc/passwd")
            os.chown(link, FIRST_USER, FIRST_USER, follow_symlinks=False)
            os.utime(link, (0, 0), follow_symlinks=False)
            os.utime(root, (0, 0))
        case "new":
            (root / "srv" / "more").touch()
        case _:
            file.unlink()
    with pytest.raises(ImageCorrupt, match=image.image_id) as raised:
        container_root(catalog, image)
    assert "unpacked again" in raised.value.hint
    assert sorted(path.name for path in root.parent.parent.iterdir()) == [image.image_id, f"{image.image_id}.lock"]


def test_reading_changes_nothing(catalog: Catalog) -> None:
    """The fingerprint of what many containers read stays as it is."""
    root = container_root(catalog, put_archive(catalog, archive()))
    before = fingerprint(root)
    (root / "su").read_bytes()
    assert fingerprint(root) == before


def test_an_owner_that_no_container_knows_is_refused(catalog: Catalog) -> None:
    """It would be another container's, or the host's."""
    image = put_archive(catalog, archive(owner=65536))
    with pytest.raises(BuildFailed, match="srv"):
        container_root(catalog, image)
    assert [path.name for path in (catalog.directory / CONTAINERS_DIRECTORY).iterdir()] == [f"{image.image_id}.lock"]


def test_a_removed_image_takes_it_along(catalog: Catalog) -> None:
    """Nothing derived outlives what it was derived from."""
    image = put_archive(catalog, archive())
    place = container_root(catalog, image).parent
    catalog.remove(image)
    assert not place.exists()
