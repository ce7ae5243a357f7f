"""An uncaught exception ends the process; a failed socket ends only its connection."""

import asyncio
import datetime
import socket
import ssl
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TextIO

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from replica_manager.admin.pki.certificates import authority_certificate
from replica_manager.system import event_loop
from replica_manager.system.event_loop import end_on_failure, raise_failure

LOOPS = pytest.mark.parametrize("run", [asyncio.run, event_loop.run], ids=["asyncio", "chosen"])


class Process:
    """What a failure reaches."""

    def __init__(self) -> None:
        self.events: list[tuple[str, Mapping[str, Any]]] = []
        self.reasons: list[str] = []
        self.ended = asyncio.Event()
        end_on_failure(asyncio.get_running_loop(), lambda *event: self.events.append(event), self._fail)

    def _fail(self, reason: str) -> None:
        self.reasons.append(reason)
        self.ended.set()


def broken() -> None:
    """Break an invariant, as a core does."""
    raise AssertionError("a slot was decided twice")


@LOOPS
def test_a_broken_invariant_in_a_callback_ends_the_process(
    run: Callable[[Any], Process], capsys: pytest.CaptureFixture[str]
) -> None:
    """It is a named event, and the log has the traceback."""

    async def scenario() -> Process:
        process = Process()
        asyncio.get_running_loop().call_soon(broken)
        asyncio.get_running_loop().call_soon(broken)
        await process.ended.wait()
        await asyncio.sleep(0)
        return process

    process = run(scenario())
    assert process.reasons == ["internal error: AssertionError: a slot was decided twice"]
    assert [kind for kind, _ in process.events] == ["internal_error"]
    assert "in broken" in capsys.readouterr().err


@LOOPS
def test_a_broken_invariant_ends_the_process_though_the_log_is_full(
    run: Callable[[Any], Process], full_log: TextIO, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even if the traceback cannot be written, the process must not continue with the broken state."""
    monkeypatch.setattr(sys, "stderr", full_log)

    async def scenario() -> Process:
        process = Process()
        asyncio.get_running_loop().call_soon(broken)
        async with asyncio.timeout(60):
            await process.ended.wait()
        return process

    process = run(scenario())
    assert len(process.reasons) == 1
    assert [kind for kind, _ in process.events] == ["internal_error"]


@LOOPS
def test_a_failed_task_ends_the_process_even_if_a_reference_to_it_remains(run: Callable[[Any], Process]) -> None:
    """The loop alone would tell only when the task is collected."""

    async def scenario() -> Process:
        process = Process()

        async def work() -> None:
            broken()

        kept = asyncio.get_running_loop().create_task(work())
        kept.add_done_callback(raise_failure)
        await process.ended.wait()
        return process

    assert len(run(scenario()).reasons) == 1


@LOOPS
def test_a_task_that_is_cancelled_is_no_failure(run: Callable[[Any], Process]) -> None:
    """That is how tasks end at a stop."""

    async def scenario() -> Process:
        process = Process()
        task = asyncio.get_running_loop().create_task(asyncio.sleep(3600))
        task.add_done_callback(raise_failure)
        task.cancel()
        await asyncio.wait((task,))
        await asyncio.sleep(0)
        return process

    assert run(scenario()).events == []


def test_an_error_on_one_socket_does_not_end_the_process() -> None:
    """A time-out or reset, reported by a loop for a transport, is the end of that connection alone."""

    async def scenario() -> Process:
        process = Process()
        context = {"message": "Fatal error on transport", "exception": TimeoutError("timed out"), "transport": None}
        asyncio.get_running_loop().call_exception_handler(context)
        return process

    process = asyncio.run(scenario())
    assert process.reasons == []
    assert [kind for kind, _ in process.events] == ["connection_failed"]


@LOOPS
def test_giving_up_a_tls_handshake_does_not_end_the_process(run: Callable[[Any], Process], tmp_path: Path) -> None:
    """The process stalls after its first message, beyond its timeout. uvloop then answers on the closed socket."""
    key, pem = ec.generate_private_key(ec.SECP256R1()), serialization.Encoding.PEM
    certificate = authority_certificate("shop", key, datetime.datetime.now(datetime.UTC)).public_bytes(pem)
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (tmp_path / "both.pem").write_bytes(certificate + secret)
    serving, asking = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    serving.load_cert_chain(tmp_path / "both.pem")
    asking.check_hostname, asking.verify_mode = False, ssl.CERT_NONE

    async def scenario() -> Process:
        process, loop, (near, far) = Process(), asyncio.get_running_loop(), socket.socketpair()
        peer = loop.run_in_executor(None, lambda: serving.wrap_socket(far, server_side=True).close())
        dial = asyncio.create_task(loop.create_connection(asyncio.Protocol, sock=near, ssl=asking, server_hostname=""))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        time.sleep(0.1)
        dial.cancel()
        await asyncio.gather(dial, peer, return_exceptions=True)
        return process

    assert run(scenario()).reasons == []


def test_an_operating_error_in_our_own_callback_is_a_failure() -> None:
    """The code did not expect it, so its state is unknown."""

    async def scenario() -> Process:
        process = Process()

        def work() -> None:
            raise FileNotFoundError("gone")

        asyncio.get_running_loop().call_soon(work)
        await process.ended.wait()
        return process

    assert len(asyncio.run(scenario()).reasons) == 1
