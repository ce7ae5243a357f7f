"""The rules for the addresses and the first-start scripts of a service's databases."""

import os
import re
from pathlib import Path
from typing import Final

from images.services import outside
from images.services.databases import ADDRESS, SCRIPT_SUFFIXES, sql_databases, tcp_port
from images.services.schema import ServiceDescription
from replica_manager.config.findings import Report

_FIRST_UNPRIVILEGED_PORT: Final = 1024


def check_database_access(service: ServiceDescription, directory: Path, report: Report) -> None:
    """Report what is wrong with `user`, `host`, `port` and `init`. `directory` has the description."""
    if service.served_database:
        for key in ("user", "host", "port", "init"):
            if getattr(service.postgresql, key):
                report.error(("postgresql", key), "does not apply with serve = true", "remove it")
        return
    _check_hosts(service, report)
    _check_ports(service, report)
    for kind, database in sql_databases(service).items():
        for index, script in enumerate(database.init):
            if not script.endswith(SCRIPT_SUFFIXES):
                report.error((kind, "init", index), f"{script} is not a script", "name a .sql, .sql.gz or .sh file")
            elif not os.path.isfile(directory / script):
                report.error((kind, "init", index), f"there is no file {directory / script}")


def _check_hosts(service: ServiceDescription, report: Report) -> None:
    for kind, section in (("mariadb", service.mariadb), ("postgresql", service.postgresql), ("redis", service.redis)):
        host = (section.host or "").lower() if section else ""
        if host != ADDRESS and re.fullmatch(r"[0-9.]+", host):
            report.error((kind, "host"), f"{host} is an address", f"give the application a name, or {ADDRESS}")
        elif host and not report.is_partial and host in outside.hosts(service):
            report.error((kind, "host"), f"{host} is also the host of an [[outside]] rule", "choose another name")


def _check_ports(service: ServiceDescription, report: Report) -> None:
    taken = {one.ready.rpartition(":")[2]: f"the process {one.name}" for one in service.process} | {"6379": "Redis"}
    if service.container:
        taken[str(service.container.port)] = "[container]"
    for kind, database in sql_databases(service).items():
        if not (port := tcp_port(kind, database, service.container is not None)):
            continue
        if port < _FIRST_UNPRIVILEGED_PORT:
            report.error((kind, "port"), f"only root can listen on port {port}", "choose a port from 1024 on")
        elif str(port) in taken:
            report.error((kind, "port"), f"{port} is the port of {taken[str(port)]}", "choose another port")
        taken[str(port)] = f"[{kind}]"
