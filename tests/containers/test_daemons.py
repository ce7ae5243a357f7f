"""How `[[daemon]]` becomes a process of the guest's description, with and without a container."""

import tomllib
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from exec_wrapper.adapters.http.launcher import Launcher
from exec_wrapper.protocol.description import CONTAINER_ROOT, DESCRIPTION_PATH, Process, parse_description
from images.errors import RecipeInvalid
from images.overlay import WHEELS_ROOT
from images.services.compiler import compile_description, define_service
from images.services.schema import ServiceDescription
from replica_manager.services.description_check import check_description
from tests.containers.resolved_images import resolved

DAEMON = '[[daemon]]\nname = "d"\n'


def with_preset(top: str, keys: str) -> ServiceDescription:
    text = f'name = "a"\n{top}\n[gunicorn]\napp = "a"\ndirectory = "/srv"\n{DAEMON}command = ["work"]\n{keys}'
    return msgspec.convert(tomllib.loads(text), ServiceDescription)


@pytest.mark.parametrize(
    ("container", "daemon", "line"),
    [
        ("", 'command = ["work"]', ["work"]),
        ("", 'command = ["work"]\nentrypoint = true', ["/entry", "work"]),
        ('command = ["web"]', "entrypoint = true", ["/entry", "web"]),
        ('entrypoint = ["own"]', 'command = ["work"]\nentrypoint = true', ["own", "work"]),
        ('entrypoint = [""]\ncommand = ["web"]', 'command = ["work"]\nentrypoint = true', ["work"]),
        ('entrypoint = ["own"]', 'command = ["work"]\nentrypoint = "image"', ["/entry", "work"]),
        ('command = ["web"]', 'entrypoint = "image"', ["/entry", "serve"]),
    ],
)
def test_the_entry_point_precedes_the_command_only_on_request(container: str, daemon: str, line: list[str]) -> None:
    assert compile_description(resolved(rest=f"{container}\n{DAEMON}{daemon}")).daemons[0].command == line


def test_a_daemon_is_refused_if_the_image_has_no_command_for_it() -> None:
    with pytest.raises(RecipeInvalid, match="daemon d has no command"):
        resolved(rest=f'command = ["web"]\n{DAEMON}entrypoint = "image"', Entrypoint=None, Cmd=None)


def test_a_daemon_runs_like_the_container_unless_it_says_otherwise() -> None:
    rest = f'{DAEMON}command = ["a"]\n{DAEMON}command = ["a"]\nuser = "9"\ndirectory = "/b"\nstop_signal = "int"'
    plain, own = compile_description(resolved(rest=rest, User="7:8", WorkingDir="/app", StopSignal="3")).daemons
    assert plain == Process("d", ["a"], "7:8", working_directory="/app", stop_signal="SIGQUIT", root=CONTAINER_ROOT)
    assert own == replace(plain, user="9", working_directory="/b", stop_signal="SIGINT")


def test_without_a_container_it_runs_like_the_preset_and_keeps_the_requirements() -> None:
    service = with_preset('requirements = "r.txt"', 'environment = { PYTHONPATH = "/lib" }')
    expected = Process("d", ["work"], "www-data", {"PYTHONPATH": f"/lib:{WHEELS_ROOT}"}, "/srv")
    assert compile_description(service).daemons == [expected]


def test_its_variables_override_the_shared_ones_and_the_image_accepts_a_gateway(tmp_path: Path) -> None:
    top = 'environment = { A = "all", B = "all" }\nsecret_environment = { C = "shared", D = "shared" }'
    service = with_preset(top, 'environment = { C = "own" }\nsecret_environment = { B = "key" }')
    (tmp_path / "shared").write_text("for all")
    with pytest.raises(RecipeInvalid, match="names for B"):
        define_service(service, tmp_path, tmp_path)
    (tmp_path / "key").write_text("hunter2")
    image = define_service(service, tmp_path, tmp_path)
    text = next(file.content for file in image.recipe.files if file.path == str(DESCRIPTION_PATH))
    assert (image.service.secrets["key"], "hunter2" in text) == (b"hunter2", False)
    guest = replace(parse_description(text), secrets_directory=str(tmp_path))
    assert guest.gateway_keys
    launcher = Launcher(guest, None, None)
    own, shared = (launcher.environment(one) for one in (guest.daemons[0], guest.processes[0]))
    assert [own[name] for name in "ABCD"] == ["all", "hunter2", "own", "for all"]
    assert [shared[name] for name in "ABCD"] == ["all", "all", "for all", "for all"]


@pytest.mark.parametrize("determinism", ["strict", "best-effort"])
def test_daemons_need_best_effort_determinism(tmp_path: Path, determinism: str) -> None:
    (tmp_path / "spare.toml").write_text(f'[service]\nimage = "a"\ndeterminism = "{determinism}"')
    path = tmp_path / "service.toml"
    path.write_text(f'name = "a"\nserver = "replaceable"\n[php]\nroot = "/srv"\n{DAEMON}command = ["work"]')
    assert any("strict voting" in one.message for one in check_description(path)) == (determinism == "strict")
