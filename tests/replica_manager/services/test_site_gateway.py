"""What an image and a gateway each get of a description's rules, and how a cell finds its gateway's settings."""

import ssl
import stat
import subprocess
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.verification import PolicyBuilder, Store

from exec_wrapper.adapters.outside.addresses import SMTP, tcp_addresses
from exec_wrapper.protocol.description import DESCRIPTION_PATH, parse_description
from images.catalog import Catalog, Image
from images.errors import RecipeInvalid
from images.manifest import Manifest
from images.overlay import write_overlay
from images.services.compiler import define_service
from images.services.gateway import public_key, read_authorities, write_gateway_settings
from images.services.outside import SENDMAIL_PATHS, authority_of, certificate_for
from images.services.schema import SENDMAIL_PROGRAM
from replica_manager.services.site import gateway_of_cell, open_gateway, open_site
from tests.replica_manager.services.descriptions import PHP, PROCESS, TOP, written
from tests.replica_manager.services.outside_rules import API_KEY, MAIL, RULES, inputs_of, rule


def image_of(directory: Path, text: str) -> Image:
    """Return an image that has only the files of the overlay."""
    archive = directory / "rootfs.tar"
    write_overlay(archive, inputs_of(directory, text).files, 0)
    manifest = Manifest(1, "shop", "", False, "", "", 0, 0, "", "", {}, "", {}, {}, "", "", 0, None, (), {}, "generic")
    return Image("shop", "0" * 64, directory, archive, archive, archive, archive, manifest, 0, "")


def test_the_image_has_no_secret_of_the_gateway_and_ignores_its_settings(tmp_path: Path) -> None:
    inputs = inputs_of(tmp_path, RULES)
    settings, files = open_gateway(tmp_path, Catalog(tmp_path)), {file.path: file.content for file in inputs.files}
    for secret in (API_KEY.encode(), settings.signing_key.hex().encode(), settings.signing_key):
        assert not any(secret in content for content in files.values())
    guest = parse_description(files[str(DESCRIPTION_PATH)].decode())
    assert guest.gateway_keys == [public_key(settings.signing_key)]
    assert [(one.methods, one.kind) for one in guest.outside] == [(["GET"], "lookup"), (["POST"], "effect")]

    (tmp_path / "ca.pem").write_text(authority_of(files[guest.outside_certificate].decode()))
    mail = MAIL.replace("@shop", "a@other") + 'relay = "relay.test:587"\nuser = "a"\npassword = "b"\nper_minute = 1\n'
    other = 'secret = "c"\nfield = "key"\naddress = "127.0.0.1:1"\nca_file = "ca.pem"\nper_minute = 2'
    assert inputs_of(tmp_path, mail + rule(more=other)).digest == inputs.digest
    assert inputs_of(tmp_path, RULES + "timeout_s = 3").digest != inputs.digest


def test_a_site_without_rules_has_no_key_and_no_further_package(tmp_path: Path) -> None:
    site = open_site(written(tmp_path, TOP + PHP), Catalog(tmp_path))
    recipe = define_service(site.description, site.directory, site.secrets_directory).recipe
    assert recipe.packages == ("busybox-static", "libnginx-mod-http-js", "nginx-light", "php-cli", "php-fpm", "python3")
    assert not (tmp_path / "secrets/gateway").exists()
    with pytest.raises(RecipeInvalid, match="has no rules"):
        site.gateway_settings()


@pytest.mark.parametrize("own", [None, *SENDMAIL_PATHS, "/usr/bin/sendmail"])
def test_a_site_without_a_mail_section_gets_sendmail_unless_it_has_one(tmp_path: Path, own: str | None) -> None:
    files = {file.path: file.content for file in inputs_of(tmp_path, TOP + PHP).files}
    assert not files.keys() & SENDMAIL_PATHS
    assert any(f'sendmail_path = "{SENDMAIL_PROGRAM} '.encode() in content for content in files.values())
    for directory in ("bin", "sbin", "lib", "local/lib"):
        (tmp_path / "usr" / directory).mkdir(parents=True)
    (tmp_path / SENDMAIL_PROGRAM[1:]).write_bytes(files[SENDMAIL_PROGRAM])
    if own:
        (tmp_path / own[1:]).write_bytes(b"own")
    last_step = files[max(path for path in files if "/build/step-" in path)].decode()
    subprocess.run(["sh", "-euc", last_step.replace(" /usr/", " usr/")], cwd=tmp_path, check=True)
    found = {f"/{path.relative_to(tmp_path)}": path.read_bytes() for path in tmp_path.glob("usr/*/sendmail")}
    assert found == ({own: b"own"} if own else dict.fromkeys(SENDMAIL_PATHS, files[SENDMAIL_PROGRAM]))


def test_a_mail_section_gives_sendmail_and_port_25_to_the_adapter(tmp_path: Path) -> None:
    def taken(text: str) -> tuple[bool, bool]:
        files = {file.path: file.content for file in inputs_of(tmp_path, text).files}
        guest = parse_description(files[str(DESCRIPTION_PATH)].decode())
        return files.keys() >= set(SENDMAIL_PATHS), SMTP in tcp_addresses(guest)

    process = PROCESS + 'ready = "127.0.0.1:8025"\n'
    assert taken(TOP + PHP) == (False, True)
    assert taken(TOP + PHP + process) == (False, False)
    assert taken(MAIL + process) == (True, True)


@pytest.mark.parametrize("year", [1971, 2026, 2500])
def test_the_certificate_is_valid_at_any_agreed_time_and_its_authority_has_no_key(tmp_path: Path, year: int) -> None:
    path = certificate_for(["a.test", "b.test"], tmp_path)
    leaf, authority = x509.load_pem_x509_certificates(path.read_bytes())
    policy = PolicyBuilder().store(Store([authority])).time(leaf.not_valid_before_utc.replace(year=year))
    assert policy.build_server_verifier(x509.DNSName("b.test")).verify(leaf, []) == [leaf, authority]
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(path)  # The key is that of the first certificate.
    assert sum(file.read_text().count("BEGIN PRIVATE KEY") for file in tmp_path.iterdir()) == 1
    path.write_text(path.read_text()[:-40])
    with pytest.raises(RecipeInvalid, match="damaged"):
        certificate_for(["a.test", "b.test"], tmp_path)


@pytest.mark.parametrize(("line_end", "encoding"), [("\r\n", "utf-8"), ("\r", "utf-8"), (" \n", "utf-8-sig")])
def test_a_ca_file_means_the_same_however_it_was_saved(tmp_path: Path, line_end: str, encoding: str) -> None:
    authority = authority_of(certificate_for(["a.test"], tmp_path).read_text())
    (tmp_path / "ca.pem").write_bytes(f"Zürich CA\n{authority}".replace("\n", line_end).encode(encoding))
    assert read_authorities(tmp_path / "ca.pem") == authority


def test_a_ca_file_in_another_encoding_is_refused(tmp_path: Path) -> None:
    (tmp_path / "ca.pem").write_text(authority_of(certificate_for(["a.test"], tmp_path).read_text()), "utf-16")
    with pytest.raises(RecipeInvalid, match=r"ca\.pem is not UTF-8"):
        read_authorities(tmp_path / "ca.pem")


def test_the_settings_can_be_moved_as_one_private_file(tmp_path: Path) -> None:
    inputs_of(tmp_path, RULES)
    settings = open_gateway(tmp_path, Catalog(tmp_path))
    assert (settings.secrets, API_KEY in repr(settings)) == ({"api_key": API_KEY}, False)
    file = write_gateway_settings(settings, tmp_path / "moved")
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert open_gateway(file, Catalog(tmp_path)) == open_gateway(file.parent, Catalog(tmp_path)) == settings
    (tmp_path / "secrets/gateway/api_key").unlink()
    with pytest.raises(RecipeInvalid, match="api_key does not exist"):
        open_gateway(tmp_path, Catalog(tmp_path))


def test_a_cell_gets_the_gateway_of_the_description_next_to_it(tmp_path: Path) -> None:
    def found(directory: Path = tmp_path) -> tuple[bool, str]:
        warnings: list[str] = []
        settings = gateway_of_cell(directory / "spare.toml", image, Catalog(tmp_path), warnings.append)
        return settings is not None, " ".join(warnings)

    image = image_of(tmp_path, TOP + PHP)
    assert found() == (False, "")
    written(tmp_path, "not a description")
    assert found() == (False, "")
    written(tmp_path, RULES)
    assert "built without rules" in found()[1]
    image = image_of(tmp_path, RULES)
    assert found() == (True, "")
    has_gateway, warning = found(tmp_path / "staging")
    assert (has_gateway, "gets no gateway" in warning) == (False, True)
    written(tmp_path, RULES + rule("https://other.test"))
    has_gateway, warning = found()
    assert (has_gateway, "other [[outside]] rules" in warning) == (True, True)


def test_a_signing_key_is_replaced_by_way_of_an_image_that_accepts_both(tmp_path: Path) -> None:
    key, cell_file = tmp_path / "secrets/gateway/signing-key", tmp_path / "spare.toml"
    inputs_of(tmp_path, RULES)
    key.with_suffix(".next").write_text("ab" * 32)
    image = image_of(tmp_path, RULES)
    before = gateway_of_cell(cell_file, image, Catalog(tmp_path))
    key.with_suffix(".next").replace(key)
    after = gateway_of_cell(cell_file, image, Catalog(tmp_path))
    assert before is not None
    assert after is not None
    assert before.signing_key != after.signing_key == b"\xab" * 32
    key.write_text("cd" * 32)
    with pytest.raises(RecipeInvalid, match="does not accept the signing key"):
        gateway_of_cell(cell_file, image, Catalog(tmp_path))
