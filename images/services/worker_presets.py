"""Compiles `[[worker]]`. A preset adds a *runner* to the image: a program that runs the job on its standard input.

A runner executes as the service, with the service's own copy of the library.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from exec_wrapper.protocol import description as guest
from images.services.schema import SERVICE_USER, ServiceDescription

RUNNERS: Final = Path(__file__).with_name("job_runners")
_GUEST_DIRECTORY: Final = "/etc/spare"
_PROGRAMS: Final = {
    "rq": ("python3", "run_rq.py"),
    "celery": ("python3", "run_celery.py"),
    "sidekiq": ("ruby", "run_sidekiq.rb"),
}


def runner_command(preset: str, app: str | None, directory: str = _GUEST_DIRECTORY) -> list[str]:
    """Return the command line of a preset whose runner is in `directory`."""
    interpreter, name = _PROGRAMS[preset]
    return [interpreter, f"{directory}/{name}", app or ("config/environment.rb" if preset == "sidekiq" else "")]


def runner_files(service: ServiceDescription) -> dict[str, str]:
    """Return the content of the runners that a description needs, by their paths in the guest."""
    names = (_PROGRAMS[worker.preset][1] for worker in service.worker if worker.preset)
    return {f"{_GUEST_DIRECTORY}/{name}": (RUNNERS / name).read_text(encoding="utf-8") for name in names}


def guest_workers(service: ServiceDescription) -> Iterator[guest.Worker]:
    """Yield the workers of a checked description."""
    web = service.gunicorn or service.asgi or service.psgi or service.mojolicious or service.rack or service.node
    for one in service.worker:
        line = runner_command(one.preset, one.app) if one.preset else one.command
        directory = one.directory or (web.directory if web else "/")
        variables = {"SPARE_QUEUE_DATABASE": str(one.database)} if one.preset == "rq" and one.database else {}
        command = guest.Command(
            one.name, line, one.user or SERVICE_USER, variables, directory, service.request_timeout_s * 1000
        )
        yield guest.Worker(
            command, one.preset or "", one.queue_names, one.take_from, one.attempts_max, one.retry_s, one.database
        )
