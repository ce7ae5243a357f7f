"""A base image like Alpine's with Python: musl, BusyBox and CPython, built from Debian's sources. It has no glibc."""

import hashlib
import tempfile
from pathlib import Path

from images.apt_sources import sources_for
from images.child_process import run
from images.layers import exclusive
from images.overlay import PROJECT_ROOT
from images.progress import open_progress

TOOLS = ("musl-gcc", "make", "bzip2", "xz", "apt-get")
"""For `tests.needs`."""
_CACHE = PROJECT_ROOT / "var" / "images" / ".test-bases"
_BUILD = r"""cd "$1"
root=$1/root
mkdir -p lists/partial kernel root/lib root/etc root/tmp
apt="apt-get -o Dir::Etc::SourceList=$1/sources.list -o Dir::Etc::SourceParts=- -o Dir::State::Lists=$1/lists"
$apt -o Dir::Cache="$1" update
$apt -o Dir::Cache="$1" source --download-only busybox python3.11
for name in busybox python3.11; do
  mkdir $name
  tar -xf ${name}_*.orig.tar.*[z2] -C $name --strip-components=1
done
ln -s /usr/include/linux /usr/include/asm-generic /usr/include/"$(gcc -dumpmachine)"/asm kernel
# Python would take the answer to -print-multiarch as a reason to use the headers of glibc.
cat >cc <<END
#!/bin/sh
case \$1 in *-print-multiarch) exit;; esac
exec musl-gcc -idirafter $1/kernel "\$@" -O0 -g0
END
chmod +x cc

cd "$1/busybox"
make allnoconfig HOSTCFLAGS=-O0
for option in LFS ASH FEATURE_SH_MATH CAT DATE ECHO ENV LS MKDIR MKTEMP NC SLEEP TEST TEST1 TOUCH; do
  sed -i "s/# CONFIG_$option is not set/CONFIG_$option=y/" .config
done
make install HOSTCFLAGS=-O0 CC="$1/cc" CONFIG_PREFIX="$root"

cd "$1/python3.11"
./configure CC="$1/cc" --without-ensurepip --with-pkg-config=no --disable-test-modules
sed -i 's/self.add_multiarch_paths()/pass/' setup.py
printf '*disabled*\n_codecs_cn _codecs_hk _codecs_iso2022 _codecs_jp _codecs_kr _codecs_tw\n' >Modules/Setup.local
make
library=$root/usr/local/lib/python3.11
mkdir -p "$root/usr/local/bin" "$library/lib-dynload"
cp python "$root/usr/local/bin/python3"
rm -r Lib/test Lib/idlelib Lib/ensurepip Lib/lib2to3 Lib/tkinter
cp -a Lib/. build/lib.*/_sysconfigdata*.py "$library"
cp build/lib.*/*.so "$library/lib-dynload"

cd "$root"
cp -L /lib/ld-musl-*.so.1 lib
echo root:x:0:0::/root:/bin/sh >etc/passwd
echo root:x:0: >etc/group
tar --create --owner=0 --group=0 --numeric-owner --file ../tar .
"""


def musl_layer() -> Path:
    """Return the cached archive of the base. Building it takes about three minutes."""
    layer = _CACHE / f"musl-{hashlib.sha256(_BUILD.encode()).hexdigest()[:12]}.tar"
    progress = open_progress("base", 1, lambda _: None)
    with exclusive(layer.with_suffix(".lock"), progress, "the base"), tempfile.TemporaryDirectory(dir=_CACHE) as work:
        if not layer.exists():
            lines = [source.as_line().replace("deb", "deb-src", 1) for source in sources_for("bookworm")]
            Path(work, "sources.list").write_text("\n".join(lines))
            environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
            run(["sh", "-ec", _BUILD, "sh", work], progress, layer.with_suffix(".log"), environment)
            Path(work, "tar").rename(layer)
    return layer
