"""The Java agent, which does inside a JVM what the shim cannot do from outside. `Agent.java` lists its changes.

In:     a root file system with `COMPILER_PACKAGES`.
Out:    a jar that runs on Java 11 and later, and is equal for equal sources.
Owns:   the agent's sources. Only an image with a JVM has them compiled.
"""

import zipfile
from collections.abc import Iterable
from pathlib import Path
from typing import Final

COMPILER_RELEASE: Final = "bookworm"
COMPILER_PACKAGES: Final = ("libasm-java", "openjdk-17-jdk-headless")
COMPILER_HOME: Final = "/usr/lib/jvm/java-17-openjdk-amd64"
ASM: Final = "/usr/share/java/asm.jar"
_ASM_LICENSE: Final = "/usr/share/doc/libasm-java/copyright"
_RENAMED: Final = (b"org/objectweb/asm", b"spare/private_asm")
"""The agent's ASM must not hide an application's. The names have the same length, so class files stay valid."""
_MANIFEST: Final = b"Manifest-Version: 1.0\nPremain-Class: spare.Agent\nCan-Retransform-Classes: true\n"


def sources() -> dict[str, bytes]:
    """Return the source files by name."""
    return {path.name: path.read_bytes() for path in sorted(Path(__file__).parent.glob("*.java"))}


def javac_arguments(paths: Iterable[str], classes: str) -> list[str]:
    """Return the arguments that compile the sources into the directory `classes`."""
    # The default form of concatenation loads classes, which code that runs while a class is loaded must avoid.
    return ["--release", "11", "-XDstringConcat=inline", "-cp", ASM, "-d", classes, *paths]


def write_jar(classes: Path, root: Path, target: Path) -> None:
    """Pack the compiled classes, and the ASM library of the file system at `root`."""
    entries = {str(path.relative_to(classes)): path.read_bytes() for path in classes.rglob("*.class")}
    with zipfile.ZipFile(f"{root}{ASM}") as asm:
        entries |= {name: asm.read(name) for name in asm.namelist() if name.startswith("org/") and "." in name}
    with zipfile.ZipFile(target, "w") as jar:
        jar.writestr(zipfile.ZipInfo("META-INF/MANIFEST.MF"), _MANIFEST)
        jar.writestr(zipfile.ZipInfo("spare/ASM-LICENSE"), Path(f"{root}{_ASM_LICENSE}").read_bytes())
        for name, content in sorted(entries.items()):
            jar.writestr(zipfile.ZipInfo(name.encode().replace(*_RENAMED).decode()), content.replace(*_RENAMED))
