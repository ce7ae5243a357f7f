"""No build gets a key of a cell, wherever it is and by whichever route."""

import os
import shutil
import tomllib

import pytest

from images.approval_key import make_key
from images.containers.dockerfile import Context
from images.errors import RecipeInvalid
from images.input_limits import TEXT_BYTES_MAX
from images.services.compiler import define_service
from images.services.schema import Container, File, Php, ServiceDescription
from images.services.secrets import create_secret, ensure_secrets
from replica_manager.admin.pki import keys, operators
from replica_manager.records.state_files.state_file import MAGIC

CELL = """[cell]
name = "shop"
state_dir = "data/cell"
[service]
[http]
tls_key = "app/tls/site.pem"
[backup]
directory = "app/saved"
[approval]
public_key = "{approver}"
[[server]]
storage = ["disks/a"]
"""
OWN = {"Dockerfile", "app/main.py", "app/keys/mine.key", "app/pyproject.toml", "app/.gitignore", "app/authority.crt"}


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.fixture
def site(tmp_path):
    site = tmp_path / "site"
    for name in (*OWN, "backup-keys/password", "app/tls/site.pem", "app/saved/1", "data/cell/log", "disks/a/disk"):
        write(site / name, f"# the content of {name}\n")
    write(site / "app/.gitignore", "*\n")
    ensure_secrets(site / "secrets", ["front_key", "own"])
    create_secret(site / "secrets/gateway", "api")
    for directory in (site / "keys", site / "app/standby/pki", tmp_path / "elsewhere"):
        keys.init(directory, "shop")
        operators.init_operators(directory, "shop", "admin")
    write(site / "production.toml", CELL.format(approver=make_key(site / "app/signer").public))
    shutil.copy(site / "keys/authority.crt", site / "app")
    shutil.copy(tmp_path / "elsewhere/operator.pem", site / "app/alice")
    shutil.copy(site / "secrets/gateway/api", site / "app/copied")
    (site / "app/export").write_bytes(MAGIC + bytes(10_000))
    os.link(site / "backup-keys/password", site / "app/linked")
    return site


def given(context):
    return {str(path.relative_to(context.directory)) for path in context._entries() if not path.is_dir()}


def define(site, source, cell_files=()):
    service = ServiceDescription(name="shop", php=Php("/srv/app"), file=[File("/srv/app", source=source)])
    return define_service(service, site, site / "secrets", cell_files=cell_files)


def test_a_context_has_only_the_files_of_the_application(site):
    assert given(Context(Container(build="."), site)) == OWN
    below = Context(Container(build="app", dockerfile="../Dockerfile"), site)
    assert {"Dockerfile", *(f"app/{name}" for name in given(below))} == OWN
    assert given(Context(Container(build="keys", dockerfile="../Dockerfile"), site)) == set()


@pytest.mark.parametrize(
    "source",
    [
        *("app", "keys", "keys/authority.key", "backup-keys", "data", "disks", "production.toml", "../elsewhere"),
        *("secrets/front_key", "secrets/gateway", "app/standby", "app/tls", "app/saved", "app/signer", "app/alice"),
        *("app/copied", "app/linked", "app/export"),
    ],
)
def test_a_source_with_a_private_file_is_refused(site, source):
    with pytest.raises(RecipeInvalid, match="must not enter the image"):
        define(site, source)


@pytest.mark.parametrize("target", ["keys/authority.key", "secrets/own", "data/cell/log"])
def test_a_link_to_a_private_file_is_refused(site, target):
    (site / "app/keys/link").symlink_to(site / target)
    with pytest.raises(RecipeInvalid, match="app/keys/link has a key"):
        define(site, "app/keys")


@pytest.mark.parametrize("source", ["secrets/own", "app/keys"])
def test_the_service_may_have_its_own_secrets(site, source):
    assert any(file.source and file.source.startswith(source) for file in define(site, source).recipe.files)


def test_a_cell_file_in_another_directory_counts_if_it_is_named(site, tmp_path):
    write(other := tmp_path / "other/cell", '[cell]\nname = "b"\n[service]\n[front]\nkey = "../site/app/keys/mine.key"')
    assert given(Context(Container(build="."), site, cell_files=[other])) == OWN - {"app/keys/mine.key"}
    with pytest.raises(RecipeInvalid, match=r"mine\.key"):
        define(site, "app/keys", [other])


def test_a_toml_file_past_the_limits_is_not_parsed(site, monkeypatch):
    write(site / "app/deep.toml", deep := "a." * 40_000 + "a = 1\n")
    loads = tomllib.loads
    monkeypatch.setattr(tomllib, "loads", lambda text: pytest.fail("it is parsed") if text == deep else loads(text))
    assert given(Context(Container(build="."), site)) == OWN | {"app/deep.toml"}


def test_a_cell_file_of_the_largest_size_counts(site):
    cell = site / "production.toml"
    cell.write_text(cell.read_text().ljust(TEXT_BYTES_MAX, "#"))
    assert given(Context(Container(build="."), site)) == OWN


def test_a_lost_secret_is_not_generated_again(tmp_path):
    first = ensure_secrets(tmp_path, ["cookie"])
    (tmp_path / "cookie").unlink()
    with pytest.raises(RecipeInvalid, match="cookie is missing"):
        ensure_secrets(tmp_path, ["cookie"])
    (tmp_path / ".cookie.made").unlink()
    assert ensure_secrets(tmp_path, ["cookie"])["cookie"] != first["cookie"]


@pytest.mark.parametrize("name", ["backup-keys/password", "app/tls/site.pem", "data/cell/log", "app/saved/1"])
@pytest.mark.parametrize("is_linked", [False, True])
def test_the_files_of_a_cell_beside_the_site_are_refused(site, tmp_path, name, is_linked):
    (other := tmp_path / "other").mkdir()
    (other / "link").symlink_to(site / name)
    with pytest.raises(RecipeInvalid, match="must not enter the image"):
        define(other, "link" if is_linked else f"../site/{name}")


@pytest.mark.parametrize("name", [".env", "app/.env.production", "app/db.env", ".envrc"])
def test_a_file_of_variables_enters_a_context_only_by_its_name(site, name):
    for other in ("app/.env.example", "app/node_modules/a/.env", "app/env/.env/pyvenv.cfg"):
        write(site / other, "A=b\n")
    write(site / name, "A=c\n")
    write(site / ".dockerignore", "*\n!*\n")
    with pytest.raises(RecipeInvalid, match=f"{name} may have passwords"):
        Context(Container(build="."), site).fingerprint()
    for line, is_given in ((name, False), (f"!{name}", True)):
        write(site / ".dockerignore", f"*\n!*\n{line}\n")
        context = Context(Container(build="."), site)
        assert context.fingerprint()
        assert (name in given(context)) == is_given


def test_a_file_of_variables_enters_an_image_only_by_its_name(tmp_path):
    write(tmp_path / "app/.env", "A=b\n")
    with pytest.raises(RecipeInvalid, match=r"app/\.env may have passwords"):
        define(tmp_path, "app")
    files = [File("/srv/app", source="app"), File("/srv/app/.env", source="app/.env")]
    service = ServiceDescription(name="shop", php=Php("/srv/app"), file=files)
    assert "app/.env" in {file.source for file in define_service(service, tmp_path, tmp_path / "secrets").recipe.files}
