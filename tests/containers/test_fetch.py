"""Fetching, pinning and unpacking, with the real skopeo, umoci, buildah and registry."""

import base64
import hashlib
import json
import os
import shutil
import struct
import subprocess
import tarfile
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from click.testing import CliRunner

from images.catalog import Catalog
from images.containers import cache
from images.containers.fetch import open_container
from images.containers.tree import Tree
from images.errors import BuildFailed, ImageError, RecipeInvalid
from images.manifest import ContainerOrigin
from images.recipe import SOURCE_DATE_EPOCH
from images.services.schema import Container
from replica_manager.cli.root import spare
from tests.containers.local_images import PASSWORD, TOOLS, USER, directory, link, registry, write_image
from tests.images.image_directories import put_image
from tests.needs import static_busybox

pytestmark = [pytest.mark.slow, pytest.mark.needs(*TOOLS, "docker-registry")]
ARCHIVE = "docker-archive:app.tar"
OCI = "application/vnd.oci.image"
TOKEN = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()


def catalog_of(site: Path) -> Catalog:
    return Catalog(site / "var" / "images")


def fetch(site: Path, image: str | None = ARCHIVE, is_refresh: bool = False, **keys) -> cache.ContainerImage:
    return open_container(Container(image, **keys), site, catalog_of(site), is_refresh=is_refresh)


def versioned(site: Path, text: str, **config) -> Path:
    return write_image(site / "app.tar", {"version": text}, **config)


def version(image: cache.ContainerImage) -> str:
    return Tree(image.tree).read("/version", 100).decode()


def entries(image: cache.ContainerImage) -> dict[str, tarfile.TarInfo]:
    with tarfile.open(image.tree) as tar:
        return {member.name.removeprefix("."): member for member in tar}


def test_only_a_refresh_resolves_a_tag_again(tmp_path: Path) -> None:
    with registry(tmp_path / "registry") as served:
        name = served.push(versioned(tmp_path, "1"), "shop:latest").removesuffix(":latest")
        first = fetch(tmp_path, name)
        served.push(versioned(tmp_path, "2"), "shop:latest")
        assert fetch(tmp_path, name) == first
        first.tree.write_bytes(b"damaged")
        assert version(fetch(tmp_path, name)) == "1"
        assert version(fetch(tmp_path, name, is_refresh=True)) == "2"
        assert version(fetch(tmp_path, f"{name}:latest@{first.digest}", is_refresh=True)) == "1"
    assert version(fetch(tmp_path, name)) == "2", "a pinned image needs no registry"


@pytest.mark.long
@pytest.mark.parametrize("source", ["docker-archive:copy.tar", "oci:layout:shop", "oci-archive:copy.tar", "dir:plain"])
def test_a_changed_local_image_is_read_again(tmp_path: Path, source: str) -> None:
    for text in "12":
        versioned(tmp_path, text)
        (tmp_path / "copy.tar").write_bytes(b"")
        subprocess.run(["skopeo", "copy", "-q", ARCHIVE, source], cwd=tmp_path, check=True)
        os.utime(tmp_path / "copy.tar", (1, 1))
        assert version(fetch(tmp_path, source)) == text


@pytest.mark.long
def test_the_platform_of_domains_is_chosen_from_an_index_of_zstd_images(tmp_path: Path) -> None:
    with registry(tmp_path / "registry") as served:
        url, manifests = f"http://{served.address}/v2/shop/manifests/", []
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for name in ("arm64", "amd64"):
            served.push(
                versioned(tmp_path, name, architecture=name), f"shop:{name}", "-foci", "--dest-compress-format=zstd"
            )
            kind = f"{OCI}.manifest.v1+json"
            with opener.open(urllib.request.Request(url + name, headers={"Accept": kind})) as reply:
                body, digest = reply.read(), reply.headers["Docker-Content-Digest"]
            assert b"tar+zstd" in body
            platform = {"os": "linux", "architecture": name}
            manifests.append({"mediaType": kind, "digest": digest, "size": len(body), "platform": platform})
            kind = f"{OCI}.index.v1+json"
            index = json.dumps({"schemaVersion": 2, "mediaType": kind, "manifests": manifests}).encode()
            opener.open(
                urllib.request.Request(f"{url}{len(manifests)}", index, {"Content-Type": kind}, method="PUT")
            ).close()

        image = fetch(tmp_path, f"{served.address}/shop:2")
        assert (version(image), image.digest) == ("amd64", f"sha256:{hashlib.sha256(index).hexdigest()}")
        for tag in ("1", "arm64"):
            with pytest.raises(ImageError) as caught:
                fetch(tmp_path, f"{served.address}/shop:{tag}")
            assert "linux/amd64" in caught.value.hint


def log_in(file: Path, address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    file.write_text(json.dumps({"auths": {address: {"auth": TOKEN}}}))
    monkeypatch.setenv("REGISTRY_AUTH_FILE", str(file))


def assert_no_credentials(site: Path, *messages: object) -> None:
    files = [path.read_bytes() for path in catalog_of(site).directory.rglob("*") if path.is_file()]
    assert PASSWORD not in repr((files, messages))
    assert TOKEN not in repr((files, messages))


@pytest.mark.long
def test_a_private_registry_needs_a_login_that_is_stored_nowhere(tmp_path: Path, monkeypatch) -> None:
    with registry(tmp_path / "registry", is_private=True) as served:
        name = served.push(versioned(tmp_path, "1"), "shop:1")
        with pytest.raises(BuildFailed) as caught:
            fetch(tmp_path, name)
        assert "skopeo login" in caught.value.hint
        log_in(tmp_path / "auth.json", served.address, monkeypatch)
        assert version(fetch(tmp_path, name)) == "1"
    assert_no_credentials(tmp_path)


@pytest.mark.parametrize("is_legacy", [False, True])
def test_credentials_that_a_registry_repeats_are_not_shown(tmp_path: Path, monkeypatch, is_legacy: bool) -> None:
    class Echo(BaseHTTPRequestHandler):
        timeout = 1  # The client first tries TLS, whose greeting need not end a line.

        def do_GET(self) -> None:
            self.send_response(401 if self.path == "/v2/" else 403)
            self.send_header("WWW-Authenticate", 'Basic realm="test"')
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            message = f"got {self.headers['Authorization']} for {PASSWORD}"
            self.wfile.write(json.dumps({"errors": [{"code": "DENIED", "message": message}]}).encode())

    with HTTPServer(("127.0.0.1", 0), Echo) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        if is_legacy:
            (tmp_path / ".dockercfg").write_text(json.dumps({f"127.0.0.1:{server.server_port}": {"auth": TOKEN}}))
            monkeypatch.setenv("HOME", str(tmp_path))
        else:
            log_in(tmp_path / "auth.json", f"127.0.0.1:{server.server_port}", monkeypatch)
        with pytest.raises(BuildFailed, match=r"got Basic \[secret\] for \[secret\]") as caught:
            fetch(tmp_path, f"127.0.0.1:{server.server_port}/shop")
        server.shutdown()
    assert_no_credentials(tmp_path, caught.value, caught.value.output)


@pytest.fixture
def canary(tmp_path: Path):
    """A file outside the tree. Any change to it or to its directory fails the test."""
    file = tmp_path / "outside" / "canary"
    file.parent.mkdir()
    file.write_text("alive")
    before = (file.stat().st_ctime_ns, file.parent.stat().st_ctime_ns)
    yield file
    assert (file.stat().st_ctime_ns, file.parent.stat().st_ctime_ns) == before


def test_the_paths_of_layers_stay_in_the_tree(tmp_path: Path, canary: Path) -> None:
    up = "../" * 20 + str(canary.parent)[1:]
    links = {"absolute": link(canary.parent), "relative": link(up), "file": link(canary)}
    links["owned"] = link(canary) | {"uid": 100_000}
    whiteouts = {"absolute/.wh.canary": "", "relative/.wh..wh..opq": ""}
    writes = {"absolute/a": "x", "relative/b": "x", f"{up}/c": "x", str(canary): "x", "file": "x"}
    write_image(tmp_path / "app.tar", links, whiteouts, writes)
    assert {f"{canary.parent}/{name}" for name in ("a", "b", "c", "canary")} <= entries(fetch(tmp_path)).keys()


@pytest.mark.long
@pytest.mark.parametrize("case", ["hard link", "hard link through a link", "root", "depth"])
def test_a_layer_that_cannot_stay_in_the_tree_is_refused(tmp_path: Path, canary: Path, case: str) -> None:
    hard = {"type": tarfile.LNKTYPE}
    layer = {
        "hard link": {"a": hard | {"linkname": "../" * 20 + str(canary)}},
        "hard link through a link": {"out": link(canary.parent), "a": hard | {"linkname": "out/canary"}},
        "root": {".": link(canary.parent), "canary": "x"},
        "depth": {"a/" * 250 + "b": ""},
    }[case]
    write_image(tmp_path / "app.tar", layer)
    with pytest.raises(BuildFailed):
        fetch(tmp_path)
    assert not list(tmp_path.rglob("*.work"))


def test_the_tree_is_made_fit_for_a_domain_and_kept_only_as_a_private_archive(tmp_path: Path) -> None:
    def bytecode(time_s: int) -> bytes:
        return b"\xa7\r\r\n" + struct.pack("<III", 0, time_s, 0)

    new = SOURCE_DATE_EPOCH + 1000
    files = {"device": {"type": tarfile.CHRTYPE, "devmajor": 1, "devminor": 3}, "su": {"mode": 0o4755}, "gone": ""}
    files |= {"data": directory(1000), "npm": directory(718_322_462), "a.py": {"mtime": new}, "b.py": {"mtime": new}}
    files |= {"__pycache__/a.cpython-311.pyc": bytecode(new), "__pycache__/b.cpython-311.pyc": bytecode(new - 1)}
    write_image(tmp_path / "app.tar", files, {".wh.gone": ""})
    image = fetch(tmp_path)
    found, tree = entries(image), Tree(image.tree)
    assert not {"/device", "/gone"} & found.keys()
    assert (found["/data"].uid, found["/npm"].uid, found["/su"].mode) == (1000, 65534, 0o4755)
    assert tree.read("/__pycache__/a.cpython-311.pyc", 16) == bytecode(found["/a.py"].mtime)
    assert tree.read("/__pycache__/b.cpython-311.pyc", 16) == bytecode(new - 1), "stale bytecode stays stale"
    assert image.tree.parents[1].stat().st_mode & 0o077 == 0
    assert not [path for path in tmp_path.rglob("*") if path.lstat().st_mode & 0o6000]


@pytest.mark.parametrize("is_link", [False, True])
def test_the_session_directory_of_a_packaged_php_is_a_volume(tmp_path: Path, is_link: bool) -> None:
    (tmp_path / "sessions").mkdir()
    files = {"var/lib/php": link(tmp_path)} if is_link else {"var/lib/php/sessions": directory()}
    write_image(tmp_path / "app.tar", files)
    assert fetch(tmp_path).config.volumes == ([] if is_link else ["/var/lib/php/sessions"])


def test_an_image_that_outgrows_the_memory_is_unpacked_on_the_disk(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("images.containers.unpacking.spare_memory_mib", lambda: 1)
    write_image(tmp_path / "app.tar", {f"small/{number}": "x" for number in range(400)})
    assert len(Tree(fetch(tmp_path).tree).files_below("/small")) == 400


def test_a_file_that_is_no_image_is_named(tmp_path: Path) -> None:
    with pytest.raises(RecipeInvalid, match="There is no file"):
        fetch(tmp_path)
    (tmp_path / "app.tar").write_text("hello")
    with pytest.raises(BuildFailed, match=r"Cannot read the container image: .*app\.tar"):
        fetch(tmp_path)


@pytest.mark.long
@pytest.mark.needs("buildah", "runc")
@pytest.mark.parametrize("place", ["shop", "."])
def test_a_dockerfile_is_built_again_only_if_its_context_changes(tmp_path, canary, monkeypatch, place: str) -> None:
    context, site = tmp_path / "my project", tmp_path / "my project" / place
    (site / "secrets").mkdir(parents=True)
    (site / "secrets" / "key").write_text("private")
    (context / "number").write_text("1")
    (context / ".dockerignore").write_text("*.log\n[x].tmp\n")
    (context / "x.tmp").touch()
    keys = {"build": os.path.relpath(context, site), "target": "web", "build_args": {"WORD": "v"}}
    files = {"bin/busybox": static_busybox(), "bin/sh": link("busybox"), "out": link(canary.parent)}
    with registry(tmp_path / "registry", is_private=True) as served:
        log_in(context / "auth.json", served.address, monkeypatch)
        base = served.push(write_image(tmp_path / "base.tar", files), "base:1")
        (context / "Dockerfile").write_text(
            f"FROM {base} AS web\nARG WORD\nCOPY . /app\nRUN echo -n $WORD$(cat /app/number) > /version; env > /env\n"
            f"RUN test ! -e {canary}\nCOPY number /out/\nEXPOSE 80\nFROM web\nRUN false\n"
        )
        first = fetch(site, None, **keys)
        assert (version(first), first.config.ports) == ("v1", [80])
        copied = {path.removeprefix("/app/") for path in entries(first) if path.startswith("/app/")}
        assert copied == {"number", "Dockerfile", ".dockerignore"}
        (context / "debug.log").write_text("ignored")
        (site / "service.toml").write_text("# edited")
        assert fetch(site, None, **keys) == first
        (context / "number").write_text("2")
        assert version(fetch(site, None, **keys)) == "v2"
        with pytest.raises(BuildFailed, match="RUN false"):
            fetch(site, None, build=keys["build"])
    assert_no_credentials(site)


@pytest.mark.long
@pytest.mark.needs("buildah", "runc")
@pytest.mark.parametrize("driver", ["overlay", "vfs"])
@pytest.mark.parametrize("declaration", ["VOLUME /data", "VOLUME $PLACE/\nFROM base"], ids=["own", "inherited"])
def test_what_a_dockerfile_writes_to_a_volume_is_kept(tmp_path, monkeypatch, driver: str, declaration: str) -> None:
    monkeypatch.setenv("STORAGE_DRIVER", driver)
    shutil.copy(static_busybox(), tmp_path / "sh")
    (tmp_path / "Dockerfile").write_text(
        f"FROM scratch AS base\nENV PLACE=/data\nCOPY sh /bin/\nCOPY Dockerfile /data/old\n{declaration}\n"
        "RUN rm /data/old && echo > /data/seed && chown 33 /data\n"
        "RUN --mount=type=bind,target=/context cp /context/Dockerfile /data/copy\n"
    )
    try:
        image = fetch(tmp_path, None, build=".")
    except BuildFailed as error:
        if (driver, declaration) == ("vfs", "VOLUME /data") and "Move VOLUME" in error.hint:
            return
        raise
    found = entries(image)
    assert {path for path in found if path.startswith("/data/")} == {"/data/seed", "/data/copy"}
    assert (found["/data"].uid, image.config.volumes) == (33, ["/data"])


@pytest.mark.long
def test_a_cached_image_is_shown_and_pruned_with_the_image_that_was_built_from_it(tmp_path: Path) -> None:
    kept, old, recent = (versioned(tmp_path, text) and fetch(tmp_path) for text in "123")
    for age_s, image in enumerate((kept, old)):
        put_image(catalog_of(tmp_path), "shop", age_s=age_s, container=ContainerOrigin(ARCHIVE, image.digest))
        os.utime(image.tree.parent, (1, 1))
    (tmp_path / "spare.toml").write_text('[cell]\nname = "shop"\n[service]\nimage = "shop"\n')
    cell = ("-c", str(tmp_path / "spare.toml"))
    assert old.digest in CliRunner().invoke(spare, ["image", "prune", "--keep", "1", "--yes", *cell]).output
    assert [image.tree.exists() for image in (kept, old, recent)] == [True, False, True]
    assert f"container_digest: {kept.digest}" in CliRunner().invoke(spare, ["image", "show", "shop", *cell]).output


def test_the_umask_of_the_builder_does_not_change_directories_that_a_layer_omits(tmp_path: Path) -> None:
    write_image(tmp_path / "app.tar", {"app/main.py": ""})
    original = os.umask(0o077)
    try:
        assert entries(fetch(tmp_path))["/app"].mode == 0o755
    finally:
        os.umask(original)
