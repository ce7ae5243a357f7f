"""The settings for well-known applications."""

from pathlib import Path

import pytest

from replica_manager.services.description_check import load_description
from replica_manager.services.rehearsal.applications import propose_for_programs
from replica_manager.services.rehearsal.settings import with_settings

TEXT = 'name = "app"\nstate = ["/data"]\n\n[container]\nimage = "app:1"\nport = 80\n'
TEXT += '[environment]\nWORKER_POOL_SIZE = "2"\n'


@pytest.mark.parametrize(
    ("program", "line"),
    [
        ("/app/gitea/gitea", 'framing = ["git"]'),
        ("/usr/bin/miniflux", 'command = ["/usr/bin/miniflux"]'),
        ("/bin/registry", 'REGISTRY_HTTP_SECRET = "http_secret"'),
    ],
)
def test_they_give_a_valid_description_and_are_proposed_once(tmp_path: Path, program: str, line: str) -> None:
    path = tmp_path / "service.toml"
    path.write_text(TEXT)
    (remedy,) = propose_for_programs(["/usr/sbin/gosu", program], load_description(path, TEXT))
    text = with_settings(TEXT, remedy.settings)
    service = load_description(path, text)
    assert line in text.splitlines()
    assert service.environment["WORKER_POOL_SIZE"] == "2"
    assert propose_for_programs([program], service) == []
