"""An image runs in private namespaces: as an instance, and as a domain of the subprocess driver."""

import asyncio
import dataclasses
import socket
from pathlib import Path

import pytest

from exec_wrapper.examples.key_value_commands import encode_get, encode_set
from images.build import build
from images.catalog import Image
from images.container_root import sandbox_root
from replica_manager.hypervisor.domain_process import find_process, process_usage
from replica_manager.hypervisor.process_tree import has_ended, read_children, tree_of
from replica_manager.hypervisor.subprocess_driver import SubprocessHypervisor
from replica_manager.services.errors import InstanceFailed
from replica_manager.services.instance import TIMEOUT_S, Instance
from replica_manager.services.wrapper_client import WrapperClient
from tests.images.conftest import BUILDER
from tests.replica_manager.hypervisor.benches import child_spec
from tests.replica_manager.services.sites import CATALOG

pytestmark = [pytest.mark.netns, pytest.mark.needs(*BUILDER), pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def image() -> Image:
    return build("key-value", CATALOG, lambda progress: None)


def test_updates_and_states_carry_a_write_to_other_instances(image: Image) -> None:
    with Instance(CATALOG, image) as first, Instance(CATALOG, image) as second, Instance(CATALOG, image) as third:
        active, passive, filled = (one.connect() for one in [first.start(), second.start(), third.start()])
        written = active.execute(encode_set(b"colour", b"green"))
        passive.apply([(written.sequence, written.update)])
        filled.set_state(active.cursor, active.take_state())
        for wrapper in (passive, filled):
            assert wrapper.execute(encode_get(b"colour")).reply.endswith(b"green")
        assert active.sync() == 2
        first.kill()
        assert first.start().connect().cursor == 2


def test_a_command_sees_only_the_image_and_what_is_bound(image: Image, tmp_path: Path) -> None:
    script = "echo out > /exchange/file; echo kept > /marker; ls /sys/class/net; echo $$"
    with Instance(CATALOG, image, binds={tmp_path: "/exchange"}) as instance:
        assert instance.run(["sh", "-c", script]).stdout.split() == [b"lo", b"1"]
        assert (tmp_path / "file").read_text() == "out\n"
        assert instance.written_files() == ["/marker"]
        instance.start()
        assert instance.run(["cat", "/marker"]).stdout == instance.path("/marker").read_bytes() == b"kept\n"
    with Instance(CATALOG, image) as other, pytest.raises(InstanceFailed, match="cat failed") as raised:
        other.run(["cat", "/marker"])
    assert "No such file" in raised.value.hint


def test_a_service_that_does_not_start_is_reported_with_its_output(image: Image) -> None:
    with Instance(CATALOG, image) as instance, pytest.raises(InstanceFailed) as raised:
        instance.start(["sh", "-c", "echo no configuration; exit 1"]).connect()
    assert "no configuration" in raised.value.hint


def test_the_subprocess_driver_treats_all_processes_of_an_image_as_one_domain(image: Image, tmp_path: Path) -> None:
    spec = dataclasses.replace(child_spec(tmp_path, 1), command=(), disk_base=sandbox_root(CATALOG, image))

    def greeted_cursor(request: bytes) -> int:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(TIMEOUT_S)
            connection.connect(str(spec.channel_path))
            wrapper = WrapperClient(connection)
            wrapper.execute(request)
            wrapper.sync()
            return wrapper.hello.cursor

    async def scenario() -> None:
        hypervisor = SubprocessHypervisor(isolation="none")
        await hypervisor.open(lambda event: None)
        for cursor, reuse_disk in ((1, False), (3, True)):
            await hypervisor.define(dataclasses.replace(spec, reuse_disk=reuse_disk))
            await hypervisor.start(spec.domain_id)
            assert greeted_cursor(encode_set(b"a", b"b")) == cursor
            launcher = find_process(str(spec.disk_path))
            assert launcher is not None
            processes = tree_of(launcher, read_children())
            await hypervisor.suspend(spec.domain_id)
            while any(usage and usage.state != "stopped" for usage in map(process_usage, processes)):
                await asyncio.sleep(0.01)
            observed = (await hypervisor.observe())[spec.domain_id]
            assert observed.memory_bytes > 4 * 1024 * 1024, "the launcher alone has far less than Python"
            await hypervisor.resume(spec.domain_id)
            assert greeted_cursor(encode_get(b"a")) == cursor + 1
            await hypervisor.destroy(spec.domain_id, keep_disk=not reuse_disk)
            assert all(map(has_ended, processes))
        assert not spec.disk_path.exists()
        await hypervisor.close()

    asyncio.run(scenario())
