"""Packages from an npm lock file, downloaded from a registry on loopback."""

import base64
import hashlib
import io
import json
import socket
import ssl
import subprocess
import tarfile
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from images.errors import BuildFailed
from images.npm import fetch_packages, read_lock
from images.overlay import OverlayFile


@pytest.fixture
def registry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        monkeypatch.setenv("NPM_CONFIG_REGISTRY", f"http://127.0.0.1:{server.server_port}/")
        yield tmp_path
        server.shutdown()


def publish(registry: Path, member: str = "package/bin/run") -> dict[str, str]:
    path = registry / "@scope/tool/-/tool-1.0.0.tgz"
    path.parent.mkdir(parents=True)
    with tarfile.open(path, "w:gz") as tar:
        info = tarfile.TarInfo(member)
        info.size, info.mode = 4, 0o777
        tar.addfile(info, io.BytesIO(b"code"))
    digest = base64.b64encode(hashlib.sha512(path.read_bytes()).digest()).decode()
    return {"version": "1.0.0", "integrity": f"sha512-{digest}"}


def lock_of(entry: dict[str, object], place: str = "node_modules/@scope/tool") -> bytes:
    return json.dumps({"packages": {"": {}, place: entry}}).encode()


def test_a_package_is_unpacked_at_its_place(registry: Path) -> None:
    assert fetch_packages(lock_of(publish(registry)), "/srv") == (
        OverlayFile("/srv/node_modules/@scope/tool/bin/run", b"code", 0o755),
    )


@pytest.mark.needs("openssl")
def test_a_mirror_may_have_a_home_made_authority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    new = ["openssl", "req", "-x509", "-noenc", "-newkey", "ed25519"]  # The authority gets no key usage.
    of_site = ["-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "subjectAltName=IP:127.0.0.1"]
    for name, more in (("ca", []), ("site", of_site)):
        own = ["-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.crt"]
        subprocess.run([*new, *own, *more], cwd=tmp_path, check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "site.crt", tmp_path / "site.key")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        monkeypatch.setenv("NPM_CONFIG_REGISTRY", f"https://127.0.0.1:{server.server_port}/")
        monkeypatch.setattr("time.sleep", lambda _: None)
        lock = lock_of(publish(tmp_path))
        try:
            monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
            assert [file.content for file in fetch_packages(lock, "/srv")] == [b"code"]
            monkeypatch.delenv("SSL_CERT_FILE")
            with pytest.raises(BuildFailed, match="CERTIFICATE_VERIFY_FAILED"):
                fetch_packages(lock, "/srv")
        finally:
            server.shutdown()


def test_a_download_outlasts_a_failed_name_lookup(registry: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    look_up = socket.getaddrinfo

    def fail_once(*_: object) -> None:
        monkeypatch.setattr(socket, "getaddrinfo", look_up)
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", fail_once)
    assert [file.content for file in fetch_packages(lock_of(publish(registry)), "/srv")] == [b"code"]
    assert socket.getaddrinfo is look_up


@pytest.mark.parametrize(
    ("member", "changes", "message"),
    [
        ("package/a", {"integrity": "sha512-other"}, "does not have the hash"),
        ("package/a", {"integrity": ""}, "has no SHA-512"),
        ("package/a", {"version": "2.0.0"}, "Cannot download @scope/tool 2.0.0"),
        ("package/a", {"resolved": "file:tool.tgz"}, "Cannot download"),
        ("package/../../a", {}, "unsafe path"),
    ],
)
def test_a_bad_package_is_refused(registry: Path, member: str, changes: dict[str, str], message: str) -> None:
    with pytest.raises(BuildFailed, match=message):
        fetch_packages(lock_of(publish(registry, member) | changes), "/srv")


def test_only_what_the_guest_needs_is_installed() -> None:
    entries = (
        {"dev": True},
        {"optional": True},
        {"optional": True, "os": ["darwin"]},
        {"optional": True, "cpu": ["x64"]},
    )
    assert [len(read_lock(lock_of({"integrity": "sha512-a", **entry}))) for entry in entries] == [0, 0, 0, 1]
    with pytest.raises(BuildFailed, match="not below node_modules"):
        read_lock(lock_of({}, "node_modules/../../etc"))


def test_a_lock_file_must_be_utf8() -> None:
    text = lock_of({"integrity": "sha512-a"}).decode()
    assert len(read_lock(text.encode("utf-8-sig"))) == 1
    with pytest.raises(BuildFailed, match="is not UTF-8"):
        read_lock(text.encode("utf-16"))
