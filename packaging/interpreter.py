"""Copies the running Python into a directory, so that it runs from any place on a host that does not have it."""

import re
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import click
from build_commands import run

STANDARD_LIBRARY = f"lib/python{sysconfig.get_python_version()}"
PROGRAM = "bin/python3"
ISOLATED = "python3"
"""A link to `PROGRAM`. Under this name, Python has a fixed module path, and so have the Pythons that it starts.

`PYTHONPATH` may name the libraries of another Python. It cannot be unset, because the operator's commands inherit it.
"""
_PREFIX = Path(sys.base_prefix).resolve()
_SOURCE = Path(sysconfig.get_path("stdlib")).resolve()
_UNUSED = (
    *("site-packages", "sitecustomize.py", "EXTERNALLY-MANAGED", "config-*", "build-details.json", "*.orig"),
    *("test", "idlelib", "tkinter", "turtle*", "curses", "dbm", "ensurepip", "venv", "pydoc_data"),
    *("_test*", "_ctypes_test.*", "xx*", "_xx*", "_tkinter.*", "_curses*", "_dbm.*", "_gdbm.*", "readline.*"),
    "_statistics.*",  # only an accelerator, and lintian objects that it is not linked with the C library
)
"""Names in the standard library, and in its directory of extension modules."""
_OWN_LIBRARIES = ("libpython3*", "libssl.*", "libcrypto.*", "libexpat.*", "libmpdec.*")
"""Debian 12 lacks these or has them too old, so a Python that brings them keeps them. All others come from Debian.

`debian/copyright` has their licences.
"""
_REMEDY = "delete .venv, and run make deb with PYTHON set to another build of Python, such as conda-forge's"
_IMPORT_ALL = """
import importlib, pathlib, sys
assert sys.base_prefix == sys.argv[1], f"it uses the files in {sys.base_prefix}"
for file in pathlib.Path(sys.argv[1]).glob("lib/*/lib-dynload/*.so"):
    importlib.import_module(file.name.partition(".")[0])
"""


def files() -> Iterator[tuple[str, bytes]]:
    """Yield the name and the content of each file of the copy."""
    if _SOURCE != _PREFIX / STANDARD_LIBRARY:
        raise _refusal(f"its standard library is in {_SOURCE}, and not in {_PREFIX / STANDARD_LIBRARY}")
    sources = {PROGRAM: Path(sys.executable).resolve()}
    sources |= {str(path.relative_to(_PREFIX)): path for path in _SOURCE.rglob("*") if _is_used(path)}
    sources |= _own_libraries([sources[PROGRAM], *(path for path in sources.values() if path.suffix == ".so")])
    for name, path in sources.items():
        yield name, without_prefix(path.read_bytes())
    yield "pyvenv.cfg", b"include-system-site-packages = false\n"  # also hides the packages in a user's home
    module_path = (STANDARD_LIBRARY, f"{STANDARD_LIBRARY}/lib-dynload", f"{STANDARD_LIBRARY}/site-packages")
    yield f"{ISOLATED}._pth", "".join(f"{directory}\n" for directory in module_path).encode()


def licence() -> str:
    """Return the text of Python's licence."""
    if not (file := _SOURCE / "LICENSE.txt").is_file():
        raise _refusal(f"{file} is missing")
    return file.read_text()


def relocate(directory: Path) -> list[Path]:
    """Strip the binaries below `directory`, make them find their libraries there, and return them."""
    binaries = sorted({directory / PROGRAM, *directory.rglob("*.so"), *directory.rglob("*.so.*")})
    run("strip", "--strip-unneeded", *binaries)
    for binary in binaries:
        if re.search(r"(^|:)/", run("patchelf", "--print-rpath", binary)):
            run("patchelf", "--remove-rpath", binary)
    # Unlike a RUNPATH, an RPATH holds for the whole process. libvirt would otherwise load Debian's libcrypto, and
    # `ssl` would then get that one, too.
    run("patchelf", "--force-rpath", "--set-rpath", "$ORIGIN/../lib", directory / PROGRAM)
    try:
        run("env", "--unset=LD_LIBRARY_PATH", directory / PROGRAM, "-IBc", _IMPORT_ALL, directory)
    except click.ClickException as error:
        raise _refusal(f"a copy does not run with Debian's libraries: {error.message.splitlines()[-1]}") from error
    return binaries


def without_prefix(content: bytes) -> bytes:
    """Replace the place of this Python with /usr, padded with slashes so that nothing in a binary moves.

    On a host, any user might own that place, and OpenSSL would load its configuration and its modules from there.
    """
    places = b"|".join(re.escape(bytes(path)) for path in (_PREFIX, Path(sys.base_prefix)))
    return re.sub(rb"(?:%b)(?![\w.-])" % places, lambda found: b"/usr".ljust(len(found[0]), b"/"), content)


def _is_used(path: Path) -> bool:
    top = Path(*path.relative_to(_SOURCE).parts[: 2 if path.parent.name == "lib-dynload" else 1])
    return path.is_file() and path.suffix != ".pyc" and not any(map(top.match, _UNUSED))


def _own_libraries(binaries: list[Path]) -> dict[str, Path]:
    needed = (Path(path) for path in re.findall(r"=> (/.*) \(0x", run("ldd", *binaries)))
    own = (path for path in needed if path.parent.resolve() == _PREFIX / "lib")
    return {f"lib/{path.name}": path for path in own if any(map(path.match, _OWN_LIBRARIES))}


def _refusal(reason: str) -> click.ClickException:
    return click.ClickException(f"the Python in {_PREFIX} cannot be bundled, because {reason}; {_REMEDY}")
