"""One real cell and its dashboard, shared by the tests of this package."""

from collections.abc import Iterator

import pytest

from replica_manager.api.process import running_dashboard
from tests.replica_manager.api.live_dashboard import Dashboard
from tests.replica_manager.proxy.web_cell import web_cell

# A server that a test freezes must not be evicted meanwhile.
SETTINGS = "[drills]\nenabled = true\n[timeouts]\ncrash_ms = 60000\n"


@pytest.fixture(scope="package")
def shared_dashboard(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dashboard]:
    tokens = tmp_path_factory.mktemp("tokens")
    with (
        web_cell(service="tests.replica_manager.api.lying_site {domain}", rest=SETTINGS) as cell,
        running_dashboard(cell.config, token_dir=tokens) as url,
    ):
        yield Dashboard(cell, url.partition("#")[0], tokens)
    log = (tokens / "dashboard.log").read_text()
    assert "Traceback" not in log, log
    assert not any(file.read_text().strip() in log for file in tokens.glob("*.token"))


@pytest.fixture
def dashboard(shared_dashboard: Dashboard) -> Dashboard:
    shared_dashboard.wait_until_idle()
    return shared_dashboard
