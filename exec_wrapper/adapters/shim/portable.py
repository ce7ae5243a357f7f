"""How to build what runs inside a container image: a shim for glibc 2.28 and later, one for musl, and `sendmail`."""

from collections.abc import Callable

from exec_wrapper.adapters import supervisor
from exec_wrapper.adapters.shim import STATIC_SENDMAIL, SUPERVISOR, _Page, musl_library, whole_source
from exec_wrapper.protocol.description import Description

RELEASE, PACKAGES = "bookworm", ("gcc", "libc6-dev", "musl-tools")
"""The compilers. The headers of a later release would redirect calls to functions that only a new glibc has."""
RESULTS = (
    Description.shim_path,
    musl_library(Description.shim_path),
    STATIC_SENDMAIL,
    supervisor.path_beside(Description.shim_path),
)
"""Paths in the guest. `SCRIPT` writes files with these names into its working directory."""
SCRIPT = "build.sh"
"""For `sh -e`. Its arguments are further options of the compiler."""

# glibc 2.34 has moved some functions into libc, with a new symbol version. Linking against a stand-in for their former
# library leaves them without a version, so that each loader finds them wherever its release has them.
_BUILD = """\
for name in dladdr dladdr1 dlerror dlinfo dlsym dlvsym pthread_once; do echo "void $name(void) {}"; done >moved.c
gcc -shared -Wl,-soname,libdl.so.2 -o moved.so moved.c
shim="-O2 -shared -fPIC -fno-delete-null-pointer-checks shim.c"
gcc $shim "$@" -o spare-shim.so -Wl,--no-as-needed moved.so -l:libpthread.so.0
mkdir kernel
ln -s /usr/include/linux /usr/include/asm-generic /usr/include/"$(gcc -dumpmachine)"/asm kernel
musl-gcc $shim "$@" -o spare-shim-musl.so -idirafter kernel -Wl,--no-undefined
musl-gcc -O2 -s -static supervisor.c "$@" -o spare-supervisor -idirafter kernel
musl-gcc -Os -s -static sendmail.c "$@" -o spare-sendmail -DLANE_OFFSET=%d -DWAS_REFUSED_OFFSET=%d
"""


def build_files(read: Callable[[str], bytes]) -> dict[str, bytes]:
    """Return `SCRIPT` and its sources, by name. `read` is as for `whole_source`."""
    script = _BUILD % (_Page.lane.offset, _Page.was_refused.offset)
    sources = {"shim.c": whole_source(read), "supervisor.c": whole_source(read, SUPERVISOR)}
    return {SCRIPT: script.encode(), **sources, "sendmail.c": read("sendmail.c")}
