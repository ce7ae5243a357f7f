"""`spare service new` and `check`, the site's secrets, and what a description compiles to."""

import json
import stat
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from images.catalog import Catalog
from images.errors import RecipeInvalid
from images.overlay import WHEELS_ROOT, collect_inputs
from images.recipe import canonical_recipe
from images.services.compiler import compile_description
from images.services.schema import TEMPLATES, template_names
from images.services.secrets import ensure_secrets
from replica_manager.cli.init import init
from replica_manager.cli.root import spare
from replica_manager.cli.service import service
from replica_manager.config.loader import load
from replica_manager.services.errors import ServiceError
from replica_manager.services.new_site import create_site
from replica_manager.services.site import open_site
from tests.replica_manager.services.descriptions import definition_of, new_site

ROOT_SETTINGS = {"help_option_names": spare.context_settings["help_option_names"]}
"""click caches the help option of a command at its first use, for all later tests in the process."""


@pytest.mark.parametrize(("template", "kind"), [("python", "kept"), ("django", "kept"), ("wordpress", "replaceable")])
def test_a_new_web_site_is_told_its_kind_of_server(tmp_path: Path, template: str, kind: str) -> None:
    result = CliRunner().invoke(spare, ["service", "new", str(tmp_path), "--from", template])
    assert f"The server is {kind}" in result.output


@pytest.mark.parametrize("template", [name for name in template_names() if name not in ("nfs", "postgresql")])
@pytest.mark.parametrize("driver", ["libvirt", "lxc", "subprocess"])
@pytest.mark.slow
def test_a_new_site_has_a_valid_description_and_cell(tmp_path: Path, template: str, driver: str) -> None:
    directory = tmp_path / "2nd Site!"
    words = ["new", str(directory), "--from", template, "--driver", driver]
    result = CliRunner().invoke(service, words, **ROOT_SETTINGS)
    config, has_rules = load(directory / "spare.toml"), open_site(directory, Catalog(tmp_path)).description.has_rules
    assert ("spare proxy --listen 127.0.0.1:8080" in result.output) != has_rules
    assert config.gateway.address == ("127.0.0.1:8080" if has_rules else "")
    assert (config.cell.name, config.hypervisor.driver) == ("nd-site", driver)
    assert (config.service.determinism, config.http.forwarded_headers) == ("best-effort", True)
    assert definition_of(open_site(directory, Catalog(tmp_path))).name == config.service.image


@pytest.mark.parametrize("mode", ["spare", "pbft", "rebft"])
def test_a_new_database_has_a_valid_cell_and_steps_that_end_in_psql(tmp_path: Path, mode: str) -> None:
    words = [str(tmp_path), "--service", "postgresql", "--mode", mode]
    *_, proxy, psql = CliRunner().invoke(init, words, **ROOT_SETTINGS).output.splitlines()
    assert "spare proxy --postgres-listen 127.0.0.1:6432" in proxy
    assert psql.endswith("$(cat secrets/password) psql -h 127.0.0.1 -p 6432 -U app")
    config, site = load(tmp_path / "spare.toml"), open_site(tmp_path, Catalog(tmp_path))
    assert ("postgres" in config.byzantine.clients[1:]) == (mode != "spare")
    assert config.service.request_timeout_s == site.description.request_timeout_s
    compiled = compile_description(site.description)
    assert ([store.kind for store in compiled.stores], compiled.barrier) == (["sql"], None)


@pytest.mark.parametrize("words", [["rehearse"], ["get", "--site"]])
def test_commands_that_send_http_requests_refuse_a_database(tmp_path: Path, words: list[str]) -> None:
    create_site(tmp_path, "postgresql", "libvirt")
    result = CliRunner().invoke(spare, ["service", *words, str(tmp_path)])
    assert "is a database (serve = true)" in f"{result.output}{result.exception}"


def test_nothing_is_written_if_one_file_exists(tmp_path: Path) -> None:
    (tmp_path / "spare.toml").write_text("mine")
    with pytest.raises(ServiceError, match=r"spare\.toml already exists"):
        create_site(tmp_path, "php", "libvirt")
    assert [(path.name, path.read_text()) for path in tmp_path.iterdir()] == [("spare.toml", "mine")]


def test_each_site_has_private_secrets_that_no_recipe_contains(tmp_path: Path) -> None:
    first, second = new_site(tmp_path / "a", "wordpress"), new_site(tmp_path / "b", "wordpress")
    password = first.secret("admin_password")
    assert password != second.secret("admin_password")
    paths = (first.secrets_directory, first.secrets_directory / "admin_password")
    assert [stat.S_IMODE(path.stat().st_mode) for path in paths] == [0o700, 0o600]
    definition = definition_of(first)
    assert first.secret("admin_password") == password
    assert password not in canonical_recipe(definition).decode() + repr(definition)
    assert collect_inputs(definition).digest != collect_inputs(definition_of(second)).digest


def test_a_secret_of_the_operator_is_kept_and_an_empty_one_refused(tmp_path: Path) -> None:
    (tmp_path / "password").write_text("correct horse\r\n")
    assert ensure_secrets(tmp_path, ["password"])["password"] == b"correct horse"
    (tmp_path / "password").write_text("\n")
    with pytest.raises(RecipeInvalid, match="non-empty line"):
        ensure_secrets(tmp_path, ["password"])


def test_the_secrets_of_a_shipped_description_stay_out_of_the_package(tmp_path: Path) -> None:
    for place in ("dokuwiki", TEMPLATES / "dokuwiki"):
        assert open_site(place, Catalog(tmp_path)).secrets_directory.is_relative_to(tmp_path)


def test_a_source_directory_is_copied_with_its_executable_bits(tmp_path: Path) -> None:
    site = new_site(tmp_path)
    for name in ("bin/tool", ".git/config"):
        path = tmp_path / "site" / name
        path.parent.mkdir()
        path.touch(0o700)
    files = {file.path: file.mode for file in definition_of(site).recipe.files if file.path.startswith("/srv")}
    assert files == {"/srv/site/bin/tool": "0755", "/srv/site/index.php": "0644"}


def test_presets_add_their_processes_and_stores(tmp_path: Path) -> None:
    compiled = compile_description(new_site(tmp_path, "wordpress").description)
    assert [process.name for process in compiled.processes] == ["mariadb", "php-fpm", "nginx"]
    assert {"mariadb", "var-lib-php-sessions"} < {store.name for store in compiled.stores}


def test_the_service_finds_the_wheels_of_its_requirements(tmp_path: Path) -> None:
    description = new_site(tmp_path, "python").description
    description = replace(description, requirements="requirements.txt", environment={"PYTHONPATH": "/srv/lib"})
    assert compile_description(description).environment["PYTHONPATH"] == f"/srv/lib:{WHEELS_ROOT}"


def test_check_gives_its_findings_as_json_and_fails(tmp_path: Path) -> None:
    (tmp_path / "service.toml").write_text('name = "a"\n[php]\nroot = 1\n')
    result = CliRunner().invoke(service, ["check", str(tmp_path), "-o", "json"], standalone_mode=False, **ROOT_SETTINGS)
    document = json.loads(result.output)
    assert (result.return_value, document["ok"]) == (2, False)
    assert [(finding["line"], finding["path"]) for finding in document["findings"]] == [(3, "php.root")]


@pytest.mark.parametrize(
    ("image", "is_reported"),
    [("php", True), ("shop-old", True), ("shop", False), ("shop-0123456789ab", False), ("0123ab", False), ('"', False)],
)
def test_check_warns_if_the_cell_file_names_another_image(tmp_path: Path, image: str, is_reported: bool) -> None:
    (tmp_path / "service.toml").write_text('name = "shop"\nstate = ["/srv/data"]\n[php]\nroot = "/srv/site"\n')
    (tmp_path / "spare.toml").write_text(f'[service]\nimage = "{image}"\n')
    result = CliRunner().invoke(service, ["check", str(tmp_path)], standalone_mode=False, **ROOT_SETTINGS)
    assert result.return_value == 0
    assert ("service.toml:1: warning: name: " in result.output) == is_reported
    assert ('write image = "shop"' in result.output) == is_reported
