"""Builds the Debian package from this checkout, and prints its path.

The package bundles the running Python, the libraries of `locks/run.txt` and `locks/libvirt.txt`, and pip. It copies
them from the running interpreter's environment, so it downloads nothing.
"""

import email.utils
import gzip
import hashlib
import os
import platform
import re
import shutil
import string
import sys
import tempfile
import time
import zipfile
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import click
import interpreter
from build_commands import ROOT, run
from packaging.requirements import Requirement

from replica_manager.system.release import DISTRIBUTION, release

HERE = Path(__file__).resolve().parent
ENVIRONMENT = "usr/lib/spare/package"
"""Python with all libraries. `debian/add-release` explains why processes run from a copy of it."""
LIBRARIES = f"{interpreter.STANDARD_LIBRARY}/site-packages"
DOCUMENTS = f"usr/share/doc/{DISTRIBUTION}"
WHEEL_MANUAL = "replica_manager/manual/"
ROLE = "replica_manager/deploy/hosts/ansible/roles/spare"
UNUSED_SUFFIXES = (".pyc", ".pyi", ".pyx", ".pxd", ".pxi", ".c", ".h", ".exe")
PER_SLOT = ("spare-renew", "spare-backup")
COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/spare",
    "zsh": "usr/share/zsh/vendor-completions/_spare",
    "fish": "usr/share/fish/vendor_completions.d/spare.fish",
}


class Tree:
    """The files of the package, in a temporary directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.libraries = root / ENVIRONMENT / LIBRARIES

    def write(self, name: str | Path, content: str | bytes, mode: int = 0o644) -> None:
        """Add a file; it is compressed if its name ends in `.gz`."""
        path = self.root / name
        data = content.encode() if isinstance(content, str) else content
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".gz" and data[:2] != b"\x1f\x8b":
            data = gzip.compress(data, compresslevel=9, mtime=0)
        path.write_bytes(data)
        path.chmod(mode)

    def link(self, name: str, target: str) -> None:
        """Add a relative symbolic link. Both paths start at the root of the package."""
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.symlink_to(os.path.relpath(self.root / target, path.parent))

    def files(self) -> list[Path]:
        """Return the regular files."""
        return sorted(path for path in self.root.rglob("*") if path.is_file() and not path.is_symlink())

    def python(self, *arguments: str) -> str:
        """Run the package's own Python, and return the output."""
        return run(self.root / ENVIRONMENT / interpreter.PROGRAM, "-IB", *arguments)


def build(version: str, output: Path) -> Path:
    """Build the package of a Python version number into the directory `output`, and return its path."""
    os.umask(0o022)
    debian_version = re.sub(r"(a|b|rc)", r"~\1", version).replace(".dev", "~~dev")  # keeps the order of versions
    architecture = run("dpkg", "--print-architecture").strip()
    epoch = int(os.environ.get("SOURCE_DATE_EPOCH") or time.time())
    output.mkdir(parents=True, exist_ok=True)
    target = output / f"{DISTRIBUTION}_{debian_version}_{architecture}.deb"
    with tempfile.TemporaryDirectory(prefix="spare-deb-") as directory:
        tree = Tree(Path(directory) / "root")
        bundled = _bundled()
        for name, content in interpreter.files():
            tree.write(f"{ENVIRONMENT}/{name}", content, 0o755 if name == interpreter.PROGRAM else 0o644)
        tree.link(f"{ENVIRONMENT}/{interpreter.ISOLATED}", f"{ENVIRONMENT}/{interpreter.PROGRAM}")
        _add_wheel(tree, version, Path(directory))
        tree.write(f"{ENVIRONMENT}/version", f"{debian_version}\n")  # `spare deploy` compares the releases of cells
        _add_libraries(tree, bundled)
        binaries = interpreter.relocate(tree.root / ENVIRONMENT)
        _add_integration(tree, epoch)
        _add_documents(tree, bundled, debian_version, epoch)
        _add_control(tree, debian_version, architecture, _library_packages(tree, binaries))
        built = Path(directory) / target.name
        run("dpkg-deb", "--root-owner-group", "-Zgzip", "-z4", "--build", str(tree.root), str(built))
        shutil.move(built, target)
    return target


def _add_wheel(tree: Tree, version: str, scratch: Path) -> None:
    run(sys.executable, "-P", str(HERE / "compile_server.py"))  # unlike the wheel's hook, it fails without a compiler
    run(sys.executable, "-P", "-m", "hatchling", "build", "--target", "wheel", "--directory", str(scratch))
    with zipfile.ZipFile(next(scratch.glob("*.whl"))) as wheel:
        for member in wheel.infolist():
            content = wheel.read(member)
            if member.filename.startswith(WHEEL_MANUAL):
                tree.write(f"{DOCUMENTS}/{member.filename.removeprefix(WHEEL_MANUAL)}", content)
                continue
            if member.filename.endswith(("/system/release.py", ".dist-info/METADATA")):
                content = content.replace(release().encode(), version.encode(), 1)
            # Image recipes copy files with their modes.
            mode = 0o755 if member.external_attr >> 16 & 0o100 else 0o644
            tree.write(tree.libraries / member.filename.replace(release(), version), content, mode)
    tree.write("usr/bin/spare", (HERE / "debian/spare").read_text(), 0o755)
    for script in ("add-release", "prune-releases"):
        tree.write(f"usr/lib/spare/{script}", (HERE / "debian" / script).read_text(), 0o755)
    # The wrapper needs only the standard library. Domains and adapters import it with Debian's python3.
    tree.link("usr/lib/python3/dist-packages/exec_wrapper", f"usr/lib/spare/current/{LIBRARIES}/exec_wrapper")


def _bundled() -> list[metadata.Distribution]:
    """Return the installed distributions to bundle, after checking their versions against the lock files."""
    pip = [wanted for wanted in _locked("dev") if wanted.name == "pip"]  # downloads the libraries of an image
    found = []
    for wanted in (*_locked("run"), *_locked("libvirt"), *pip):
        if wanted.marker is None or wanted.marker.evaluate():
            installed = next(iter(metadata.distributions(name=wanted.name)), None)
            if installed is None or installed.version not in wanted.specifier:
                raise click.ClickException(f"{wanted} is not installed; delete .venv and run make setup")
            found.append(installed)
    return found


def _locked(name: str) -> list[Requirement]:
    return list(map(Requirement, re.findall(r"(?m)^\w[^\\\n]*", (HERE / f"locks/{name}.txt").read_text())))


def _add_libraries(tree: Tree, bundled: list[metadata.Distribution]) -> None:
    for distribution in bundled:
        for file in distribution.files or ():
            if file.parts[0] != ".." and file.suffix not in UNUSED_SUFFIXES:
                tree.write(tree.libraries / file, interpreter.without_prefix(file.read_binary()))


def _library_packages(tree: Tree, binaries: list[Path]) -> str:
    """Return the dependencies on Debian's shared libraries, with the oldest versions that have all needed symbols."""
    scratch = tree.root.parent
    (tree.root / "DEBIAN").mkdir()  # marks the root, whose own libraries need no package
    (scratch / "debian").mkdir()
    (scratch / "debian/control").touch()
    options = ("-O", "--warnings=0", "--ignore-missing-info", f"-l{tree.root / ENVIRONMENT}/lib")
    return run("dpkg-shlibdeps", *options, *binaries, directory=scratch).strip().removeprefix("shlibs:Depends=")


def _units() -> Iterator[tuple[str, str]]:
    """Yield the name and the text of each unit. Those in `PER_SLOT` are also made templates for the other slots."""
    for unit in (HERE / "systemd").glob("spare-*"):
        yield unit.name, (text := unit.read_text())
        if unit.stem in PER_SLOT:
            text = text.replace("/etc/spare/cell.toml", "/etc/spare/cells/%i/cell.toml")
            text = text.replace(f"/etc/default/{unit.stem}", f"/etc/default/{unit.stem}@%i")
            yield f"{unit.stem}@{unit.suffix}", re.sub("(?m)^Description=.*", r"\g<0> (%i)", text)


def _add_integration(tree: Tree, epoch: int) -> None:
    for name, text in _units():
        tree.write(f"lib/systemd/system/{name}", text)
        if name.endswith(".service") and name != "spare-server@.service":
            tree.write(f"lib/systemd/system/{name}.d/confined.conf", (HERE / "systemd/confined.conf").read_text())
    for unit, name in (("haproxy", "site-certificate.conf"), ("keepalived", "script-groups.conf")):
        tree.write(f"lib/systemd/system/spare-{unit}@.service.d/{name}", (HERE / "systemd" / name).read_text())
    for unit in ("backup", "backup@", "archive@"):
        name = "test-restore.conf"
        tree.write(f"lib/systemd/system/spare-{unit}.service.d/{name}", (HERE / "systemd" / name).read_text())
    (tree.root / "etc/spare/proxy-keys").mkdir(parents=True, mode=0o700)
    (tree.root / "etc/spare/proxy-keys/https").mkdir()
    for shell, name in COMPLETIONS.items():
        tree.write(name, tree.python("-m", "replica_manager", "completion", shell))
    date = time.strftime("%Y-%m-%d", time.gmtime(epoch))
    tree.write("usr/share/man/man1/spare.1.gz", tree.python(str(HERE / "manual_page.py"), date))
    tree.write(f"usr/share/lintian/overrides/{DISTRIBUTION}", (HERE / "debian/lintian-overrides").read_text())
    tree.link("usr/share/ansible/roles/spare", f"{ENVIRONMENT}/{LIBRARIES}/{ROLE}")
    for path in (HERE / "monitoring").rglob("*"):
        if path.is_file() and "test" not in path.name:
            tree.write(Path("usr/share/spare") / path.relative_to(HERE), path.read_bytes())


def _add_documents(tree: Tree, bundled: list[metadata.Distribution], version: str, epoch: int) -> None:
    tree.write(f"{DOCUMENTS}/NEWS.gz", (ROOT / "CHANGELOG.md").read_text())
    maintainer = email.message_from_string((HERE / "debian/control").read_text())["Maintainer"]
    suite = platform.freedesktop_os_release().get("VERSION_CODENAME", "unstable")
    entry = f"{DISTRIBUTION} ({version}) {suite}; urgency=medium\n\n  * See NEWS.gz for the changes.\n\n"
    tree.write(f"{DOCUMENTS}/changelog.gz", f"{entry} -- {maintainer}  {email.utils.formatdate(epoch)}\n")
    python = f"{'=' * 79}\nPython {platform.python_version()}\n\n{interpreter.licence()}"
    notices = [(HERE / "debian/copyright").read_text(), python, *map(_notice, bundled)]
    tree.write(f"{DOCUMENTS}/copyright", "\n".join(notices))


def _notice(distribution: metadata.Distribution) -> str:
    """Return the name of a bundled library with the texts of its licences."""
    is_licence = re.compile(r"\.dist-info/(.*/)?(LICEN[CS]E|COPYING|NOTICE)", re.IGNORECASE).search
    texts = [_licence(file) for file in distribution.files or () if is_licence(str(file))]
    if not texts:
        raise click.ClickException(f"{distribution.name} has no licence file, so it cannot be bundled")
    return "\n".join([f"{'=' * 79}\n{distribution.name} {distribution.version}\n", *texts])


def _licence(file: metadata.PackagePath) -> str:
    """Return the text of a licence file, or its place if it contains a licence that every Debian system has."""
    text = file.read_text("utf-8")
    if "TERMS AND CONDITIONS FOR" in text:  # Apache and GPL
        return f"See /{ENVIRONMENT}/{LIBRARIES}/{file}\nand /usr/share/common-licenses.\n"
    return text


def _add_control(tree: Tree, version: str, architecture: str, libraries: str) -> None:
    files = tree.files()
    digests = (hashlib.md5(path.read_bytes(), usedforsecurity=False).hexdigest() for path in files)
    sums = [f"{digest}  {path.relative_to(tree.root)}\n" for digest, path in zip(digests, files, strict=True)]
    # The id of a build covers only the files that run, and not the manual or other shared data.
    running = "".join(line for line in sums if "  usr/share/" not in line)
    values = {
        "build": f"{version}-{hashlib.sha256(running.encode()).hexdigest()[:8]}",
        "version": version,
        "architecture": architecture,
        "size_kib": sum(path.stat().st_size // 1024 + 1 for path in files),
        "libraries": libraries,
    }
    tree.write("DEBIAN/md5sums", "".join(sums))
    for name in ("control", "postinst", "prerm", "postrm"):
        text = string.Template((HERE / "debian" / name).read_text()).safe_substitute(values)
        tree.write(f"DEBIAN/{name}", text, 0o644 if name == "control" else 0o755)


@click.command(help=__doc__)
@click.option("--version", default=release(), show_default=True, help="Version of the package and of `spare version`.")
@click.option("--output", type=click.Path(path_type=Path, file_okay=False), default=ROOT / "dist", help="Directory.")
def main(version: str, output: Path) -> None:
    if not re.fullmatch(r"\d+(\.\d+)*((a|b|rc)\d+)?(\.dev\d+)?", version):
        raise click.BadParameter(f"{version!r} is not like 0.2.1, 0.3.0rc1 or 0.3.0.dev2", param_hint="--version")
    click.echo(build(version, output.resolve()))


if __name__ == "__main__":
    main()
