"""Proves that a state file loads: a fresh instance of the service takes it, and must return the same snapshot.

The instance runs on this machine, outside the cell, as the cell's command or from the cell's image.
"""

import asyncio
import contextlib
import os
import socket
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, Literal, NamedTuple

lazy from msgspec.structs import replace

from exec_wrapper.protocol.wire import StatePart
from images.errors import ImageError
from replica_manager.admin.commands import order
from replica_manager.admin.fault_model import fault_model
from replica_manager.config.schema import Config
from replica_manager.hypervisor.boot_image import boot_image, image_name, program_image, runs_command
from replica_manager.hypervisor.command import with_program, wrapper_environment
from replica_manager.hypervisor.console import last_words
from replica_manager.hypervisor.interface import DomainSpec, HypervisorError
from replica_manager.protocol.control_errors import ControlError
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.identifiers import domain_id
from replica_manager.protocol.state_digest import StateOrderError, StateReader
from replica_manager.records.processes import Reporter
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.records.state_files.state_file import IMPORT_POINT, StateFile
from replica_manager.services.errors import InstanceFailed, ServiceError
from replica_manager.services.wrapper_client import WrapperClient
from replica_manager.system.scratch import disposable_directory
lazy from images.catalog import Catalog
lazy from replica_manager.admin.local_catalog import local_catalog
lazy from replica_manager.hypervisor.subprocess_driver import SubprocessHypervisor
lazy from replica_manager.services.instance import Instance

START_TIMEOUT_S: Final = 600.0
"""The limit for each answer of the instance, to which the time for the state's size is added."""
LOAD_BYTES_PER_S_MIN: Final = 100_000
_GENERATION_MIN: Final = 10**12
"""A command may derive a path from `{domain}`, so the instance has a generation that no domain of a cell reaches."""


class NoInstance(ControlError):
    """Raised when no instance of the service can be started on this machine."""


class Trial(NamedTuple):
    """The result of an attempt to load a state file."""

    result: Literal["verified", "failed", "untried"]
    """`untried`: no instance could be started, so nothing is known about the file."""
    reason: str = ""

    @property
    def text(self) -> str:
        """What is known about an intact file, for operators."""
        if self.result == "verified":
            return "verified: a fresh instance loaded it and gave the same digest"
        if self.result == "failed":
            return f"its checksums are correct, but it does not load: {self.reason}"
        return f"its checksums are correct, but it was not loaded: {self.reason}"

    @property
    def document(self) -> dict[str, object]:
        """The keys that JSON output has about a trial."""
        return {"verified": self.result == "verified", "load": self.result, "load_problem": self.reason or None}


def try_loading(config: Config, path: Path, report: Reporter, *, may_load: bool = True) -> Trial:
    """Check the checksums of the state file `path`, and with `may_load`, load it into a fresh instance of the service.

    Raises:
        StateFileError, OSError: the file is damaged or cannot be read.
    """
    with OpenStateFile(path) as file, contextlib.ExitStack() as stack:
        state = file.verify()
        if not may_load:
            return Trial("untried", "--no-load was given")
        report(f"loading {path.name} into a fresh instance")
        try:
            wrapper = stack.enter_context(fresh_instance(config, state))
        except NoInstance as error:
            return Trial("untried", str(error))
        try:
            require_loads(wrapper, state)
        except InstanceFailed as error:
            return Trial("failed", _one_line(error))
        return Trial("verified")


@contextlib.contextmanager
def fresh_instance(config: Config, state: StateFile, image: str | None = None) -> Iterator[WrapperClient]:
    """Run an empty instance of the service that can take `state`; by default from the image that the cell runs.

    Raises:
        NoInstance: it does not start on this machine.
    """
    here = _with_local_catalog(config)
    fresh = _fresh_command if runs_command(config) else _fresh_image
    with contextlib.ExitStack() as stack:
        try:
            wrapper = stack.enter_context(fresh(here, state, _image_name(config) if image is None else image))
        except (ServiceError, ImageError, HypervisorError, OSError) as error:
            raise NoInstance(f"no instance of the service starts here: {_one_line(error)}") from error
        yield wrapper


def require_loads(wrapper: WrapperClient, state: StateFile) -> None:
    """Replace the state of an instance as an import does, and compare its snapshot with the file.

    Raises:
        InstanceFailed: the instance did not load the state, or its snapshot differs.
    """
    head, hello = state.head, wrapper.hello
    if (head.service or hello.service) != hello.service or hello.state_format < head.state_format:
        raise InstanceFailed(
            f"The state belongs to {head.service or 'a service'} with state format {head.state_format}, but the"
            f" instance runs {hello.service} with state format {hello.state_format}."
        )
    wrapper.set_state(IMPORT_POINT, map(state.part, range(state.part_count)), head.state_format)
    reader = StateReader(IMPORT_POINT)
    try:
        for index, data in enumerate(wrapper.take_state(head.state_format)):
            reader.take(StatePart(IMPORT_POINT, index, False, data))
    except StateOrderError as error:
        raise InstanceFailed("The snapshot of the loaded state does not end.") from error
    if reader.content_digest != state.content_digest:
        found, wanted = reader.content_digest.hex(), state.content_digest.hex()
        raise InstanceFailed(f"The loaded state has the digest {found} instead of {wanted}.")


def running_images(config: Config) -> list[str]:
    """Return the images that the cell's domains run.

    Raises:
        ControlError: the cell does not answer.
    """
    if fault_model(config.cell).liars_max:  # one server must not choose what this machine runs
        return [config.service.image]
    domains = [domain for domain in order(config, Control.status()).domains if domain.role != "retired"]
    return sorted({domain.image for domain in domains if domain.image}) or [config.service.image]


def image_ids(config: Config, names: Iterable[str]) -> set[str]:
    """Return the `NAME-DIGEST` of each of these images that this machine's catalog can name."""
    found = set()
    for name in filter(None, names):
        with contextlib.suppress(ImageError, OSError):
            found.add(image_name(_with_local_catalog(config), config.server[0].id, name))
    return found


def _with_local_catalog(config: Config) -> Config:
    return replace(config, hypervisor=replace(config.hypervisor, image_dir=str(local_catalog(config).directory)))


def _image_name(config: Config) -> str:
    """Prefer the running image: the configured name may already stand for the next version of the service."""
    configured = config.server[0].image
    with contextlib.suppress(ControlError):
        return configured and (running_images(config)[0] or configured)
    return configured


@contextlib.contextmanager
def _fresh_image(config: Config, state: StateFile, name: str) -> Iterator[WrapperClient]:
    if os.geteuid() != 0 or not _may_mount():
        raise InstanceFailed(
            "Running an image needs root with CAP_SYS_ADMIN, outside the confinement of the packaged units."
        )
    catalog = Catalog(Path(config.hypervisor.image_dir))
    with Instance(catalog, boot_image(config, config.server[0].id, name)) as instance:
        yield instance.start().connect(_timeout_s(state), part_bytes_max=state.head.part_bytes_max)


@contextlib.contextmanager
def _fresh_command(config: Config, state: StateFile, name: str) -> Iterator[WrapperClient]:
    command = config.service.command
    program = program_image(config, name) if name else None
    with disposable_directory("spare-instance-") as scratch, asyncio.Runner() as runner:
        spec = DomainSpec(
            domain_id=domain_id(0, _GENERATION_MIN + os.getpid()),
            image="" if program is None else program.image_id,
            channel_path=Path(scratch, "channel"),
            disk_path=Path(scratch, "disk"),
            console_path=Path(scratch, "console"),
            command=tuple(with_program(command, program)),
            environment=wrapper_environment(command, scratch),
        )
        hypervisor = SubprocessHypervisor(isolation="none", start_timeout_s=START_TIMEOUT_S)
        try:
            runner.run(hypervisor.define(spec))
            runner.run(hypervisor.start(spec.domain_id))
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(_timeout_s(state))
                connection.connect(str(spec.channel_path))
                yield WrapperClient(
                    connection, part_bytes_max=state.head.part_bytes_max, diagnose=lambda: last_words(spec.console_path)
                )
        finally:
            runner.run(hypervisor.destroy(spec.domain_id))
            runner.run(hypervisor.close())


def _may_mount() -> bool:
    command = ["unshare", "--mount", "true"]
    try:
        return not subprocess.run(command, capture_output=True, check=False, timeout=START_TIMEOUT_S).returncode
    except subprocess.TimeoutExpired as error:
        raise InstanceFailed(f"`unshare --mount` has not ended in {START_TIMEOUT_S:g} s.") from error


def _timeout_s(state: StateFile) -> float:
    return START_TIMEOUT_S + state.byte_count / LOAD_BYTES_PER_S_MIN


def _one_line(error: Exception) -> str:
    """Return an error's message, and for a service that has only exited, its last line of output."""
    last = str(getattr(error, "hint", "")).strip().rpartition("\n")[2]
    is_news = isinstance(error, InstanceFailed) and last.rpartition(": ")[2] not in str(error)
    text = f"{error} {last}" if is_news else str(error)
    return " ".join("".join(char if char.isprintable() else " " for char in text).split())
