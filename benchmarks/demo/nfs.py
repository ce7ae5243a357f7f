"""`spare demo --service nfs`: a file is falsified on one replica's disk, and no client sees it.

The cell is the one that `spare init` creates. The demo has its own NFS client, so this machine's kernel needs none.
"""

import contextlib
import subprocess
from collections.abc import Iterator

from benchmarks.demo.faults import POLL_S, REQUEST_WAIT_S, Document, sentence_of
from benchmarks.demo.run import compare_states
from benchmarks.demo.settings import NFS, DemoFailed, DemoSettings
from benchmarks.demo.tampering import await_interrupt, await_replacement, serving_cell, state_checks, states_text
from benchmarks.demo.verdict import publish
from benchmarks.harness.programs import PROXY_READY, running_server
from benchmarks.harness.report import Report
from benchmarks.harness.run_directory import alone_in
from benchmarks.sql.cell import namespaces_of
from images.services.nfs_image import DATA_DIRECTORY
from images.services.schema import FRONT_KEY, Nfs
from replica_manager.client.nfs_client import NfsClient, over_tcp
from replica_manager.deploy.machine.cell import LocalCell, spare_command
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.protocol.addresses import parse_address
from replica_manager.services.new_site import mount_command
from replica_manager.system.processes import wait_for

FILE, TEXT, FALSE_TEXT = "invoice.txt", "Pay 250 to Alice", "Pay 999 to Oscar"
_FALSIFY = f"""
import glob, sqlite3
with sqlite3.connect(*glob.glob("{DATA_DIRECTORY}/records-*[0-9].db")) as database:
    print(database.execute("UPDATE records SET value = ? WHERE value = ?", (b"{FALSE_TEXT}", b"{TEXT}")).rowcount)
"""  # noqa: S608 - constants


def run_nfs_demo(settings: DemoSettings, report: Report) -> Document:
    """Run the demo; write and return the report. It raises the same errors as `run.run_demo`."""
    address = parse_address(settings.publish or f"127.0.0.1:{free_port()}")
    with alone_in(settings.directory):
        with (
            serving_cell(NFS, settings, report) as (cell, site),
            running_proxy(cell, address.text, "--nfs-key", str(site.secrets_directory / FRONT_KEY)),
        ):
            report(f"files:     {mount_command(address.host, address.port, Nfs().export)}")
            with over_tcp(address.host, address.port, REQUEST_WAIT_S) as exchange:
                document = show_lie(cell, NfsClient(exchange), report)
            if settings.stays_up:
                report("the cell keeps serving; unmount, then press Ctrl-C to stop it and see the report")
                await_interrupt()
        document |= {"service": NFS, "mode": settings.mode, "driver": settings.driver}
        return publish(settings, document, _problems(document), _summary_lines(document))


@contextlib.contextmanager
def running_proxy(cell: LocalCell, listen: str, *options: str) -> Iterator[None]:
    """Run `spare proxy --nfs-listen`. Raises `LoadFailed` or `NotInTime` if it does not start."""
    log = cell.file.with_name("proxy.log")
    command = spare_command("proxy", "-c", str(cell.file), "--nfs-listen", listen, *options)
    with running_server("the proxy", command, log, PROXY_READY):
        yield


def show_lie(cell: LocalCell, client: NfsClient, report: Report) -> Document:
    """Write a file, falsify it in one domain, and read it until that domain has been replaced."""
    handle = client.write_file(FILE, TEXT.encode())
    report(f"a client has written {TEXT!r} to {FILE}")
    compare_states(cell, report)  # every replica now has the file
    domain, seen = cell.domain(0, "active"), set[str]()
    _falsify(cell, domain)
    report(f"an intruder in {domain} has changed the file to {FALSE_TEXT!r}")

    def read_and_list_alarms() -> list[str]:
        seen.add(client.read(handle).decode())
        return list(map(sentence_of, cell.events("vote_contradicts", "read_outvoted")))

    if not wait_for(lambda: bool(read_and_list_alarms()), REQUEST_WAIT_S, POLL_S):
        raise DemoFailed(f"the cell has not noticed the falsified file in {domain}")
    report(f"the client reads the file, and gets {' and '.join(map(repr, seen))}")
    report(f"  {read_and_list_alarms()[0]}")
    await_replacement(cell, domain, report)
    alarms = read_and_list_alarms()
    return {
        "lie": {"domain": domain, "seen_texts": sorted(seen), "lines": alarms[:1]},
        "replica_state_digests": dict(compare_states(cell, report).digests),
    }


def _falsify(cell: LocalCell, domain: str) -> None:
    command = ["nsenter", *namespaces_of(cell, domain), "/usr/bin/python3", "-I", "-c", _FALSIFY]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode or done.stdout != "1\n":
        raise DemoFailed(f"{FILE} cannot be falsified in {domain}: {done.stderr.strip() or 'its block was not found'}")


def _problems(document: Document) -> list[str]:
    checks = {
        "the client read a wrong text": document["lie"]["seen_texts"] == [TEXT],
        **state_checks(document),
    }
    return [message for message, has_passed in checks.items() if not has_passed]


def _summary_lines(document: Document) -> Iterator[str]:
    lie = document["lie"]
    yield f"NFS in a cell of the mode {document['mode']}"
    yield f"  falsified file    {FALSE_TEXT!r} in {lie['domain']}, which was outvoted and replaced"
    yield f"  the client read   {' and '.join(map(repr, lie['seen_texts']))}"
    yield f"  states            {states_text(document)}"
