"""The parts of the guest's description that depend on `[container]`. `configuration.resolve` must have run first."""

from dataclasses import replace
from typing import Final

from msgspec import structs

from exec_wrapper.protocol import description as guest
from exec_wrapper.protocol.description import CONTAINER_ROOT
from images.services.schema import Command, Container, Daemon, Process, ServiceDescription, Worker

PROCESS_NAME: Final = "container"
STAGED_FILES: Final = f"{CONTAINER_ROOT}.files"
"""Where the build puts each `[[file]]`. The set-up moves it into the tree, whose links only it can resolve safely."""


def application(container: Container) -> guest.Process:
    """Return the process that the entry point starts."""
    assert container.stop_signal is not None, "the description is not resolved"
    return guest.Process(
        name=PROCESS_NAME,
        command=[*(container.entrypoint or ()), *(container.command or ())],
        user=container.user or "0",
        working_directory=container.directory or "/",
        ready_address=f"tcp:127.0.0.1:{container.port}",
        stop_signal=container.stop_signal,
        root=CONTAINER_ROOT,
    )


def with_container_defaults(service: ServiceDescription, container: Container) -> ServiceDescription:
    """Give the container's user and directory to every program that names none.

    The environment is removed, because the guest's own programs must not get an image's `PATH` or `LD_PRELOAD`.
    """

    def completed[Program: (Command, Daemon, Process, Worker)](program: Program) -> Program:
        directory = program.directory or container.directory
        return structs.replace(program, user=program.user or container.user, directory=directory)

    return structs.replace(
        service,
        environment={},
        process=list(map(completed, service.process)),
        command=list(map(completed, service.command)),
        worker=list(map(completed, service.worker)),
        daemon=list(map(completed, service.daemon)),
        step=[structs.replace(step, user=step.user or container.user) for step in service.step],
    )


def in_container(compiled: guest.Description, service: ServiceDescription, container: Container) -> guest.Description:
    """Move the programs and the state directories that `service` defines into the container."""
    main, root = application(container), CONTAINER_ROOT
    processes = {process.name for process in service.process}
    commands = {command.name for command in service.command}
    databases = (service.mariadb, service.postgresql, service.redis)
    hosts = sorted({*container.hosts, *(database.host for database in databases if database and database.host)})
    lines = ([*(container.entrypoint or ()), *arguments] for arguments in container.migrate)
    migrations = [
        guest.Command(f"migration {number}", line, main.user, {}, main.working_directory, root=root)
        for number, line in enumerate(lines, start=1)
    ]

    def steps(own: list[guest.Step]) -> list[guest.Step]:
        return [replace(step, root=root, working_directory=main.working_directory) for step in own]

    return replace(
        compiled,
        container=guest.Container(
            user=main.user,
            environment=service.environment,
            hosts=hosts,
            migrations=migrations,
            excluded=container.volumes or [],
            emptied=container.emptied,
            writable=container.writable,
            runs_daemons=container.daemons,
            stop_grace_s=container.stop_grace_s or guest.STOP_GRACE_S,
        ),
        processes=[_inner_process(process) if process.name in processes else process for process in compiled.processes],
        commands=[
            replace(command, root=root) if command.name in commands else command for command in compiled.commands
        ],
        workers=[replace(worker, command=replace(worker.command, root=root)) for worker in compiled.workers],
        daemons=[replace(daemon, root=root) for daemon in compiled.daemons],
        stores=[_volume(store) if store.kind == "files" else store for store in compiled.stores],
        steps_before_start=steps(compiled.steps_before_start),
        steps_after_start=steps(compiled.steps_after_start),
    )


def _inner_process(process: guest.Process) -> guest.Process:
    """Move a process into the container. The adapter removes its stale socket, since the image may have no `rm`."""
    address = process.ready_address.replace("unix:", f"unix:{CONTAINER_ROOT}", 1)
    return replace(process, root=CONTAINER_ROOT, ready_address=address, prepare_command=[])


def _volume(store: guest.StoreSpec) -> guest.StoreSpec:
    return replace(store, options={**store.options, "path": CONTAINER_ROOT + store.options["path"]})
