"""Proxies in front of the real file service, all in this process and without sockets."""

import asyncio
import itertools

import msgspec

from exec_wrapper.protocol.buckets import LABEL_BYTES
from exec_wrapper.protocol.nfs.constants import MOUNT_PROGRAM, NFS_PROGRAM, MountProcedure
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.nfs.clients import Clients, Memory
from replica_manager.proxy.nfs.relay import Caller, Relay
from tests.exec_wrapper.nfs.calls import ADDRESS, encode, results_of

REMOTE = bytes([192, 0, 2, 1])


class Proxy:
    """A relay with its stored memory, and the `IntakePort` behind it."""

    def __init__(self, nfs, identity=b"proxy"):
        self.nfs, self.identity, self.stored, self.lines = nfs, identity, b"{}", []
        self.outcome = lambda: Outcome.ANSWERED
        self.restart()

    def restart(self):
        memory = msgspec.json.decode(self.stored, type=Memory)
        clients = Clients(self.identity, memory, lambda: setattr(self, "stored", msgspec.json.encode(memory)))
        self.relay = Relay(self, b"key", lambda _, line: self.lines.append(line), clients=clients)

    def open_client(self, sink, token):
        sink.client_opened(token, b"id")

    def submit(self, sink, submission):
        reply = b"\xff" + self.nfs._execute(submission.payload[:-LABEL_BYTES])
        asyncio.get_running_loop().call_soon(sink.replied, *submission[:2], self.outcome(), reply)


class Program:
    """One run of a client."""

    def __init__(self, proxy, address=ADDRESS, name=b"host", xids=None, uid=1000):
        self.proxy, self.address, self.xids = proxy, address, xids or itertools.count(1)
        self.credentials, self.caller = encode((0, name, uid, uid, 0)), None

    def record(self, procedure, *arguments, program=NFS_PROGRAM, xid=None):
        xid = next(self.xids) % 2**32 if xid is None else xid
        return encode((xid, 0, 2, program, 3, procedure, 1, self.credentials, 0, 0, arguments))

    async def send(self, record):
        caller = self.caller = self.caller or Caller(self.proxy.relay)
        return await caller.call(self.address, record, lambda: self.caller is caller)

    async def call(self, procedure, *arguments):
        return results_of(procedure, await self.send(self.record(procedure, *arguments)))

    async def mount(self, path=b"/files", xid=None):
        return await self.send(self.record(MountProcedure.MNT, path, program=MOUNT_PROGRAM, xid=xid))

    def disconnect(self, is_noticed=True):
        if self.caller and is_noticed:
            self.caller.close()
        self.caller = None
