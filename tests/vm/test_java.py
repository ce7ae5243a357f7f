"""The servlet application of the template `java` in a cell: with the preset, and from a container image."""

import html
import re
import shutil
import urllib.request
from pathlib import Path
from urllib.parse import urlencode

import pytest

from images.catalog import Catalog
from images.services.java_preset import TOMCAT_HOME
from images.services.schema import TEMPLATES
from replica_manager.services.site import Site, open_site
from tests.containers.local_images import TOOLS, base_layer, write_image
from tests.java.conftest import javac
from tests.vm.disturbances import survive_disturbances
from tests.vm.site_cell import REPLACEABLE, address_of, site_cell
from tests.waiting import BOOT_TIMEOUT_S

pytestmark = [pytest.mark.vm, pytest.mark.long]

CONTAINER = """\
name = "java-container"
memory_mib = 768
warm_up = ["/"]
[container]
image = "docker-archive:tomcat.tar"
[postgresql]
database = "site"
user = "site"
host = "db"
trust = true
"""
# Tomcat has its stock configuration. The script replaces the variable that loads the agent, and changes the user.
ENTRY = f"""#!/bin/sh -e
cp -r {TOMCAT_HOME}/skel/conf /app
mkdir -p /app/lib /app/logs /app/temp /app/work
cp /usr/share/java/postgresql.jar /app/lib
chown -R app /app
export JAVA_TOOL_OPTIONS=-Xmx256m
exec gosu app "$@"
"""


def test_a_war_on_the_preset_keeps_rows_and_sessions(directory: Path, catalog: Catalog) -> None:
    take_notes(directory, catalog, open_site("java", catalog))


@pytest.mark.needs(*TOOLS, "javac", TOMCAT_HOME)
@pytest.mark.parametrize("settings", ["", REPLACEABLE], ids=["kept", "replaceable"])
def test_a_tomcat_image_keeps_rows_and_sessions(
    directory: Path, catalog: Catalog, tmp_path: Path, settings: str
) -> None:
    source = shutil.copytree(TEMPLATES / "java/site", tmp_path / "site")
    api = f"{TOMCAT_HOME}/lib/servlet-api.jar"
    javac("--release", "11", "-cp", api, "-d", source / "WEB-INF/classes", source / "WEB-INF/src/Notes.java")
    write_image(
        tmp_path / "tomcat.tar",
        base_layer("gosu", "libpostgresql-jdbc-java", "openjdk-21-jre-headless", "tomcat10-user"),
        {"entry": ENTRY, "app/webapps/ROOT.war": Path(shutil.make_archive(str(source), "zip", source))},
        Entrypoint=["/entry"],
        Cmd=[f"{TOMCAT_HOME}/bin/catalina.sh", "run"],
        Env=["JRE_HOME=/usr/lib/jvm/java-21-openjdk-amd64", "CATALINA_BASE=/app"],
        ExposedPorts={"8080/tcp": {}},
    )
    (tmp_path / "service.toml").write_text(settings + CONTAINER)
    take_notes(directory, catalog, open_site(str(tmp_path), catalog))


def take_notes(directory: Path, catalog: Catalog, site: Site) -> None:
    browser, notes = urllib.request.build_opener(urllib.request.HTTPCookieProcessor()), []
    with site_cell(directory, catalog, site) as cell:

        def visit() -> None:
            for _ in range(3):  # From its fifth use on, the driver prepares a statement in the server.
                notes.append(f"<café {len(notes)}>")
                form = urlencode({"text": notes[-1]}).encode()
                with browser.open(f"http://{address_of(cell)}/", form, BOOT_TIMEOUT_S) as reply:
                    page = reply.read().decode()
                assert [*map(html.unescape, re.findall("<li>(.*)</li>", page))] == notes
                assert f"You have added {len(notes)} in this session" in page

        survive_disturbances(cell, visit)
