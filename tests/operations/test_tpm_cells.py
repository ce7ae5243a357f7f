"""Cells of real processes with `minbft` and `reminbft`. `tests/benchmarks/chaos` makes their servers lie."""

import asyncio
import contextlib
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from agreement.pbft import records
from agreement.pbft.attested.evidence import Attestation, evidence_of
from agreement.pbft.attested.pcrs import extended
from agreement.pbft.membership import Membership
from replica_manager.admin.byzantine.orders import current_membership
from replica_manager.admin.byzantine.reconfiguration import try_to_enrol_tpms
from replica_manager.config.signing_files import read_membership
from replica_manager.deploy.machine.cell import kill_and_wait, loopback_members, write_config
from replica_manager.deploy.machine.software_tpms import find_tpms, start_tpms
from replica_manager.protocol.modes import TPM_MODES
from replica_manager.protocol.requests import Outcome
from replica_manager.server.storage.clean_stop import LOG
from replica_manager.server.storage.stable_log import SqliteStableStorage
from tests.operations.live_cell import UNSUPERVISED, LiveCell, Writers, live_cell, write
from tests.operations.poisonous_service import POISON
from tests.tpms import QUOTE, code_of, relayed, software_tpm

pytestmark = [pytest.mark.slow, pytest.mark.needs("swtpm"), pytest.mark.timeout(900)]
MakeCell = Callable[..., LiveCell]
both_modes = pytest.mark.parametrize("mode", TPM_MODES)


def tolerated(cell: LiveCell) -> tuple[str, int]:
    status = cell.spare_status()
    return status["state"], (status.get("confirmed") or {}).get("faults_tolerated", {}).get("liveness")


def edit(cell: LiveCell, old: str, new: str) -> None:
    text = cell.file.read_text()
    assert old in text
    cell.config = write_config(cell.file, text.replace(old, new))


def crash(cell: LiveCell, server: int) -> None:
    kill_and_wait([cell.manager_process(server)])


def require_writes(writers: Writers) -> None:
    assert asyncio.run(writers.missing()) == []


def test_a_restarted_cell_tolerates_the_loss_of_its_leader(make_cell: MakeCell) -> None:
    cell = make_cell(mode="reminbft", cell=UNSUPERVISED)
    cell.ok("cell", "up")
    writers = write(cell, 30)
    status = cell.ok("status")
    assert "passive s2" in status
    assert "the TPMs of a one-machine cell protect nothing" in status
    assert "left behind" not in cell.ok("cell", "down", "--yes")
    assert cell.processes() == []
    assert "enrol the TPMs of s0, s1, s2" in cell.ok("cell", "up")
    assert tolerated(cell) == ("serving", 1)
    crash(cell, cell.leader())
    assert cell.put_and_get().endswith(b"1")
    require_writes(writers)
    assert tolerated(cell) == ("degraded", 0)


@pytest.mark.long
@both_modes
def test_a_rebooted_host_counts_as_a_fault_until_it_is_enrolled(make_cell: MakeCell, mode: str) -> None:
    cell = make_cell(mode=mode, cell=UNSUPERVISED)
    cell.ok("cell", "up")
    assert "nothing to do" in cell.ok("keys", "refresh")
    other = make_cell(mode=mode)
    edit(other, 'name = "ops-', 'name = "other-')
    assert "a promotion would need all servers" in cell.spare("standby", "create", str(other.file))[2]
    kill_and_wait([find_tpms(cell.paths)[1]])
    writers = write(cell, 30)
    cell.wait("the alarm", lambda: any("plain_votes" in str(event) for event in cell.events("degraded")))
    assert tolerated(cell) == ("degraded", 0)
    assert "server 1 casts plain votes, because its TPM fails" in cell.spare("status")[1]
    code, _, said = cell.spare("keys", "refresh")
    assert (code, "still cast plain votes: s1" in said) == (1, True)
    start_tpms(cell.config)
    cell.wait("the reason", lambda: "has restarted" in cell.status_of(1).plain_reason)

    crash(cell, 2)
    cell.wait("the halt", lambda: tolerated(cell) == ("not_serving", 0))
    assert cell.is_silent(2)
    cell.start_member("server", 2)
    cell.wait("service", lambda: tolerated(cell) == ("degraded", 0))
    assert "done: enrol the TPM of s1" in cell.ok("keys", "refresh")
    cell.wait("tolerance", lambda: tolerated(cell) == ("serving", 1))
    crash(cell, 2)
    require_writes(writers)


@pytest.mark.long
def test_a_passive_server_whose_tpm_has_restarted_is_not_counted_on(make_cell: MakeCell) -> None:
    cell = make_cell(mode="reminbft", cell=UNSUPERVISED)
    cell.ok("cell", "up")
    write(cell, 10)
    kill_and_wait([find_tpms(cell.paths)[2]])
    start_tpms(cell.config)
    cell.wait("the reason", lambda: "has restarted" in cell.status_of(2).plain_reason)
    assert tolerated(cell) == ("degraded", 0)


@pytest.mark.long
def test_a_cell_starts_after_a_power_cut_has_emptied_the_file_of_a_software_tpm(make_cell: MakeCell) -> None:
    cell = make_cell(mode="minbft", cell=UNSUPERVISED)
    cell.ok("cell", "up")
    writers = write(cell, 10)
    cell.ok("cell", "down", "--yes")
    os.truncate(cell.paths.state_dir / "tpms/s1/tpm2-00.permall", 0)
    cell.ok("cell", "up")
    assert tolerated(cell) == ("serving", 1)
    require_writes(writers)


@pytest.mark.long
def test_an_enrolment_fails_while_a_tpm_is_dead_or_its_host_is_still_booting(make_cell: MakeCell) -> None:
    cell = make_cell(mode="reminbft", cell=UNSUPERVISED)
    cell.ok("cell", "up")

    def refusal() -> str:
        code, out, said = cell.spare("keys", "refresh")
        assert (code, out) == (1, "")
        return said

    kill_and_wait([find_tpms(cell.paths)[2]])
    assert ": s2" in refusal()  # whether or not the server has noticed
    crash(cell, 2)
    start_tpms(cell.config)
    assert "these servers have not shown their TPMs" in refusal()
    cell.start_member("server", 2)
    cell.wait("the reason", lambda: "has restarted" in cell.ask(2).get("plain_reason", ""))
    assert "done: enrol the TPM of s2" in cell.ok("keys", "refresh")
    cell.wait("tolerance", lambda: tolerated(cell) == ("serving", 1))


@pytest.mark.long
def test_an_enrolment_before_the_check_of_the_hosts_keeps_the_pcrs(make_cell: MakeCell) -> None:
    cell = make_cell(mode="minbft", cell=UNSUPERVISED, byzantine={"pcrs": [12, 13]})
    cell.ok("cell", "up")
    edit(cell, "pcrs = [12, 13]", "pcrs = [8, 9]")
    for keeps_pcrs, wanted in ((True, 12), (False, 8)):
        try_to_enrol_tpms(cell.config, print, keeps_pcrs=keeps_pcrs)
        assert {one.position_pcr for one in current_membership(cell.config).enrolments.values()} == {wanted}


@pytest.mark.long
def test_a_server_cannot_have_another_tpm_enrolled(make_cell: MakeCell) -> None:
    cell = make_cell(mode="minbft", cell=UNSUPERVISED)
    cell.ok("cell", "up")
    kill_and_wait([find_tpms(cell.paths)[1]])
    shutil.rmtree(cell.paths.state_dir / "tpms/s1")
    start_tpms(cell.config)
    cell.wait("the reason", lambda: cell.put_and_get() and "cleared or replaced" in cell.status_of(1).plain_reason)
    code, _, said = cell.spare("keys", "refresh")
    assert (code, "shows another TPM" in said) == (1, True)
    assert "shows another TPM" in cell.spare("keys", "refresh", "s1", "--yes")[2]
    assert tolerated(cell) == ("degraded", 0)


@pytest.mark.long
@both_modes
def test_the_cell_serves_with_slow_tpms_and_changes_its_leader(mode: str) -> None:
    def delay(command: bytes, execute: Callable[[], bytes]) -> bytes:
        time.sleep(0.2 if code_of(command) == QUOTE else 0.01)
        return execute()

    with contextlib.ExitStack() as stack:
        paths = [stack.enter_context(relayed(stack.enter_context(software_tpm()), delay)) for _ in range(3)]
        cell = stack.enter_context(live_cell(mode=mode, cell=UNSUPERVISED))
        for server, path in enumerate(paths):
            edit(cell, f"id = {server}\n", f'id = {server}\ntpm = "{path}"\n')
        cell.ok("cell", "up")
        writers = write(cell, 40)
        assert (find_tpms(cell.paths), cell.events("view_began", "attestation_stopped")) == ({}, [])
        assert cell.status_of(0).passive == ([2] if mode == "reminbft" else [])
        crash(cell, 0)
        assert cell.put_and_get().endswith(b"1")
        assert [cell.status_of(server).view for server in (1, 2)] == [1, 1]
        cell.start_member("server", 0)
        cell.wait_whole()
        require_writes(writers)


@pytest.mark.long
@both_modes
def test_a_skip_is_refused_until_all_servers_are_back(make_cell: MakeCell, mode: str) -> None:
    lines = f'{UNSUPERVISED}\nheld_requests = "wait"'
    cell = make_cell(mode=mode, service="tests.operations.poisonous_service", cell=lines)
    cell.ok("cell", "up")
    crash(cell, 1)

    def await_holding(*servers: int) -> None:
        cell.wait("the held request", lambda: all("request 1 " in str(cell.ask(one)) for one in servers))

    with ThreadPoolExecutor() as pool:
        skipped = pool.submit(cell.ask_for, POISON, Outcome.SKIPPED)
        await_holding(0, 2)
        code, out, said = cell.spare("resolve", "1", "--skip", "--accept-loss", "--yes")
        assert (code, out, "servers that do not answer: s1" in said) == (1, "", True)
        cell.start_member("server", 1)
        await_holding(0, 1, 2)
        cell.ok("resolve", "1", "--skip", "--accept-loss", "--yes")
        assert cell.json("explain", "1")["outcome"] == "skipped"
        skipped.result()


def stored_attestations(cell: LiveCell, server: int) -> Iterator[tuple[str, int, Attestation]]:
    storage = SqliteStableStorage(cell.paths.state("server", server) / LOG, "sync", on_sync_failure=print)
    with contextlib.closing(storage):
        stored = records.read(storage.scan(records.PREFIX, records.PREFIX_END))
    yield from (("anchor", server, anchor) for anchor in stored.table(records.ANCHOR, Attestation).values())
    for certificate in filter(None, (logged.certificate for logged in stored.logged.values())):
        for voter, sealed in certificate.signatures:
            yield "commit", voter, msgspec.msgpack.decode(evidence_of(sealed), type=Attestation)


def is_accepted(directory: Path, membership: Membership, server: int, found: Attestation, chain: bytes) -> bool:
    """Ask `tpm2_checkquote` whether the enrolled key has quoted the path's Position, and `chain`."""
    enrolment = membership.enrolments[server]
    key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), enrolment.key)
    position = enrolment.position
    for digest in found.path.digests():
        position = extended(position, digest)
    files = {
        "--public": key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo),
        "--message": found.quote,
        "--signature": b"\0\x18\0\x0b\0\x20" + found.signature[:32] + b"\0\x20" + found.signature[32:],
    }
    for option, content in files.items():
        (directory / option[2:]).write_bytes(content)
    command = ["tpm2_checkquote", "-g", "sha256", *(f"{option}={directory / option[2:]}" for option in files)]
    is_signed = subprocess.run(command, capture_output=True, check=False).returncode == 0
    return is_signed and found.quote.endswith(sha256(position + chain).digest())


@pytest.mark.long
@pytest.mark.needs("tpm2_checkquote")
@both_modes
def test_the_reference_tool_accepts_the_quotes_in_a_log(make_cell: MakeCell, tmp_path: Path, mode: str) -> None:
    cell = make_cell(mode=mode)
    cell.ok("cell", "up")
    cell.wait("a checkpoint", lambda: cell.put_and_get() and cell.status_of(0).checkpoint[0] >= 20)
    cell.ok("cell", "down", "--yes")
    membership, found = read_membership(cell.paths.keys), list(stored_attestations(cell, 0))
    assert {kind for kind, _, _ in found} == {"anchor", "commit"}
    assert len(found) > 40
    for _, server, attestation in found:
        assert is_accepted(tmp_path, membership, server, attestation, attestation.entry.chain(membership))
    assert not is_accepted(tmp_path, membership, (server + 1) % 3, attestation, attestation.entry.chain(membership))


@pytest.mark.long
@both_modes
def test_recovery_scrub_backup_and_restore(make_cell: MakeCell, mode: str) -> None:
    cell = make_cell(mode=mode, cell=UNSUPERVISED)
    cell.ok("cell", "up")
    writers, saved = write(cell, 30), str(cell.directory / "saved")
    cell.ok("recover", "--resilient", "--yes")
    assert cell.json("checkpoint")["damaged"] == {}
    assert cell.json("backup", saved)["verified"]
    cell.ok("restore", saved, "--fresh", "--yes")
    require_writes(writers)
    assert tolerated(cell) == ("serving", 1)

    # One host is lost for good while another one has rebooted.
    kill_and_wait([find_tpms(cell.paths)[1]])
    writers = write(cell, 30)
    cell.wait("equal slots", lambda: len({status.slot for status in cell.all_statuses()}) == 1)
    crash(cell, 2)
    cell.wait("the halt", lambda: tolerated(cell)[0] == "not_serving")
    assert cell.json("backup", saved, "--halted")["vouching_servers"] == [0, 1]
    cell.ok("restore", saved, "--fresh", "--yes")
    require_writes(writers)


@pytest.mark.long
def test_the_mode_the_pcrs_and_the_servers_change(make_cell: MakeCell) -> None:
    cell = make_cell(mode="minbft", cell=UNSUPERVISED, byzantine={"pcrs": [12, 13]})
    cell.ok("cell", "up")
    writers = write(cell, 20)
    edit(cell, '"minbft"', '"pbft"')
    assert 'cannot change to "pbft"' in cell.spare("cell", "reconfigure", "--yes")[2]
    edit(cell, '"pbft"', '"reminbft"')
    edit(cell, "[12, 13]", "[14, 15]")
    steps = cell.json("cell", "reconfigure", "--yes")["steps"]
    assert steps == ["use reminbft, f = 1, weights s0:1 s1:1 s2:1", "enrol the TPMs of s0, s1, s2"]
    cell.wait("a passive server", lambda: cell.put_and_get() and cell.status_of(0).passive)

    text = cell.file.read_text()
    edit(cell, text[text.rindex("\n[[server]]") :], loopback_members(1, 0).replace("id = 0", "id = 3"))
    assert cell.json("cell", "reconfigure", "--yes")["steps"][-1] == "enrol the TPM of s3"
    assert sorted(find_tpms(cell.paths)) == [0, 1, 3]
    cell.wait("tolerance", lambda: tolerated(cell) == ("serving", 1))
    crash(cell, 0)
    require_writes(writers)
    cell.ok("cell", "down", "--yes")
    assert "needs the votes of all its servers" in cell.spare("cell", "up", "--without", "0")[2]
