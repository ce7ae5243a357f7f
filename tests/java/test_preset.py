"""The process and the configuration of `[java]`, on this machine's Java and Tomcat."""

import re
import tempfile
import zipfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from exec_wrapper.adapters.errors import StartFailed
from images.java_agent.installation import tool_options
from images.services.java_preset import TOMCAT_BASE, TOMCAT_HOME, TOMCAT_WORK
from images.services.schema import Java, ServiceDescription
from images.services.web_presets import web_tier
from tests.exec_wrapper.adapters.outside.replicas import Cell, body, empty_cell
from tests.exec_wrapper.conftest import compiled_shim
from tests.java.conftest import javac

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.needs(f"{TOMCAT_HOME}/skel")]

LOGIN = """<web-app xmlns="https://jakarta.ee/xml/ns/jakartaee" version="6.0">
<security-constraint>
  <web-resource-collection><url-pattern>/me.jsp</url-pattern></web-resource-collection>
  <auth-constraint><role-name>**</role-name></auth-constraint>
</security-constraint>
<login-config><auth-method>FORM</auth-method><form-login-config>
  <form-login-page>/login.html</form-login-page><form-error-page>/login.html</form-error-page>
</form-login-config></login-config>
</web-app>"""
JETTY_JARS = [
    f"/usr/share/java/{name}.jar"
    for name in ("jetty9-server", "jetty9-http", "jetty9-io", "jetty9-util", "servlet-api")
]
JETTY = """
import javax.servlet.http.*;
import org.eclipse.jetty.server.*;
public class Main extends org.eclipse.jetty.server.handler.AbstractHandler {
    public void handle(String path, Request own, HttpServletRequest request, HttpServletResponse reply) {
        reply.setHeader("Id", path.equals("/session") ? request.getSession().getId() : "" + Math.random());
        own.setHandled(true);
    }
    public static void main(String[] arguments) throws Exception {
        var server = new Server(new java.net.InetSocketAddress(arguments[0], Integer.parseInt(System.getenv("PORT"))));
        var sessions = new org.eclipse.jetty.server.session.SessionHandler();
        sessions.setHandler(new Main());
        server.setHandler(sessions);
        server.start();
    }
}"""


@pytest.fixture
def cell() -> Iterator[Cell]:
    with empty_cell(compiled_shim()) as cell:
        yield cell


def archive(path: Path, files: dict[str, str | bytes]) -> str:
    with zipfile.ZipFile(path, "w") as packed:
        for name, content in files.items():
            packed.writestr(name, content)
    return str(path)


def add_replica(cell: Cell, agent: str, java: Java) -> None:
    tier = web_tier(ServiceDescription("shop", url="https://shop.test", java=java))
    root = tempfile.mkdtemp(dir=cell.root)

    def moved(text: str) -> str:
        return text.replace(TOMCAT_BASE, root).replace(TOMCAT_WORK, root)

    Path(root, "conf").mkdir()
    for path, text in tier.files.items():
        Path(moved(path)).write_text(moved(text))
    description = cell.describe(http_address=tier.address, barrier=tier.barrier, request_timeout_ms=120_000)
    options = tool_options(agent, sessions=description.environment["DATA"])
    process = replace(
        tier.processes[0],
        user="root",
        command=[*map(moved, tier.processes[0].command)],
        prepare_command=[*map(moved, tier.processes[0].prepare_command)],
        directories=[],
        environment={**tier.environment, "JAVA_TOOL_OPTIONS": options},
    )
    cell.active.append(cell.start(replace(description, processes=[process], read_prefixes=[])))


def test_a_war_has_its_path_its_form_login_and_the_address_of_its_client(cell: Cell, agent: str) -> None:
    (users := cell.root / "users.xml").write_text('<tomcat-users><user username="ann" password="a"/></tomcat-users>')
    realm = f'<Context><Realm className="org.apache.catalina.realm.MemoryRealm" pathname="{users}"/></Context>'
    page = "<%= request.getRemoteUser() %> <%= request.getRemoteAddr() %> <%= request.getRequestURL() %>"
    files = {"WEB-INF/web.xml": LOGIN, "META-INF/context.xml": realm, "login.html": "who?", "me.jsp": page}
    java, cookies = Java(archive(cell.root / "a.war", files), context_path="/my/shop"), ["a=b"]
    for _ in range(2):
        add_replica(cell, agent, java)

    def send(method: str, name: str) -> bytes:
        headers = f"Host: shop.test\r\nX-Forwarded-For: 10.1.2.3\r\nX-Forwarded-Proto: https\r\nCookie: {cookies[-1]}"
        reply = cell.order(f"{method} /my/shop/{name} HTTP/1.1\r\n{headers}\r\n\r\n".encode()).reply
        cookies.extend(re.findall(r"JSESSIONID=\w+", reply.decode()))
        return reply

    assert body(send("GET", "me.jsp")) == "who?"
    assert b"Location: /my/shop/me.jsp" in send("POST", "j_security_check?j_username=ann&j_password=a")
    for _ in range(2):
        assert body(send("GET", "me.jsp")) == "ann 10.1.2.3 https://shop.test/my/shop/me.jsp"


def test_a_missing_or_broken_war_fails_the_start(cell: Cell, agent: str, capfd: pytest.CaptureFixture[str]) -> None:
    broken = archive(cell.root / "a.war", {"WEB-INF/web.xml": "<web-app"})
    for war, message in ((f"{cell.root}/none", "add it with a [[file]]"), (broken, "the application did not start")):
        with pytest.raises(StartFailed):
            add_replica(cell, agent, Java(war))
        assert message in capfd.readouterr().err


@pytest.mark.needs(*JETTY_JARS)
def test_a_jar_with_jetty_runs_but_gets_no_session_in_memory(cell: Cell, agent: str) -> None:
    (cell.root / "Main.java").write_text(JETTY)
    javac("--release", "11", "-cp", ":".join(JETTY_JARS), cell.root / "Main.java")
    manifest = f"Main-Class: Main\nClass-Path: {' '.join(JETTY_JARS)}\n"
    files = {"META-INF/MANIFEST.MF": manifest, "Main.class": (cell.root / "Main.class").read_bytes()}
    java = Java(jar=archive(cell.root / "a.jar", files), arguments=["127.0.0.1"], port=9000)
    for _ in range(2):
        add_replica(cell, agent, java)
    assert b"Id: 0." in cell.order(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").reply
    refused = cell.active[0].execute(b"GET /session HTTP/1.1\r\nHost: a\r\n\r\n", cell.context()).reply
    assert refused.startswith(b"HTTP/1.1 500")
    assert b"SPARE would lose" in refused
