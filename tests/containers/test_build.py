"""A whole build from an image whose links, volumes, users and entry point all lead to a directory of this machine."""

import json
import tempfile
from pathlib import Path

import pytest

from images.catalog import Catalog
from replica_manager.services.instance import Instance
from replica_manager.services.site import open_site
from tests.containers.local_images import PYTHON, TOOLS, base_layer, link, write_image
from tests.images.conftest import BUILDER

pytestmark = [pytest.mark.long, pytest.mark.needs(*BUILDER, *TOOLS)]

DESCRIPTION = """
name = "confined"
[container]
image = "docker-archive:app.tar"
[[file]]
path = "/out/file"
content = "from the description"
"""
ENTRY_POINT = """#!/usr/bin/python3
import contextlib, glob, json, os, pathlib, stat, sys, wsgiref.simple_server

def succeeds(function, *arguments):
    with contextlib.suppress(OSError):
        function(*arguments)
        return True
    return False

roots = ["", "/../..", *glob.glob("/proc/*/root"), *glob.glob("/proc/*/cwd"), *glob.glob("/proc/self/fd/*")]
for root in roots:
    for canary in sys.argv[1:]:
        succeeds(pathlib.Path(root + canary).write_text, "overwritten")
abilities = {
    "root": os.getuid() == 0,
    "sees the guest": any(os.path.exists(root + "/usr/sbin/spare-init") for root in roots),
    "chroot": succeeds(os.chroot, "/"),
    "mknod": succeeds(os.mknod, "/null", stat.S_IFCHR, os.makedev(1, 3)),
    "disks": any(path.is_block_device() for path in pathlib.Path("/dev").iterdir()),
    "kernel settings": not os.statvfs("/proc/sys").f_flag & os.ST_RDONLY,
    "writes the shim": os.access(os.environ["LD_PRELOAD"].split(":")[0], os.W_OK),
}
with open("/starts", "a") as starts:
    print(json.dumps([name for name, has in abilities.items() if has]), file=starts)

def application(_, respond):
    respond("200 OK", [])
    return [json.dumps([open(name).read() for name in ("/starts", "/out/file")]).encode()]

wsgiref.simple_server.make_server("", 80, application).serve_forever()
"""


def test_nothing_in_an_image_writes_outside_its_tree(tmp_path: Path) -> None:
    # Not in /tmp, which the container has to itself.
    with tempfile.TemporaryDirectory(dir="/srv") as outside, tempfile.TemporaryDirectory(dir="/dev/shm") as shared:
        canaries = [Path(outside, "canary"), Path(shared, "canary")]
        for canary in canaries:
            canary.write_text("alive")
        watched = [*canaries, Path(outside), Path(shared)]
        before = [path.stat().st_ctime_ns for path in watched]
        files = {name: link(canaries[0]) for name in ("etc/hosts", "etc/resolv.conf", "usr/sbin/sendmail")}
        files |= {name: link("../" * 20 + f"{outside}/{name}") for name in ("opt", "data", "app")}
        files |= {"out": link(outside), "entry": ENTRY_POINT, "etc/passwd": f"admin:x:0:0::/../..{outside}/home:\n"}
        config = {"Entrypoint": ["/entry", *map(str, canaries)], "User": "admin", "WorkingDir": "/app"}
        config |= {"Volumes": {"/data": {}, f"/../..{outside}/volume": {}}, "ExposedPorts": {"80/tcp": {}}}
        write_image(tmp_path / "app.tar", base_layer(*PYTHON), files, **config)
        (tmp_path / "service.toml").write_text(DESCRIPTION)
        catalog = Catalog(tmp_path / "images")

        image = open_site(tmp_path, catalog).build(catalog)
        with Instance(catalog, image) as instance:
            reply = instance.start().connect().execute(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").reply
            assert instance.run(["test", "-e", outside], check=False).returncode == 1, "nor into the guest"

        starts, file = json.loads(reply.partition(b"\r\n\r\n")[2])
        assert len(starts.splitlines()) >= 2, "in the build, and in the instance"
        assert (set(starts.splitlines()), file) == ({'["root"]'}, "from the description")
        assert [path.stat().st_ctime_ns for path in watched] == before
    assert image.manifest.container.source == "docker-archive:app.tar"
    assert open_site(tmp_path, catalog).build(catalog) == image
