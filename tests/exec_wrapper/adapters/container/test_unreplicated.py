"""A container's requests cannot leave data outside its volumes."""

from dataclasses import replace

import pytest

from exec_wrapper.protocol.description import Container
from exec_wrapper.protocol.wire import UNREPLICATED_FILE
from tests.exec_wrapper.adapters.container.conftest import SERVER, Box
from tests.exec_wrapper.adapters.http.lanes import body

pytestmark = pytest.mark.long


def test_only_the_data_of_requests_is_refused(box: Box) -> None:
    script = "mkdir -p /app/media /app/cache /small; ln -sfn /small /thumbs; echo start > /app/settings"
    description = box.describe(f"{script}; exec {SERVER}")
    site = box.start(replace(description, container=Container(str(box.root), excluded=["/thumbs"])))
    for path in ("/data/a", "/tmp/a", "/app/cache/a", "/thumbs/a", "/var/log/a", "/dev/stdout"):
        assert body(site.execute(f"Path('{path}').write_text('x')").reply) == "1"
    refused = ["/app/media/photo", "/app/settings", "/tmp/sess_1"]
    for path in refused:
        assert b"X-Spare-Error: unreplicated-write" in site.execute(f"Path('{path}').write_text('x')").reply
    assert [text for kind, text in site.adapter.take_notices() if kind == UNREPLICATED_FILE] == refused
    assert site.read("Path('/usr/by-read').write_text('x')") == [None]
    left = "[os.path.exists(path) for path in ('/app/media/photo', '/tmp/sess_1', '/usr/by-read')]"
    assert body(site.execute(f"any({left}), Path('/app/settings').read_text()").reply) == r"(False, 'start\n')"
