import asyncio

from exec_wrapper.protocol.nfs.constants import Procedure, Status
from exec_wrapper.protocol.nfs.handles import ROOT_HANDLE as TOP
from exec_wrapper.protocol.nfs.rpc import decode_reply
from tests.exec_wrapper.nfs.calls import changes, encode
from tests.replica_manager.proxy.nfs.sites import Program, Proxy

LINKS = b"current=releases/7 absolute=/files/current around=../files/./current out=/etc loop=loop lost=x file=f"


def test_a_mount_follows_links_within_the_export(start):
    nfs = start(squashes_root=True)
    seven = nfs.mkdir(b"7", releases := nfs.mkdir(b"releases", mode=0o700))
    nfs.create(b"f")
    for name, target in (link.split(b"=") for link in LINKS.split()):
        nfs.call(Procedure.SYMLINK, TOP, name, changes(), target)
    nfs.call(Procedure.SYMLINK, releases, b"last", changes(), b"../releases/7/")

    async def mount(path, uid=0):
        return decode_reply(await Program(Proxy(nfs), uid=uid).mount(b"/files/" + path))[1].rest()

    for path in (b"current", b"absolute", b"around", b"releases/last", b"current/../7"):
        assert asyncio.run(mount(path)) == encode((0, seven, 1, 1)), path
    for path, status in {
        b"out": "ACCES",
        b"loop": "INVAL",
        b"lost": "NOENT",
        b"file": "NOTDIR",
        b"f/x": "NOTDIR",
    }.items():
        assert asyncio.run(mount(path)) == encode(Status[status]), path
    assert asyncio.run(mount(b"current", uid=1001)) == encode(Status.ACCES)
