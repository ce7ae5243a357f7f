"""Real virtual machines that are saved and restored."""

# ruff: noqa: E402
from tests.needs import need

need("module:libvirt")

import asyncio
import json
import logging
import os
import shutil
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from images.build import build_definition
from images.catalog import Catalog, Image
from images.overlay import PROJECT_ROOT
from images.recipe import RecipeFile, define_image
from replica_manager.hypervisor.domain_process import find_process
from replica_manager.hypervisor.interface import DomainSpec, DomainState, HypervisorError
from replica_manager.hypervisor.libvirt_hypervisor import LibvirtHypervisor
from replica_manager.hypervisor.libvirt_session import LibvirtOptions
from replica_manager.hypervisor.qemu.confinement import user_of
from replica_manager.hypervisor.qemu.saved_machines import RESTORABLE, SavedMachines, SavedPlace
from replica_manager.hypervisor.qemu.virtual_machines import VirtualMachines
from tests.replica_manager.hypervisor.libvirt_benches import NAME_PREFIX, daemon_options, embedded_options, translated
from tests.replica_manager.hypervisor.tiny_guest import guest_spec

pytestmark = [pytest.mark.vm, pytest.mark.long]
SAVED, RESTORED = "machine_saved", "machine_restored"


@pytest.fixture(scope="module")
def image() -> Image:
    base, change = define_image("key-value"), msgspec.structs.replace
    program = RecipeFile("/guest.py", content=Path(__file__).with_name("restored_guest.py").read_text())
    recipe = change(base.recipe, name="restored-guest", entry="exec python3 /guest.py", files=(program,))
    catalog = Catalog(PROJECT_ROOT / "var" / "images")
    return build_definition(change(base, name=recipe.name, recipe=recipe), catalog, lambda progress: None)


@pytest.fixture
def short_directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="spare-hv-") as name:
        yield Path(name)


class Server:
    """A hypervisor with saved machines of its own."""

    def __init__(self, directory: Path, image: Image, options: LibvirtOptions, boot_timeout_s: float = 600) -> None:
        self.directory, self.image, self.saved = directory, image, directory / "saved"
        self.events: list[str] = []
        self.states: list[DomainState] = []
        machines = VirtualMachines(translated)
        self.hypervisor = LibvirtHypervisor(
            options,
            machines,
            restorer=SavedMachines(machines, SavedPlace(self.saved), boot_timeout_s),
            record_event=self._record,
        )

    def _record(self, kind: str, **data: object) -> None:
        logging.getLogger(__name__).warning("%s %s", kind, data)
        self.events.append(kind)

    def run(self, scenario: Callable[[Server], Awaitable[None]]) -> None:
        async def opened() -> None:
            await self.hypervisor.open(lambda event: self.states.append(event.state))
            try:
                await scenario(self)
            finally:
                for domain in await self.hypervisor.observe():
                    await self.hypervisor.destroy(domain)
                await self.hypervisor.close()

        asyncio.run(opened())

    def spec(self, generation: int) -> DomainSpec:
        image, spec = self.image, guest_spec(self.directory, generation, self.image.kernel)
        return replace(spec, initrd=image.initrd, disk_base=image.disk, cmdline=image.cmdline, memory_mib=192)

    async def start(self, spec: DomainSpec) -> None:
        await self.hypervisor.define(spec)
        await self.hypervisor.start(spec.domain_id)

    async def ask_new(self, spec: DomainSpec, note: str = "asked") -> Any:
        await self.start(spec)
        reader, writer = await asyncio.open_unix_connection(spec.channel_path)
        with closing(writer):
            writer.write(note.encode())
            return json.loads(await reader.readline())


def process_of(spec: DomainSpec) -> int | None:
    return find_process(f"guest={NAME_PREFIX}{spec.domain_id},debug-threads=on")


@pytest.mark.parametrize("options", [embedded_options, daemon_options])
def test_domains_share_one_boot_but_no_name_disk_or_random_stream(
    short_directory: Path, image: Image, options: Callable[[], LibvirtOptions]
) -> None:
    async def scenario(server: Server) -> None:
        specs, begin_s = [server.spec(1), server.spec(2)], time.time()
        one, two = await asyncio.gather(*(server.ask_new(spec, spec.domain_id) for spec in specs))
        assert (server.events, server.states) == ([SAVED, RESTORED, RESTORED], [DomainState.RUNNING] * 2)
        assert one["boot"] == two["boot"]
        assert len({*one["random"], *two["random"]}) == 300
        for spec, facts in zip(specs, (one, two), strict=True):
            assert (facts["names"], facts["notes"]) == ([spec.domain_id] * 2, ["booted", spec.domain_id])
            assert begin_s < facts["time_s"] < time.time() + 60
            pid = process_of(spec)
            assert pid is not None
            assert user_of(pid) != 0
            assert options is daemon_options or os.listdir(f"/proc/{pid}/root") == []
            held = [os.readlink(f"/proc/{pid}/fd/{number}") for number in os.listdir(f"/proc/{pid}/fd")]
            assert not [path for path in held if path.startswith(str(server.saved))]

    Server(short_directory, image, options()).run(scenario)


def test_a_falsified_machine_is_replaced_and_no_disk_depends_on_it(short_directory: Path, image: Image) -> None:
    async def scenario(server: Server) -> None:
        first = await server.ask_new(server.spec(1), "kept")
        (memory,) = server.saved.glob("*/*/memory")
        memory.write_bytes(memory.read_bytes().replace(b"/notes", b"/wrong"))
        second = await server.ask_new(server.spec(2))
        assert server.events == [SAVED, RESTORED, "saved_machine_refused", SAVED, RESTORED]
        assert second["boot"] != first["boot"]
        assert server.states == [DomainState.RUNNING] * 2

        shutil.rmtree(server.saved)
        await server.hypervisor.destroy(server.spec(1).domain_id, keep_disk=True)
        again = await server.ask_new(replace(server.spec(1), reuse_disk=True))
        assert again["notes"] == ["booted", "kept", "booted", "asked"]

    Server(short_directory, image, embedded_options()).run(scenario)


def test_domains_boot_if_the_image_is_older_or_saving_fails(short_directory: Path, image: Image) -> None:
    async def scenario(server: Server) -> None:
        await server.start(replace(server.spec(1), cmdline=image.cmdline.replace(RESTORABLE, "")))
        await server.hypervisor.destroy(server.spec(1).domain_id)
        assert not server.events
        facts = await server.ask_new(server.spec(2))
        assert (facts["names"][0], facts["notes"]) == (server.spec(2).domain_id, ["booted", "asked"])
        await server.start(server.spec(3))
        assert server.events == ["machine_not_saved"], "the next domain does not try again"

    Server(short_directory, image, embedded_options(), boot_timeout_s=0).run(scenario)


def test_domains_can_be_destroyed_while_they_wait_for_the_saved_machine(short_directory: Path, image: Image) -> None:
    async def scenario(server: Server) -> None:
        specs = [replace(server.spec(number), cmdline=f"{RESTORABLE} spare.link=virtio:none") for number in (1, 2)]
        starts = asyncio.gather(*map(server.start, specs), return_exceptions=True)
        while not any(map(process_of, specs)):
            await asyncio.sleep(0.05)
        for spec in sorted(specs, key=lambda spec: process_of(spec) or 0):
            await server.hypervisor.destroy(spec.domain_id)
        assert all(isinstance(result, HypervisorError) for result in await starts)
        assert not any(process_of(spec) or spec.disk_path.exists() for spec in specs)
        assert not server.events

    Server(short_directory, image, embedded_options()).run(scenario)
