"""The process and the configuration of `[java]`: Debian's Tomcat with one application, or an executable jar."""

from typing import Final

from exec_wrapper.protocol.description import Directory, Process
from images.services.schema import SERVICE_USER, Java

TOMCAT_HOME: Final = "/usr/share/tomcat10"
TOMCAT_BASE: Final = "/etc/spare/tomcat"
TOMCAT_WORK: Final = "/var/tmp/spare-tomcat"  # noqa: S108 - in the guest
"""Has the unpacked application and the compiled JSP pages."""
_OPENED: Final = (
    *(f"java.base/java.{name}" for name in ("io", "lang", "util", "util.concurrent")),
    "java.rmi/sun.rmi.transport",
)
"""Tomcat's own start script opens these packages, so applications rely on it."""

_SERVER: Final = f"""\
<Server port="-1">
  <Service name="Catalina">
    <!-- The adapter enforces the request timeout, and the cell the size of a request. -->
    <Connector address="127.0.0.1" port="{{port}}" minSpareThreads="4" connectionTimeout="-1" maxSwallowSize="-1"
               maxPostSize="67108864" maxHttpHeaderSize="65536" bindOnInit="false" throwOnFailure="true"/>
    <Engine name="Catalina" defaultHost="localhost">
      <Host name="localhost" appBase="{TOMCAT_WORK}/webapps" workDir="{TOMCAT_WORK}/work"
            autoDeploy="false" createDirs="false" failCtxIfServletStartFails="true">
        <!-- The cell replaces whatever a client sends in these headers. -->
        <Valve className="org.apache.catalina.valves.RemoteIpValve"
               httpServerPort="{{http_port}}" httpsServerPort="{{https_port}}"/>
        <!-- A stack trace differs between a new JVM and an old one. -->
        <Valve className="org.apache.catalina.valves.ErrorReportValve" showReport="false" showServerInfo="false"/>
      </Host>
    </Engine>
  </Service>
</Server>
"""
_CONTEXT: Final = f"""\
<Context defaultWebXml="{TOMCAT_HOME}/skel/conf/web.xml">
  <!-- Updates change files without Tomcat's knowledge. -->
  <Resources cacheTtl="-1"/>
  <JarScanner scanManifest="false"/>
</Context>
"""
# Tomcat reads an application's own META-INF/context.xml only if it finds the application in `webapps`.
_DEPLOY: Final = f"""\
[ -r "$1" ] || {{ echo "cannot read $1; add it with a [[file]], or correct war under [java]"; exit 1; }}
rm -rf {TOMCAT_WORK}/webapps
mkdir {TOMCAT_WORK}/webapps
ln -s "$1" "{TOMCAT_WORK}/webapps/$2$([ -d "$1" ] || echo .war)"
"""


def packages(java: Java) -> tuple[str, ...]:
    """Return the Debian packages. `tomcat10-user` has the default `web.xml`, and does not need systemd."""
    return ("default-jre-headless", *(("tomcat10-user",) if java.war else ()))


def files(java: Java, url: str) -> dict[str, str]:
    """Return Tomcat's configuration by path. `url` is the site's."""
    last = url.rpartition(":")[2]
    http_port, https_port = (last, last) if last.isdigit() else ("80", "443")
    texts = {
        "server.xml": _SERVER.format(port=java.port, http_port=http_port, https_port=https_port),
        "context.xml": _CONTEXT,
        "catalina.properties": f"common.loader={','.join((f'{TOMCAT_HOME}/lib/*.jar', *java.libraries))}\n",
    }
    return {f"{TOMCAT_BASE}/conf/{name}": text for name, text in texts.items() if java.war}


def process(java: Java, memory_mib: int) -> Process:
    """Return the JVM, whose heap may take half of a domain's memory."""
    tomcat = [
        *(f"--add-opens={name}=ALL-UNNAMED" for name in _OPENED),
        *(f"-Dcatalina.home={TOMCAT_HOME}", f"-Dcatalina.base={TOMCAT_BASE}", "-Dspare.requireStart=true"),
        *("-cp", f"{TOMCAT_HOME}/bin/bootstrap.jar:{TOMCAT_HOME}/bin/tomcat-juli.jar"),
        "org.apache.catalina.startup.Bootstrap",
    ]
    program = ["-jar", java.jar, *java.arguments] if java.jar else tomcat
    name = java.context_path.strip("/").replace("/", "#") or "ROOT"
    return Process(
        name="java",
        command=["/usr/bin/java", f"-Xmx{memory_mib // 2}m", "-XX:+ExitOnOutOfMemoryError", *java.options, *program],
        user=SERVICE_USER,
        working_directory=java.directory,
        directories=[Directory(TOMCAT_WORK, SERVICE_USER)] if java.war else [],
        prepare_command=["sh", "-ec", _DEPLOY, "deploy", java.war, name] if java.war else [],
        ready_address=f"tcp:127.0.0.1:{java.port}",
    )
