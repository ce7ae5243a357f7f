"""The verdict on an application, and the commands that show it."""

import io
import json
import random
import time
import tracemalloc
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from images.catalog import Catalog
from images.containers.cache import ContainerImage
from images.containers.configuration import Configuration
from images.services.schema import DESCRIPTION_FILE, TEMPLATES, ServiceDescription, template_names
from replica_manager.cli.service import check
from replica_manager.cli.service_new import new
from replica_manager.services.description_check import load_description
from replica_manager.services.errors import ServiceError
from replica_manager.services.site import open_site
from replica_manager.services.verdict import Verdict, judge
from tests.containers.local_images import TOOLS, Files, link, write_archive, write_image
from tests.containers.resolved_images import DYNAMIC

MONGO = "May not work: MongoDB"
MONGOID = {"bundle/specifications/mongoid-9.0.3.gemspec": ""}
RUST = DYNAMIC + b"RUST_BACKTRACE"
GO = DYNAMIC + b"\xff Go buildinf:"


@pytest.fixture(autouse=True)
def _directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def verdict(files: Files, command: str = "/app/main", inherited: Mapping[str, str] = {}, **keys: Any) -> Verdict:
    config = Configuration(command=command.split(), environment=dict(inherited))
    image = ContainerImage("sha256:0", config, write_archive(Path("tree.tar"), files), 1)
    keys.setdefault("server", "replaceable")
    service = msgspec.convert({"name": "a", "container": {"image": "a"}, **keys}, ServiceDescription)
    return judge(service, Path("secrets"), image)


def headings(report: str) -> list[str]:
    return [line.strip() for line in report.splitlines() if " not work: " in line]


def fat_jar(member: str) -> bytes:
    with zipfile.ZipFile(content := io.BytesIO(), "w") as archive:
        archive.writestr(member, random.Random(1).randbytes(1 << 20))
    return content.getvalue()


@pytest.mark.parametrize(
    ("files", "heading", "evidence"),
    [
        (MONGOID, MONGO, "gem mongoid"),
        ({"usr/local/lib/node_modules/a/package.json": '{"dependencies": {"mongodb": "8"}}'}, MONGO, "on mongodb"),
        ({"v/site-packages/Flask_PyMongo-3.0.dist-info/METADATA": ""}, MONGO, "package flask-pymongo"),
        ({"var/www/vendor/doctrine/mongodb-odm/composer.json": ""}, MONGO, "doctrine/mongodb-odm"),
        ({"a.jar": fat_jar("BOOT-INF/lib/spring-data-mongodb-4.1.2.jar")}, MONGO, "/a.jar contains the jar spring-"),
        ({"app/package.json": '{"dependencies": {"mongoose": "8"}}'}, MONGO, "/app/package.json depends on mongoose"),
        ({"app/lib/h2-2.2.224.jar": ""}, "May not work: a database or an index inside the JVM", "jar h2"),
        ({"app/erts-15.2/bin/beam.smp": ""}, "May not work: random numbers of Erlang or Elixir", "beam.smp"),
        ({"app/libcoreclr.so": ""}, "May not work: random numbers of .NET", "libcoreclr.so"),
        ({"app/main": DYNAMIC + b"hostfxr_main"}, "Will not work: random numbers of .NET", "starts /app/main"),
        ({"app/main": DYNAMIC + b"RUST_BACKTRACE deno_core"}, "Will not work: random numbers of Deno", "/app/main"),
        ({"app/main": DYNAMIC + b"RUST_BACKTRACE"}, "May not work: random numbers of Rust", "/app/main"),
        ({"j/lib/server/libjvm.so": "x", "j/lib/rt.jar": "x"}, "Will not work: the image's JVM", "older than Java 11"),
        (
            {"app/main": '#!/bin/sh\nexec tini -- b "$@"', "bin/tini": DYNAMIC + b"RUST_BACKTRACE", "bin/b": link("c")}
            | {"bin/c": DYNAMIC + b"BUN_FEATURE_FLAG_"},
            "Will not work: random numbers of Bun",
            "starts /bin/b",
        ),
        (
            {"app/main": "#!/bin/sh\nexec python3 -uI a.py", "bin/python3": DYNAMIC},
            "Will not work: random numbers of an interpreter without SPARE's hook",
            "python3 -uI",
        ),
    ],
)
def test_a_sign_in_the_image_is_reported_with_its_evidence(files: Files, heading: str, evidence: str) -> None:
    found = verdict(files)
    assert headings(found.render()) == [heading]
    assert evidence in found.objections[0].evidence[0]


def test_a_generator_that_is_seeded_at_the_start_rules_out_only_a_replaceable_server() -> None:
    files = {"app/main": DYNAMIC + b"hostfxr_main"}
    (kept,), (replaceable,) = (verdict(files, server=kind).objections for kind in ("kept", "replaceable"))
    assert (kept.is_certain, "502" in kept.effect) == (False, False)
    assert (replaceable.is_certain, 'server = "kept"' in replaceable.next_step) == (True, True)


def test_what_working_images_commonly_have_is_no_sign() -> None:
    files = {
        "app/main": "#!/bin/sh\nexec uv run python3 -s a.py",
        "bin/uv": DYNAMIC + b"RUST_BACKTRACE",
        "bin/unused": DYNAMIC + b"deno_core",
        "app/package.json": '{"dependencies": {"socket.io": "4"}, "devDependencies": {"mongodb": "8"}}',
        "app/node_modules/orm/package.json": '{"dependencies": {"mongodb": "8"}}',
        "app/node_modules/mongodb/package.json": "{}",
        "usr/lib/node_modules/pm2/package.json": '{"dependencies": {"mongodb": "8"}}',
    }
    variables = {"ENABLE_WEBSOCKETS": "true", "MONGO_HOST": "none", "S3_BUCKET": "", "CACHE_DRIVER": "redis"}
    assert verdict(files, inherited={"S3_BUCKET": "a"}, environment=variables) == Verdict("image", ())
    assert not verdict({"app/main": GO + b"RUST_BACKTRACE\ndep\tgithub.com/lib/pq\tv1\n"}).objections


@pytest.mark.parametrize("template", template_names())
def test_no_example_gets_an_objection(template: str) -> None:
    assert not judge(load_description(TEMPLATES / template / DESCRIPTION_FILE), Path("secrets")).objections


@pytest.mark.parametrize(
    ("name", "value", "heading"),
    [
        ("DATABASE_URL", "mongodb+srv://a:hunter2@db/a", "Will not work: MongoDB"),
        ("CELERY_BROKER_URL", "pyamqp://a:hunter2@queue//", "Will not work: a message broker"),
        ("APP_ELASTICSEARCH_HOSTS", "hunter2", "May not work: a search server"),
        ("FILES", "s3://hunter2", "May not work: S3"),
        ("CACHE_DRIVER", "memcached", "May not work: Memcached"),
    ],
)
def test_a_variable_is_named_without_its_value(name: str, value: str, heading: str) -> None:
    Path("secrets").mkdir()
    Path("secrets/file").write_text(f"{value}\n")
    for keys in ({"environment": {name: value}}, {"secret_environment": {name: "file"}}):
        report = verdict({}, **keys).render()
        assert headings(report) == [heading]
        assert f"Evidence: the variable {name}\n" in report
    assert headings(verdict({}, inherited={name: value}).render()) == [heading.replace("Will", "May")]


def test_a_start_through_s6_overlay_comes_first_unless_it_is_overridden() -> None:
    files = {"init": "#!/bin/sh\nexec s6-overlay-suexec", **MONGOID}
    assert [one.limit for one in verdict(files, "/init").objections] == ["start", "store"]
    assert [one.limit for one in verdict(files, "/init", container={"command": ["a"]}).objections] == ["store"]


def test_a_crate_is_found_across_the_end_of_a_read() -> None:
    program = RUST.ljust((4 << 20) - 9, b"\0") + b"/registry/src/index/mongodb-3.1.0/"
    assert headings(verdict({"app/main": program}).render()) == [MONGO, "May not work: random numbers of Rust"]


def test_text_from_an_image_stays_text() -> None:
    names = [f"\x1b[2J\n\udcff{index}{'/a' * 1500}/bin/beam.smp" for index in range(3)]
    files = dict.fromkeys(names, "") | {"app/main": link("main"), "b/package.json": link("/etc/passwd")}
    files |= {"c/package.json": b'{"a":' + b"[" * 200_000, "d/package.json": b'{"dependencies": {"\xff": ""}}'}
    lines = verdict(files).render().split("\n")
    assert len(lines) == 5
    assert all(line.isprintable() and len(line) < 600 for line in lines)
    assert "\\u001b[2J\\n" in lines[2]


@pytest.mark.parametrize("is_program", [True, False])
def test_a_hostile_image_is_read_in_part_and_the_verdict_says_so(is_program: bool) -> None:
    manifest = json.dumps({"dependencies": {f"{index:x}": "" for index in range(15_000)}})
    same = {"type": b"1", "linkname": "a"}
    files = {"a": manifest, **{f"{index}/package.json": same for index in range(3000)}}
    started = time.process_time()
    found = verdict(({"app/main": GO + b"/registry/src/a/b-1." * (1 << 20)} if is_program else files) | MONGOID)
    assert time.process_time() - started < 20
    assert found.examined == "part-of-image"
    assert headings(found.render()) == [MONGO]


def test_a_large_program_is_not_held_in_memory() -> None:
    with Path("large").open("wb") as file:
        file.write(DYNAMIC)
        file.seek(64 << 20)
        file.write(b"hostfxr_main")
    tracemalloc.start()
    try:
        assert verdict({"app/main": Path("large")}).objections
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()


def convert(services: dict[str, Any], *options: str) -> str:
    Path("compose.yaml").write_text(json.dumps({"services": services}))
    words = ["shop", "--from", "compose.yaml", "--offline", *options]
    return CliRunner().invoke(new, words, catch_exceptions=False).output


def test_a_compose_file_alone_gives_a_verdict() -> None:
    Path("Dockerfile").write_text("FROM oven/bun:1")
    report = convert({"web": {"build": "."}})
    assert headings(report) == ["May not work: random numbers of Bun"]
    assert "Verdict, from the settings alone:" in report


@pytest.mark.parametrize(
    ("name", "value", "protocol"),
    [
        ("WEBMAIL_DEFAULT_HOST", "tls://hunter2.test", "a protocol other than HTTP"),
        ("MAIL_HOST", "ssl://hunter2.test:993", "IMAP"),
        ("IMAP_SERVER", "hunter2.test", "IMAP"),
        ("INBOX_HOST", "hunter2.test:110", "POP3"),
        ("WEBMAIL_DEFAULT_HOST", "imap.hunter2.test", "IMAP"),
        ("MAILHOST", "pop3.hunter2.test", "POP3"),
        ("imapHost", "hunter2.test", "IMAP"),
        ("LDAPSERVER_2", "hunter2.test", "LDAP"),
        ("USERS", "ldaps://a:hunter2@users.test/dc=a", "LDAP"),
    ],
)
def test_a_server_with_another_protocol_is_refused(name: str, value: str, protocol: str) -> None:
    with pytest.raises(ServiceError, match=f"{name}: names a server that speaks {protocol},") as refusal:
        convert({"web": {"image": "a", "environment": {name: value}}})
    report = verdict({}, environment={name: value}).render()
    assert headings(report) == ["Will not work: connections to other servers"]
    assert "hunter2" not in f"{report}{refusal.value}"
    assert headings(verdict({}, inherited={name: value}).render()) == ["May not work: connections to other servers"]


def test_a_bare_host_is_refused_for_the_port_beside_it() -> None:
    variables = {"WEBMAIL_HOST": "mail.a.test", "WEBMAIL_PORT": "143"}
    with pytest.raises(ServiceError, match="WEBMAIL_HOST: names a server that speaks IMAP,"):
        convert({"web": {"image": "a", "environment": variables}})
    assert headings(verdict({}, environment=variables).render()) == ["Will not work: connections to other servers"]


def test_mail_calls_and_the_own_ports_of_an_application_need_no_other_protocol() -> None:
    variables = {"A_SMTP_SERVER": "tls://a.test", "MAIL_HOST": "ssl://a.test", "RELAY": "ssl://a.test:465"}
    variables |= {"LDAP_HELP_URL": "https://a.test", "LDAP_USER": "a.b", "IMAP_HOST": "", "SFTP_ADDR": "0.0.0.0:2022"}
    variables |= {"B_SMTP_HOST": "imap.a.test", "MIRROR_HOST": "ftp.a.test", "VIRTUAL_HOST": "pop.test"}
    report = convert({"web": {"image": "a", "environment": variables}})
    assert not headings(report)
    assert "A_SMTP_SERVER: to send mail" in report


def test_check_repeats_the_verdict_on_a_secret_and_succeeds() -> None:
    services = {"web": {"image": "a", "environment": {"DB": "mongodb://a:hunter2@db/a"}}, "db": {"image": "mongo"}}
    reports = [convert(services, "--without", "db"), CliRunner().invoke(check, ["shop"]).output]
    assert list(map(headings, reports)) == [["Will not work: MongoDB"]] * 2
    assert "1 warning" in reports[1]
    result = CliRunner().invoke(check, ["shop", "-o", "json"], standalone_mode=False)
    document = json.loads(result.stdout)
    assert (result.return_value, document["ok"], document["findings"]) == (0, True, [])
    assert document["verdict"]["objections"][0]["evidence"] == ["the variable DB"]
    assert "hunter2" not in "".join([*reports, result.output])


@pytest.mark.slow
@pytest.mark.needs(*TOOLS)
def test_new_and_the_build_give_the_verdict_on_an_image() -> None:
    write_image(Path("app.tar").absolute(), {"main": DYNAMIC, **MONGOID}, Cmd=["/main"], ExposedPorts={"80": {}})
    report = CliRunner().invoke(new, ["shop", "--from", "docker-archive:app.tar"], catch_exceptions=False).output
    assert headings(report) == [MONGO]

    def stop(found: Verdict) -> None:
        raise InterruptedError(found.render())

    catalog, steps = Catalog(Path("catalog").absolute()), []
    with pytest.raises(InterruptedError) as stopped:
        open_site(Path("shop"), catalog).build(catalog, steps.append, show_verdict=stop)
    assert str(stopped.value) in report
    assert {step.image_name for step in steps} == {"container"}
