"""What the gRPC server takes from the operator and from clients."""

import asyncio
import subprocess
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

from benchmarks.fabric.orderers import OPTIONS
from replica_manager.intake.site_certificate import SiteCertificate
from replica_manager.proxy.fabric.listener import FabricListener
from replica_manager.proxy.fabric.streams import WINDOW_BYTES
from replica_manager.system.errors import CertificateUnusable

pytestmark = [pytest.mark.long, pytest.mark.needs("openssl")]
P256 = "ecparam -genkey -name prime256v1"


def certificate(directory: Path, making: str) -> SiteCertificate:
    signing = "req -x509 -key key -out crt -subj /CN=proxy -addext subjectAltName=IP:127.0.0.1"
    for words in (making.replace(" ", " -out key ", 1), signing):
        subprocess.run(["openssl", *words.split()], cwd=directory, check=True, capture_output=True)
    return SiteCertificate(directory / "crt", directory / "key")


def listener(own: SiteCertificate) -> FabricListener:
    async def idle(*_):
        yield await asyncio.Future()

    async def sizes(messages):
        async for message in messages:
            yield b"%d" % len(message)

    context = SimpleNamespace(connections_max=10, on_rejected=print)
    return FabricListener(SimpleNamespace(broadcast=idle, deliver=sizes), own, context)


@pytest.mark.parametrize(
    "making",
    [
        f"{P256} -param_enc explicit",
        "genpkey -algorithm RSA-PSS",
        f"genpkey -algorithm RSA -pkeyopt rsa_keygen_pubexp:{2**36 + 1}",
        "genpkey -algorithm RSA -pkeyopt rsa_keygen_primes:3",
    ],
)
def test_a_tls_key_that_only_openssl_reads_is_refused(tmp_path, making: str) -> None:
    async def scenario() -> None:
        with pytest.raises(CertificateUnusable, match="gRPC needs"):
            listener(certificate(tmp_path, making))

    asyncio.run(scenario())


@asynccontextmanager
async def connector(directory: Path, own: FabricListener):
    """Yield a function that opens a call on a connection of its own."""
    serving = asyncio.create_task(own.serve())
    server = await asyncio.get_running_loop().create_server(own.connection, "127.0.0.1", 0)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    credentials = grpc.ssl_channel_credentials((directory / "crt").read_bytes())

    async def connect(name: str):
        link = grpc.aio.secure_channel(address, credentials, (*OPTIONS, ("grpc.use_local_subchannel_pool", 1)))
        return (await links.enter_async_context(link)).stream_stream(f"/orderer.AtomicBroadcast/{name}")

    try:
        async with AsyncExitStack() as links, asyncio.timeout(60):
            yield connect
    finally:
        server.close()
        serving.cancel()
        own.close()
        await asyncio.wait([serving])


def test_a_client_can_send_a_whole_window_without_waiting_for_the_proxy(tmp_path) -> None:
    """With HTTP/2's default, a distant client could send only 64 KiB for each round trip."""

    async def scenario() -> None:
        async with connector(tmp_path, listener(certificate(tmp_path, P256))) as connect:
            call = (await connect("Broadcast"))()
            for _ in range(15):
                await call.write(bytes(WINDOW_BYTES // 16))
            assert not call.done()

    asyncio.run(scenario())


def test_only_the_connection_that_fills_the_proxys_memory_is_ended(tmp_path, monkeypatch, capsys) -> None:
    async def scenario() -> None:
        async with connector(tmp_path, listener(certificate(tmp_path, P256))) as connect:
            good, open_unread = (await connect("Deliver"))(), await connect("Broadcast")

            async def exchange() -> None:
                for size in [10, 1 << 20] * 8:
                    await good.write(bytes(size))
                    assert await good.read() == b"%d" % size

            await exchange()
            calls = [open_unread(iter([bytes(WINDOW_BYTES - 1000)])) for _ in range(5)]
            # gRPC's client says INTERNAL if it is still writing when the connection ends.
            assert await calls[0].code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.INTERNAL)
            assert "unfinished messages exceed 4 MiB" in capsys.readouterr().out
            await exchange()

    monkeypatch.setattr("replica_manager.proxy.fabric.listener.UNREAD_BYTES_MAX", 4 << 20)
    asyncio.run(scenario())
