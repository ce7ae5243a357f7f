"""Data that a container writes outside its volumes."""

from dataclasses import replace

import pytest

from exec_wrapper.adapters.container import unreplicated
from exec_wrapper.protocol.description import Container
from exec_wrapper.protocol.wire import UNREPLICATED_FILE
from tests.exec_wrapper.adapters.container.conftest import SERVER, Box
from tests.exec_wrapper.adapters.http.lanes import body

pytestmark = pytest.mark.long


def test_only_the_data_of_requests_is_reported(box: Box, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unreplicated, "PAUSE_S", 0)
    monkeypatch.setattr(unreplicated, "STEP_S", 0)
    description = box.describe(f"mkdir -p /app/media /app/cache /thumbs; date > /app/settings; exec {SERVER}")
    site = box.start(replace(description, container=Container(str(box.root), excluded=["/thumbs"])))
    for path in ("/app/media/photo", "/data/a", "/tmp/a", "/app/a.log", "/app/cache/a", "/thumbs/a", "/var/log/a"):
        assert body(site.execute(f"Path('{path}').write_text('x')").reply) == "1"
    site.adapter._service.kill_application()
    for _ in range(2):
        site.execute("0")
        site.adapter.prepare_next_request()
        while site.adapter._unreplicated._search:
            site.adapter.prepare_next_request()
    assert [text for kind, text in site.adapter.take_notices() if kind == UNREPLICATED_FILE] == ["/app/media/photo"]
