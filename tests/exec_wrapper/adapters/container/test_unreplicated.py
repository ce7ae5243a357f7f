"""Data that a container writes outside its volumes."""

from dataclasses import replace
from functools import partial

import pytest

from exec_wrapper.adapters.container import unreplicated
from exec_wrapper.protocol.description import Container
from exec_wrapper.protocol.wire import UNREPLICATED_FILE
from tests.exec_wrapper.adapters.container.conftest import SERVER, Box
from tests.exec_wrapper.adapters.http.lanes import body
from tests.waiting import until

pytestmark = pytest.mark.long


def test_only_the_data_of_requests_is_reported(box: Box, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unreplicated, "QUIET_S", 0.01)
    monkeypatch.setattr(unreplicated, "SHARE", 1)
    description = box.describe(f"mkdir -p /app/media /app/cache /thumbs; date > /app/settings; exec {SERVER}")
    site = box.start(replace(description, container=Container(str(box.root), excluded=["/thumbs"])))
    for path in ("/app/media/photo", "/data/a", "/tmp/a", "/app/a.log", "/app/cache/a", "/thumbs/a", "/var/log/a"):
        assert body(site.execute(f"Path('{path}').write_text('x')").reply) == "1"
    site.adapter._service.kill_application()
    site.execute("0")
    found: list[str] = []

    def is_reported(path: str) -> bool:
        found.extend(text for kind, text in site.adapter.take_notices() if kind == UNREPLICATED_FILE)
        return path in found

    until(lambda: is_reported("/app/media/photo"), "the file is found without further requests")
    late = ["/usr/by-read", "/usr/lib/by-read"]  # The second is found by a search that began after the restart.
    for path in late:
        assert site.read(f"Path('{path}').write_text('x')") != [None]
        until(partial(is_reported, path), "the file of a read is found")
    assert found == ["/app/media/photo", *late]
