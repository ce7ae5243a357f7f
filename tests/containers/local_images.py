"""Container images for tests, made without a public registry.

write_image(site / "app.tar", base_layer(*PYTHON), {"app/main.py": "..."}, Cmd=["python3", "/app/main.py"])
with registry(tmp_path / "registry") as served:
    name = served.push(site / "app.tar", "shop:1")
"""

import hashlib
import io
import json
import re
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from images.apt_sources import proxy_options, sources_for
from images.child_process import run
from images.layers import exclusive
from images.manifest import file_digest
from images.overlay import PROJECT_ROOT
from images.progress import open_progress
from tests.waiting import until

TOOLS = ("mounts", "skopeo", "umoci")
"""For `tests.needs`."""
PYTHON = ("gosu", "gunicorn", "python3", "python3-psycopg2", "python3-redis", "python3-rq", "tini")
"""The packages of a base that many tests share."""
USER, PASSWORD = "operator", "correct-horse-7"
"""The account of a private registry."""
_PASSWORD_HASH = "$2b$04$lGFIUu7uUzJjhmFV.iNoL.8uQVhMwVaaLz/KWgTg6P0eq2zuIRBgi"
_CACHE = PROJECT_ROOT / "var" / "images" / ".test-bases"
_ALWAYS = ("base-files", "bash", "coreutils", "dash", "findutils", "grep", "libc-bin", "sed")
_FINISH = """cd "$1"
rm -rf usr/share/doc/* usr/share/man/*/* usr/share/locale usr/share/info var/cache/apt var/lib/apt etc/apt
[ -e etc/passwd ] || printf 'root:x:0:0::/root:/bin/sh\\nwww-data:x:33:33::/var/www:/bin/sh\\n' > etc/passwd
[ -e etc/group ] || printf 'root:x:0:\\nwww-data:x:33:\\n' > etc/group
echo app:x:1000:1000::/app:/bin/sh >> etc/passwd
echo app:x:1000: >> etc/group
if [ -e usr/bin/python3 ]; then
  chroot . sh -c 'python3 -m compileall -qf --invalidation-mode unchecked-hash /usr/lib/python3*'
fi
tar --create --numeric-owner --file "$2" ."""

Files = Mapping[str, str | bytes | Path | dict[str, object]]
"""Content by path. Scripts and ELF files are executable. A dict has attributes of a `TarInfo`, for any other entry."""


def base_layer(*packages: str, release: str = "trixie", is_installed: bool = False) -> Path:
    """Return a cached archive with Debian packages, a shell, and the users root, www-data and app (1000).

    Unless `is_installed`, the packages are only extracted, which is faster but runs none of their scripts.
    """
    options = [f"--variant={'essential' if is_installed else 'extract'}", "--dpkgopt=force-unsafe-io"]
    options.append(f"--include={','.join(sorted({*_ALWAYS, *packages}))}")
    layer = _CACHE / f"{release}-{hashlib.sha256(repr((options, _FINISH)).encode()).hexdigest()[:12]}.tar"
    progress, log = open_progress("base", 1, lambda _: None), layer.with_suffix(".log")
    with exclusive(layer.with_suffix(".lock"), progress, "the base"), tempfile.TemporaryDirectory(dir=_CACHE) as work:
        if not layer.exists():
            options += [f"--aptopt={option}" for option in proxy_options()]
            sources = [source.as_line() for source in sources_for(release)]
            environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
            run(["mmdebstrap", *options, release, f"{work}/root", *sources], progress, log, environment)
            run(["sh", "-ec", _FINISH, "sh", f"{work}/root", f"{work}/tar"], progress, log, environment)
            Path(work, "tar").rename(layer)
    return layer


def write_image(target: Path, *layers: Path | Files, architecture: str = "amd64", **config: object) -> Path:
    """Write an image as `docker save` does. A layer is an archive or some files.

    `config` has the keys of an OCI image's configuration: Entrypoint, Cmd, User, Env, WorkingDir, StopSignal,
    `ExposedPorts={"80/tcp": {}}` and `Volumes={"/data": {}}`.
    """
    with tempfile.TemporaryDirectory(dir=target.parent) as work:
        archives = {
            f"{index}.tar": layer if isinstance(layer, Path) else write_archive(Path(work, str(index)), layer)
            for index, layer in enumerate(layers)
        }
        rootfs = {"type": "layers", "diff_ids": [f"sha256:{file_digest(path)}" for path in archives.values()]}
        image = {"architecture": architecture, "os": "linux", "config": config, "rootfs": rootfs}
        image["history"] = [{"created": "2020-01-01T00:00:00Z"}] * len(layers)  # buildah needs an entry for each layer.
        manifest = [{"Config": "config.json", "Layers": list(archives)}]
        described = {"manifest.json": json.dumps(manifest), "config.json": json.dumps(image)}
        return write_archive(target, described | archives)


def write_archive(target: Path, files: Files) -> Path:
    with tarfile.open(target, "w", dereference=True) as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.mtime = 1_600_000_000
            if isinstance(content, Path):
                tar.add(content, name)
            elif isinstance(content, dict):
                for attribute, value in content.items():
                    setattr(entry, attribute, value)
                tar.addfile(entry)
            else:
                data = content.encode() if isinstance(content, str) else content
                entry.size, entry.mode = len(data), 0o755 if data.startswith((b"#!", b"\x7fELF")) else 0o644
                tar.addfile(entry, io.BytesIO(data))
    return target


def link(target: Path | str) -> dict[str, object]:
    return {"type": tarfile.SYMTYPE, "linkname": str(target)}


def directory(owner: int = 0) -> dict[str, object]:
    return {"type": tarfile.DIRTYPE, "mode": 0o755, "uid": owner, "gid": owner}


@dataclass(frozen=True)
class Registry:
    address: str

    def push(self, image: Path | str, name: str, *options: str) -> str:
        """Upload the result of `write_image`, or any source of skopeo. Return the name with which to pull it."""
        source = f"docker-archive:{image}" if isinstance(image, Path) else image
        access = ("--dest-tls-verify=false", f"--dest-creds={USER}:{PASSWORD}", "--dest-compress-level=1")
        subprocess.run(
            ["skopeo", "copy", "-q", *access, *options, source, f"docker://{self.address}/{name}"], check=True
        )
        return f"{self.address}/{name}"


@contextmanager
def registry(storage: Path, *, is_private: bool = False, port: int = 0) -> Iterator[Registry]:
    """Run docker-registry on loopback, with plain HTTP."""
    storage.mkdir(parents=True, exist_ok=True)
    files = {"filesystem": {"rootdirectory": str(storage)}}
    settings = {"version": 0.1, "storage": files, "http": {"addr": f"127.0.0.1:{port}"}}
    if is_private:
        (storage / "passwords").write_text(f"{USER}:{_PASSWORD_HASH}\n")
        settings["auth"] = {"htpasswd": {"realm": "test", "path": str(storage / "passwords")}}
    (storage / "settings.yml").write_text(json.dumps(settings))
    log = storage / "log"
    command = ["setpriv", "--pdeathsig", "KILL", "docker-registry", "serve", storage / "settings.yml"]
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as server:

        def address() -> list[str]:
            assert server.poll() is None, log.read_text()
            return re.findall(r"listening on ([\d.:]+)", log.read_text())

        try:
            until(address, "the registry listens")
            yield Registry(address()[0])
        finally:
            server.kill()
