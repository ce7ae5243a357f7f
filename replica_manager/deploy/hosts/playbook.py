"""Runs `ansible-playbook` with the role, and turns its output into progress lines and errors."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO, Any

import msgspec

from replica_manager.config.key_files import member_name
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError, HostsFailed, HostUnreachable, StillAlive
from replica_manager.deploy.hosts.cell_file import Host, sections
from replica_manager.deploy.hosts.controller import PREPARED, PROGRESS_VARIABLE
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.host_lock import lock_descriptors
from replica_manager.deploy.interface import Options
from replica_manager.system.locks import locked

ANSIBLE = Path(__file__).parent / "ansible"
LOG_FILE = "deploy.log"
POLL_S = 0.2
Report = Callable[[str], None]
_Hosts = Mapping[str, tuple[str, Host]]
"""By name in the inventory: the host's name in the cell file, and its SSH destination."""
_SSH_ARGUMENTS = (
    # Several hosts cannot share one terminal for prompts, so an unknown host key is an error.
    *("-o", "BatchMode=yes", "-o", "ControlMaster=auto", "-o", "ControlPersist=30s"),
    *("-o", "ServerAliveInterval=10", "-o", "ServerAliveCountMax=6"),
    # Otherwise a host could add keys of its intruder to `known_hosts`, even while `host_command` replaces them.
    *("-o", "UpdateHostKeys=no"),
)


def run_role(config: Config, request: Request, options: Options, report: Report) -> bool:
    """Apply the role to the hosts in `config`. Return whether its plan had any step.

    Raises:
        DeployError: Ansible is missing, another deployment is running, or the role failed.
        StillAlive: with `may_be_alive`, the role has only prepared the new host.
    """
    values = {**msgspec.structs.asdict(request), "command": [sys.executable, "-m", "replica_manager"]}
    del values["dry_run"]
    # Each host is named after a member: Ansible gives colons and the name `localhost` special meanings.
    members = {section.host: (member_name(member), section) for member, section in sections(config).items()}
    hosts = {alias: (name, Host.of(section)) for name, (alias, section) in members.items()}
    if request.action == "renew":
        hosts = {request.member: hosts[request.member]}
    progress = _play("site.yml", hosts, values, request, options, report)
    if request.may_be_alive and progress.answer == PREPARED:
        raise StillAlive(f"{request.member} still runs on its former host", "retire it there")
    return progress.has_steps


def run_gateway_tasks(
    host: Host, layout: Mapping[str, Any], files: str, request: Request, options: Options, report: Report
) -> tuple[bool, object]:
    """Bring the gateway on `host` to the state in `layout`; raises as `run_role`.

    Return whether that took a step, and the host's last answer.
    """
    values = {"gateway": dict(layout), "gateway_files": files}
    progress = _play("gateway.yml", {"gateway": (host.name, host)}, values, request, options, report)
    return progress.has_lines, progress.answer


def run_certificate_tasks(
    host: Host, layout: Mapping[str, Any], files: str, request: Request, options: Options, report: Report
) -> tuple[bool, object]:
    """Act on the site's certificate on `host` as `layout` says; returns and raises as `run_gateway_tasks`."""
    values = {"certificate": dict(layout), "certificate_files": files}
    progress = _play("certificate.yml", {"front": (host.name, host)}, values, request, options, report)
    return progress.has_lines, progress.answer


def run_removal(
    hosts: Mapping[str, Host], layouts: Mapping[str, Any], request: Request, options: Options, report: Report
) -> bool:
    """Remove a cell from `hosts`, as their `layouts` say. Return whether that took a step; raises as `run_role`."""
    targets = {f"host-{number}": pair for number, pair in enumerate(hosts.items())}
    values = {"removals": {alias: layouts[name] for alias, (name, _) in targets.items()}}
    return _play("removal.yml", targets, values, request, options, report).has_lines


def run_archiver_tasks(
    hosts: list[Host], layout: Mapping[str, Any], files: str, request: Request, options: Options, report: Report
) -> bool:
    """Bring the archivers to the state in `layout`. Return whether that took a step; raises as `run_role`."""
    values = {"archiver": dict(layout), "archiver_files": files}
    targets = {f"server-{number}": (host.name, host) for number, host in enumerate(hosts)}
    return _play("archiver.yml", targets, values, request, options, report).has_lines


def run_record_tasks(
    hosts: list[Host], file: Path, text: str, request: Request, options: Options, report: Report
) -> None:
    """Write the records of a pair to `file` on each host that can be reached; raises as `run_role`."""
    targets = {f"server-{number}": (host.name, host) for number, host in enumerate(hosts)}
    _play("records.yml", targets, {"role_file": str(file), "records": text}, request, options, report)


def run_former_host_tasks(
    host: Host, layout: Mapping[str, Any], request: Request, options: Options, report: Report
) -> None:
    """Take a member's keys from the `host` that it has left; raises as `run_role`."""
    _play("former_host.yml", {"former": (host.name, host)}, {"former": dict(layout)}, request, options, report)


def run_recovery_task(
    host: Host, task: Mapping[str, Any], request: Request, options: Options, report: Report
) -> object:
    """Take one step of the recovery of `host`, and return its answer; raises as `run_role`."""
    return _play(
        "recovery.yml", {"server": (host.name, host)}, {"recovery": dict(task)}, request, options, report
    ).answer


def _play(
    playbook: str, hosts: _Hosts, values: Mapping[str, Any], request: Request, options: Options, report: Report
) -> _Progress:
    """Run a playbook with the variables `values`, report its progress, and raise `DeployError` if it fails."""
    program = shutil.which("ansible-playbook", path=os.pathsep.join([*os.get_exec_path(), sys.prefix + "/bin"]))
    if program is None:
        raise DeployError("ansible-playbook is not installed", "run `apt-get install ansible-core openssh-client`")
    directory = Path(request.cell_file).parent
    busy = DeployError(f"another deployment from {directory} is running", "wait until it ends")
    with (
        locked(directory, os.O_DIRECTORY, refusal=busy) as lock,
        tempfile.TemporaryDirectory(prefix="spare-") as temporary,
    ):
        scratch = Path(temporary)
        command = [program, "-v", *_arguments(hosts, values, request, options, scratch), str(ANSIBLE / playbook)]
        log = scratch / LOG_FILE if request.dry_run else _log_in(directory, is_new=playbook == "site.yml")
        progress = _Progress({alias: name for alias, (name, _) in hosts.items()}, report, request.dry_run)
        (scratch / "progress").touch()
        with log.open("ab") as output, (scratch / "progress").open("rb") as events:
            # Ansible inherits the locks, so they are held even if this process is killed.
            locks = [lock, *lock_descriptors()]
            streams: Any = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output, "pass_fds": locks}
            process = subprocess.Popen(command, env=_environment(options, scratch), **streams)
            progress.follow(process, events)
        if process.returncode:
            raise progress.error(log)
    return progress


def _log_in(directory: Path, *, is_new: bool) -> Path:
    log = directory / LOG_FILE
    if is_new and log.exists():
        log.replace(f"{log}.1")
    log.touch(mode=0o600)
    return log


def _arguments(
    targets: _Hosts, values: Mapping[str, Any], request: Request, options: Options, scratch: Path
) -> list[str]:
    hosts = {}
    for alias, (name, target) in targets.items():
        hosts[alias] = {"spare_host": name, "ansible_host": target.name}
        if user := options.ssh_user or target.user:
            hosts[alias]["ansible_user"] = user
    variables = {f"spare_{key}": _literal(value) for key, value in values.items()}
    variables["ansible_python_interpreter"] = "/usr/bin/python3"
    (scratch / "inventory.json").write_text(json.dumps({"all": {"hosts": hosts}}))
    (scratch / "variables.json").write_text(json.dumps(variables))
    (scratch / "ansible.cfg").write_text("[defaults]\n")
    flags = ["--check"] if request.dry_run else []
    if options.asks_sudo_password:
        flags.append("--ask-become-pass")
    return ["-i", f"{scratch}/inventory.json", "-e", f"@{scratch}/variables.json", f"--forks={len(hosts)}", *flags]


def _literal(value: Any) -> Any:
    """Keep Ansible from evaluating templates in a path or in the cell file."""
    if isinstance(value, dict):
        return {key: _literal(item) for key, item in value.items()}
    if isinstance(value, list):
        return [*map(_literal, value)]
    return {"__ansible_unsafe": value} if isinstance(value, str) and value else value


def _environment(options: Options, scratch: Path) -> dict[str, str]:
    """Ignore the user's Ansible settings, which could turn host key checks off or change the order of tasks."""
    ssh = [*_SSH_ARGUMENTS, *(("-F", str(options.ssh_config.resolve())) if options.ssh_config else ())]
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith("ANSIBLE_")},
        "ANSIBLE_CONFIG": str(scratch / "ansible.cfg"),
        "ANSIBLE_HOME": str(scratch),
        "ANSIBLE_LOCAL_TEMP": str(scratch / "tmp"),
        "ANSIBLE_SSH_CONTROL_PATH_DIR": str(scratch),
        "ANSIBLE_SSH_ARGS": shlex.join(ssh),
        # Otherwise a host could answer any task with a fact `spare_host`, and be sent the keys of that host.
        "ANSIBLE_INJECT_FACT_VARS": "false",
        "ANSIBLE_PIPELINING": "true",
        "ANSIBLE_TIMEOUT": "30",
        "ANSIBLE_NOCOLOR": "true",
        "ANSIBLE_DISPLAY_SKIPPED_HOSTS": "false",
        "LC_ALL": "C.UTF-8",
        "PYTHONUNBUFFERED": "1",
        PROGRESS_VARIABLE: str(scratch / "progress"),
    }


class _Progress:
    """Reads what the controller and the callback plug-in report."""

    def __init__(self, names: Mapping[str, str], report: Report, is_dry_run: bool) -> None:
        self._names, self._report, self._is_dry_run = names, report, is_dry_run
        self._shown: dict[str, str] = {}
        self._notes: list[str] = []
        self._failures: list[dict[str, Any]] = []
        self.has_steps = False
        self.answer: object = None

    @property
    def has_lines(self) -> bool:
        """Whether a task has reported progress."""
        return bool(self._shown)

    def follow(self, process: subprocess.Popen[bytes], events: IO[bytes]) -> None:
        """Report until Ansible exits."""
        pending = b""
        try:
            while True:
                has_ended = process.poll() is not None
                *lines, pending = (pending + events.read()).split(b"\n")
                for line in lines:
                    self._take(json.loads(line))
                # After a failure, the other hosts would wait in vain until the time limit.
                if has_ended or any(failure.get("is_waiting") for failure in self._failures):
                    return
                time.sleep(POLL_S)
        finally:
            _end(process)

    def _take(self, event: dict[str, Any]) -> None:
        host = self._names.get(event.get("host", ""), "")
        prefix = f"{host}: " if host else ""
        if "error" in event:
            self._failures.append({**event, "error": prefix + event["error"].strip()})
        elif "answer" in event:
            self.answer = event["answer"]
        elif "steps" in event:
            self._show_plan(event)
        elif event.get("is_repeated") or self._shown.get(host) != event["line"]:
            self._shown[host] = event["line"]
            self._report(prefix + event["line"])

    def _show_plan(self, event: dict[str, Any]) -> None:
        steps = [*event["steps"], "wait until the cell serves"] if event["goal"] == "serving" else event["steps"]
        if steps and not self.has_steps:
            self._report("\n".join(["plan:", *(f"- {step}" for step in steps)]))
        for note in event["notes"]:
            if note not in self._notes:  # a run plans again after it has stopped the cell
                self._report(f"note: {note}")
        self._notes = event["notes"]
        self.has_steps = self.has_steps or bool(steps)

    def error(self, log: Path) -> DeployError:
        """Return the error for a playbook that failed."""
        last = "\n".join(log.read_text(errors="replace").strip().splitlines()[-5:])
        message = "\n".join(failure["error"] for failure in self._failures) or f"ansible-playbook failed:\n{last}"
        hints = [self._failures[0]["hint"]] if self._failures and self._failures[0]["hint"] else []
        if not self._is_dry_run and (self.has_steps or not self._failures):
            hints.append(f"The same command resumes. The full log is {log}")
        hosts = {self._names.get(failure.get("host", ""), "") for failure in self._failures}
        is_unreachable = bool(self._failures) and all(failure.get("is_unreachable") for failure in self._failures)
        return (HostUnreachable if is_unreachable else HostsFailed)(message, "\n".join(hints), sorted(hosts - {""}))


def _end(process: subprocess.Popen[bytes]) -> None:
    """End Ansible. On SIGINT, unlike SIGTERM, every release of it also ends its workers."""
    if process.poll() is None:
        process.send_signal(signal.SIGINT)
        try:
            process.wait(30)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
