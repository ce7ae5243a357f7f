"""The rules for `[container]` and `secret_environment` that hold for any image. The build examines the image itself."""

import os
from pathlib import Path

from images.containers.configuration import signal_name
from images.containers.dockerfile import Context
from images.containers.sources import parse_source
from images.errors import RecipeInvalid
from images.services.schema import FRONT_KEY, Container, ServiceDescription
from images.services.secrets import SECRETS_DIRECTORY_NAME
from replica_manager.config.findings import Report
from replica_manager.config.positions import KeyPath


def check_container(service: ServiceDescription, directory: Path, report: Report) -> None:
    """Report what is wrong with these keys. `directory` has the description."""
    _check_secret_environment(service, directory, report)
    if (container := service.container) is None:
        _check_user_names(service, report)
        return
    _check_source(container, directory, report)
    check_signal(container.stop_signal, ("container", "stop_signal"), report)
    for index, line in enumerate(container.migrate):
        if not line:
            report.error(("container", "migrate", index), "the command is empty", 'write [["PROGRAM", "ARGUMENT"]]')
    if service.requirements is not None:
        report.error(("requirements",), "the container cannot see these libraries", "install them in its image")
    if service.packages:
        hint = "keep only extensions of the database, and install the rest in the image"
        report.warning(("packages",), "the container cannot see these packages", hint)
    for index, process in enumerate(service.process):
        if not process.ready.startswith(("127.0.0.1:", "/run/")):
            report.error(("process", index, "ready"), "a container's socket must be in /run", "move it, or use TCP")


def check_signal(text: str | None, path: KeyPath, report: Report) -> None:
    """Report a value of `stop_signal` that names no signal."""
    if text is not None and signal_name(text) is None:
        report.error(path, "there is no such signal", 'write "SIGTERM", for example')


def _check_source(container: Container, directory: Path, report: Report) -> None:
    if (container.image is None) == (container.build is None):
        uses = (("container", "image"), ("container", "build"))
        report.error(("container",), "needs either `image` or `build`", uses=uses)
        return
    for key in ("dockerfile", "target", "build_args") if container.image else ():
        if report.is_given(("container", key)):
            report.error(("container", key), "has no effect with `image`", "remove it")
    path = ("container", "image" if container.image else "build")
    try:
        if container.image is None:
            Context(container, directory)
        elif (file := parse_source(container.image, directory).path) and not os.path.exists(file):
            report.warning(path, f"there is no file or directory {file}", "create it before the next build")
    except RecipeInvalid as error:
        report.error(path, _as_clause(str(error)), _as_clause(error.hint))
    except OSError as error:
        report.error(path, f"{error.filename} cannot be read: {error.strerror}")


def _check_user_names(service: ServiceDescription, report: Report) -> None:
    for key in ("process", "step", "command", "worker", "daemon"):
        for index, entry in enumerate(getattr(service, key)):
            if entry.user and (entry.user.isdigit() or ":" in entry.user):
                report.error((key, index, "user"), "ids and groups are allowed only with [container]", "write a name")


def _check_secret_environment(service: ServiceDescription, directory: Path, report: Report) -> None:
    owners = service.variable_owners
    for path, name in service.secret_variables.items():
        variable, file = path[-1], directory / SECRETS_DIRECTORY_NAME / name
        if path[-2] == "secret_environment" and variable in owners[path[:-2]].environment:
            report.error(path, f"{variable} is in `environment` too", "remove it there")
        elif name == FRONT_KEY and service.served_database:
            report.error(path, f"{FRONT_KEY} never enters the image", "name another secret")
        elif name not in service.secrets and not os.path.isfile(file):
            # The name is not shown, because the operator may have written the secret itself.
            hint = "create the file before the next build, or list its name in `secrets` to have it generated"
            report.warning(path, f"the value names no file in {file.parent}", hint)


def _as_clause(sentence: str) -> str:
    return sentence[:1].lower() + sentence[1:].removesuffix(".")
