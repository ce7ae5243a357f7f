"""The rules for `[java]` that involve several keys."""

from images.services.schema import ServiceDescription
from replica_manager.config.findings import Report


def check_java(service: ServiceDescription, report: Report) -> None:
    """Report the mistakes in the section, if there is one."""
    java = service.java
    if java is None:
        return
    if (java.war is None) == (java.jar is None):
        hint = 'write war = "/srv/site.war" to use Tomcat, or jar = "/srv/site.jar" for a program with its own server'
        report.error(("java",), "needs either `war` or `jar`", hint, uses=(("java", "war"), ("java", "jar")))
        return
    for key in ("arguments",) if java.war else ("context_path", "libraries"):
        if report.is_given(("java", key)):
            report.error(("java", key), f"applies only with `{'jar' if java.war else 'war'}`", "remove it")
    for index, option in enumerate(java.options):
        if not option.startswith("-"):
            hint = "write an option and its value as one string, such as --add-opens=MODULE/PACKAGE=ALL-UNNAMED"
            report.error(("java", "options", index), "is not an option of the JVM", hint)
