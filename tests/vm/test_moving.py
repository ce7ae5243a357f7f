"""A site moves into a cell and out again, and a service is upgraded with a schema migration."""

import hashlib
import json
import subprocess
import time
from pathlib import Path

import pytest

from benchmarks.sites.client import Client, FlowFailed, send_to
from benchmarks.sites.flows import Article, Django, run_flow
from exec_wrapper.adapters.daemons.rules import key_of
from exec_wrapper.protocol.operator_requests import SERVER
from images.catalog import Catalog, Image
from replica_manager.services.instance import Instance
from replica_manager.services.site import open_site
from tests.exec_wrapper.database_servers import database_server
from tests.images.conftest import BUILDER
from tests.vm.operated_site import Site, new_site
from tests.waiting import until

pytestmark = [pytest.mark.netns, pytest.mark.needs(*BUILDER), pytest.mark.timeout(1800)]

UPLOADS = "/var/lib/wordpress/wp-content/uploads"
PLAIN_SITE = """\
import dataclasses, pathlib, signal
from exec_wrapper.protocol.description import read_description
from exec_wrapper.adapters.http.service import Service

site = read_description()
processes = [dataclasses.replace(process, preload=False) for process in site.processes]
service = Service(dataclasses.replace(site, processes=processes))
service.start_databases()
service.start_application()
for step in site.steps_after_start:
    service.run_step(step)
print("serving at", site.http_address.removeprefix("unix:"), flush=True)
signal.pause()
"""
"""Installs and runs the image's service without shim, capture or wrapper."""
PRIORITY_MIGRATION = """\
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("notes", "0001_initial")]
    operations = [
        migrations.AddField("note", "priority", models.IntegerField(default=0)),
        migrations.RunSQL("UPDATE notes_note SET priority = priority + 4711"),
    ]
"""
MAILING_SITE = """\
import subprocess


def application(environ, start_response):
    if environ["PATH_INFO"] == "/mail":
        mail = b"From: site@site.test\\nTo: ann@home.test\\nSubject: Still waiting\\n\\nHello"
        subprocess.run(["/usr/sbin/sendmail", "-t"], input=mail, check=True)
    start_response("200 OK", [])
    return [b"done"]
"""


def files_of(root: Path) -> dict[str, tuple[str, int]]:
    return {
        str(path.relative_to(root)): (hashlib.sha256(path.read_bytes()).hexdigest(), int(path.stat().st_mtime))
        for path in root.rglob("*")
        if path.is_file()
    }


def reloaded(*dumps: Path) -> list[str]:
    """Load each dump into a new server with MariaDB's own client, and return its content in one form."""
    contents = []
    with database_server("mariadb") as spec:
        address = ["--no-defaults", "--socket", spec.options["socket"]]
        for index, dump in enumerate(dumps):
            subprocess.run(["mariadb", *address, "-e", f"CREATE DATABASE d{index}"], check=True)
            subprocess.run(["mariadb", *address, f"d{index}"], input=dump.read_bytes(), check=True)
            options = ["--compact", "--order-by-primary", "--skip-extended-insert", "--hex-blob"]
            contents.append(subprocess.check_output(["mariadb-dump", *address, *options, f"d{index}"], text=True))
    return contents


def run_outside_a_cell(catalog: Catalog, image: Image, password: str, directory: Path) -> Article:
    """Publish an article on a plain WordPress, and back the site up as `old.sql` and `uploads`."""
    with Instance(catalog, image, binds={directory: "/run/backup"}) as instance:
        instance.start(["python3", "-c", PLAIN_SITE])
        until(lambda: "serving at" in instance.console() or not instance.is_running, "WordPress is installed", 600)
        send = send_to(str(instance.path(instance.console().rpartition("serving at ")[2].split()[0])))
        article = run_flow("wordpress", send, password, upload_bytes=200_000)
        backup = f"mariadb-dump wordpress >old.sql && cp -a {UPLOADS} uploads"
        instance.run(["sh", "-ec", f"cd /run/backup; {backup}"])
    return article


@pytest.mark.db
@pytest.mark.long
def test_wordpress_moves_in_and_out_with_equal_content(catalog: Catalog) -> None:
    wordpress = open_site("wordpress", catalog)
    image, password = wordpress.build(catalog), wordpress.secret("admin_password")
    with new_site() as site:
        here = site.directory
        site.use(image)
        article = run_outside_a_cell(catalog, image, password, here)
        uploads = files_of(here / "uploads")
        assert len(uploads) > 1

        # By way of a state file, so that no periodic job runs between the import and the dump.
        site.spare("service", "import", "--sql", "old.sql", "--files", "uploads", "--to", "first.state")
        site.spare("service", "dump", "unchanged", "--from", "first.state")
        before, after = reloaded(here / "old.sql", here / "unchanged/mariadb.sql")
        assert article.keyword in before
        assert after == before
        assert files_of(here / f"unchanged/files{UPLOADS}") == uploads

        site.spare("service", "import", "unchanged")
        Client(site.sender()).get(f"/?s={article.keyword}").expect(article.title)
        second = run_flow("wordpress", site.sender(), password, seed="2", upload_bytes=200_000)
        assert "already has a state" in site.spare("service", "import", "unchanged", code=2)
        site.spare("service", "dump", "out")
        [final] = reloaded(here / "out/mariadb.sql")
        posts = {line for line in before.splitlines() if line.startswith("INSERT INTO `wp_posts`")}
        assert posts < set(final.splitlines())
        assert second.keyword in final
        assert uploads.items() < files_of(here / f"out/files{UPLOADS}").items()


@pytest.mark.long
def test_bad_input_is_refused_and_leaves_no_file(catalog: Catalog) -> None:
    with new_site() as site:
        here = site.directory
        site.use(open_site("dokuwiki", catalog).build(catalog))
        assert "no store that takes --sql" in site.spare("service", "import", "--sql", "spare.toml", code=1)
        (here / "empty").mkdir()
        assert "is not a directory" in site.spare("service", "import", "empty", "--to", "a.state", code=1)
        assert "already exists" in site.spare("service", "dump", "empty", code=1)
        assert "--files /var/lib/dokuwiki/acl=empty" in site.spare("service", "import", "--files", "empty", code=1)
        importing = ("service", "import", "--files", "acl=empty", "--to", "a.state")
        assert "has no command 'typo'" in site.spare(*importing, "--run", "typo", code=1)
        assert sorted(path.name for path in here.iterdir()) == ["empty", "spare.toml"]


@pytest.mark.long
def test_files_move_in_and_out(catalog: Catalog) -> None:
    with new_site() as site:
        here = site.directory
        site.use(open_site("dokuwiki", catalog).build(catalog))
        (here / "rules").mkdir()
        (here / "rules/acl.auth.php").write_text("* @ALL 1\n")
        (here / "rules/users.auth.php").write_text("# no users\n")
        site.spare("service", "import", "--files", "acl=rules", "--to", "a.state")
        site.spare("service", "migrate", "a.state", "b.state")
        site.spare("service", "dump", "out", "--from", "b.state")
        assert files_of(here / "out/files/var/lib/dokuwiki/acl") == files_of(here / "rules")
        assert files_of(here / "out/files/var/lib/dokuwiki/data")


@pytest.mark.long
def test_waiting_mail_survives_a_dump_a_rescue_and_an_import(catalog: Catalog) -> None:
    def outbox_in(dump: str) -> dict:
        """The directory also has the record of the kept server, which changes when that stops."""
        return {name: data for name, data in files_of(here / dump / "outside").items() if str(name) != key_of(SERVER)}

    with new_site() as site:
        here = site.directory
        site.create("python")
        (here / "site/notes.py").write_text(MAILING_SITE)
        image = open_site(here, catalog).build(catalog)
        try:
            site.use(image)
            site.spare("cell", "up")
            assert "only in its memory" in site.spare("service", "dump", "before")
            assert outbox_in("before") == {}
            Client(site.sender()).get("/mail").expect("done")
            assert "dumped/outside" in site.spare("service", "dump", "dumped")
            site.spare("cell", "down", "--yes")
            assert "rescued/outside" in site.spare("service", "dump", "rescued")
            assert outbox_in("rescued") == outbox_in("dumped") != {}
            assert "the outbox: " in site.spare("service", "import", "--fresh", "--yes", "rescued")
            assert "Still waiting" in site.spare("outbox", "list")
        finally:
            site.spare("cell", "down", "--yes")
            catalog.remove(image)


@pytest.mark.release
def test_django_is_upgraded_with_a_migration_and_loses_no_acknowledged_write(catalog: Catalog) -> None:
    with new_site() as site:
        here = site.directory
        site.create("django")
        old_image = open_site(here, catalog).build(catalog)
        models = here / "project/notes/models.py"
        field = "    priority = models.IntegerField(default=0, editable=False)\n    changed ="
        models.write_text(models.read_text().replace("    changed =", field))
        (here / "project/notes/migrations/0002_priority.py").write_text(PRIORITY_MIGRATION)
        new_image = open_site(here, catalog).build(catalog)
        try:
            upgrade_django(site, old_image, new_image, (here / "secrets/admin_password").read_text().strip())
        finally:
            site.spare("cell", "down", "--yes")
            catalog.remove(old_image)
            catalog.remove(new_image)


def upgrade_django(site: Site, old_image: Image, new_image: Image, password: str) -> None:
    site.use(old_image)
    site.spare("cell", "up")
    client = Client(site.sender())
    Django(client).log_in(password)
    site.use(new_image)

    output = site.spare("service", "upgrade", "--yes", "--run", "manage no-such-command", code=1)
    assert "Unknown command" in output
    written = [Article.of("first", 1000)]
    Django(client).create(written[0])

    refusals = 0
    with site.start("service", "upgrade", "--yes", "--run", "manage migrate", "--keep-in", "kept") as upgrade:
        while refusals < 3 and upgrade.poll() is None:
            article = Article.of(str(len(written) + refusals), 1000)
            try:
                Django(client).create(article)
                written.append(article)
            except FlowFailed as error:
                assert "503" in str(error)  # noqa: PT017
                refusals += 1
                time.sleep(0.1)
        output = upgrade.communicate()[0]
    assert (upgrade.returncode, refusals) == (0, 3), output
    assert old_image.image_id in output

    # The session is part of the state, so the user is still logged in.
    client.get("/admin/notes/note/?all=").expect(*(article.title for article in written))
    status = json.dumps(json.loads(site.spare("status", "-o", "json")))
    assert new_image.image_id in status
    site.spare("service", "dump", "after")
    assert (site.directory / "after/postgresql.sql").read_text().count("\t4711\n") >= len(written)
    [kept] = (site.directory / "kept").glob("*-before.state")
    site.spare("service", "dump", "before", "--from", str(kept), "--image", old_image.image_id)
    old_dump = (site.directory / "before/postgresql.sql").read_text()
    assert written[-1].title in old_dump
    assert "priority" not in old_dump
