"""Validation rules for settings that contradict each other, have no effect, or have a surprising one.

`member_rules` has the rules for servers and witnesses, and `byzantine_rules` those for `pbft` and `rebft`.
"""

import itertools
import os
import re
import shlex
import sys
from collections.abc import Iterator, Sequence
from ipaddress import ip_network

from images.typed_text import hidden_character
from replica_manager.config.backup_rules import check_backup
from replica_manager.config.findings import Report
from replica_manager.config.positions import KeyPath
from replica_manager.config.schema import Config
from replica_manager.protocol.modes import mode_of
from replica_manager.protocol.version import FLOOR_VERSION

FRAME_HEADER_BYTES = 4096
"""Allowance for the fixed fields of a frame. It is generous, so that a format change cannot invalidate a file."""
ELECTION_HEARTBEATS = 3
"""Heartbeats that should fit into an election timeout, so that one lost heartbeat does not cause an election."""
REQUEST_BYTES_LIMIT = 256 * 1024 * 1024
"""Upper bound of `request_bytes_max`.

A checkpoint of the cell state may contain one incomplete request per server, and a domain holds a request in memory.
"""
STATE_DISK_MIB_MIN = 16
"""A smaller file system has little space beyond its journal."""

DRIVER: KeyPath = ("hypervisor", "driver")
ISOLATION: KeyPath = ("hypervisor", "isolation")
FENCING: KeyPath = ("cell", "fencing")
KIND: KeyPath = ("cell", "kind")
MODE: KeyPath = ("cell", "mode")
CERTIFICATE: KeyPath = ("http", "tls_certificate")
KEY: KeyPath = ("http", "tls_key")
TRUSTED: KeyPath = ("http", "trusted_proxies")
PASSIVE_REPLICA_KEYS: Sequence[KeyPath] = (
    ("cell", "passive_mode"),
    ("cell", "extra_active"),
    ("cell", "repair"),
    ("updates", "refresh_updates_max"),
    ("updates", "refresh_bytes_max"),
    ("updates", "buffer_entries_max"),
    ("updates", "buffer_bytes_max"),
    ("updates", "buffer_disk_bytes_max"),
    ("updates", "backlog_bytes_max"),
    ("recovery", "interval_s"),
    ("recovery", "updates"),
    ("recovery", "resilient_every"),
)
"""Keys that apply only to cells with passive replicas."""
_VARIABLE = re.compile(r"\$\{?[A-Za-z_]\w*\}?|%[A-Za-z_]{2,}%")


def check_values(config: Config, report: Report) -> None:
    """Report values of the complete configuration `config` that contradict each other."""
    _check_mode(config, report)
    _check_protocol_version(config, report)
    _check_determinism(config, report)
    _check_driver(config, report)
    _check_second_images(config, report)
    _check_network(config, report)
    _check_fencing(config, report)
    _check_fault_injection(config, report)
    _check_host_recovery(config, report)
    _check_approval(config, report)
    _check_state_disk(config, report)
    _check_sizes(config, report)
    _check_times(config, report)
    check_unused(config, report)
    check_request_size(config, report)
    check_http(config, report)
    check_backup(config, report)


def _check_mode(config: Config, report: Report) -> None:
    """Warn about a baseline mode, and reject settings that it ignores, so that measurements are not misread."""
    mode = mode_of(config.cell.mode, config.cell.f)
    if not mode.is_baseline:
        return
    promise = (
        f"each server has one domain, and all {mode.server_count} execute requests"
        if mode.is_voting
        else "each server trusts its own domain, even a faulty one"
    )
    message = f'"{mode.name}" is a baseline for measurements: {promise}; domains are not repaired or recovered in place'
    report.warning(MODE, message, "remove this key for a production cell")
    for path in PASSIVE_REPLICA_KEYS:
        if report.is_given(path):
            message = f'applies to passive replicas, which a cell with mode = "{mode.name}" does not have'
            report.error(path, message, "remove this key", uses=(MODE,))


def _check_protocol_version(config: Config, report: Report) -> None:
    """The schema allows lower values, because the stored settings of a former release may have one."""
    if config.cell.max_protocol_version < FLOOR_VERSION:
        message = f"this release cannot run a cell below protocol version {FLOOR_VERSION}"
        report.error(("cell", "max_protocol_version"), message, f"remove this key, or set it to {FLOOR_VERSION}")


def _check_determinism(config: Config, report: Report) -> None:
    path: KeyPath = ("service", "determinism")
    interval: KeyPath = ("recovery", "dissent_interval_s")
    if config.service.determinism != "best-effort":
        if report.is_given(interval) and not config.cell.is_byzantine:
            report.warning(
                interval, 'has no effect without determinism = "best-effort"', "remove this key", uses=(path,)
            )
    elif mode_of(config.cell.mode, config.cell.f).is_baseline:
        report.error(path, '"best-effort" needs mode = "spare"', 'set determinism = "strict"', uses=(MODE,))


def _check_second_images(config: Config, report: Report) -> None:
    command = config.service.command if config.hypervisor.driver == "subprocess" else []
    for index, server in enumerate(config.server):
        if not server.second_image:
            continue
        path: KeyPath = ("server", index, "second_image")
        if config.cell.mode != "spare":
            message = f'with mode = "{config.cell.mode}", a server has only one domain'
            report.error(path, message, "remove the key, and give each server its own `image`", uses=(MODE,))
        elif not server.image:
            report.error(path, "the server has no first image", "set `image` here or in [service]")
        elif command and not any("{program}" in word for word in command):
            message = "the command does not contain {program}, so both domains would run the same program"
            report.error(path, message, "use {program} in [service] command", uses=(("service", "command"),))


def _check_driver(config: Config, report: Report) -> None:
    if config.hypervisor.driver == "subprocess":
        _check_subprocess(config, report)
        return
    if config.hypervisor.driver == "lxc":
        _check_containers(config, report)
    image: KeyPath = ("service", "image")
    for index, server in enumerate(config.server):
        if not server.image:
            path = ("server", index, "image") if report.is_given(("server", index, "image")) else image
            report.error(
                path,
                "no image for the domains",
                'set one in [service], for example image = "key-value"',
                uses=(DRIVER,),
            )
            break
    if config.hypervisor.isolation == "none":
        report.error(
            ISOLATION,
            'isolation = "none" is valid only with driver = "subprocess"',
            "remove this key for virtual machines and containers",
            uses=(DRIVER,),
        )
    if config.service.command:
        report.warning(("service", "command"), "unused: domains run the command of their image", uses=(DRIVER,))


def _check_containers(config: Config, report: Report) -> None:
    report.warning(
        DRIVER,
        "containers share the kernel of their host: a domain that exploits a kernel flaw controls the server",
        'use containers for measurements at native speed; set driver = "libvirt" if domains may be compromised',
    )
    if report.is_given(ISOLATION) and config.hypervisor.isolation == "vm":
        report.error(
            ISOLATION, "containers do not provide the isolation of virtual machines", "remove this key", uses=(DRIVER,)
        )
    if config.hypervisor.uri or any(server.uri for server in config.server):
        report.warning(("hypervisor", "uri"), "unused: every server starts its own libvirtd", uses=(DRIVER,))
    if report.is_given(("hypervisor", "acceleration")):
        report.warning(("hypervisor", "acceleration"), "unused: containers always run at native speed", uses=(DRIVER,))


def _check_subprocess(config: Config, report: Report) -> None:
    if config.hypervisor.isolation != "none":
        report.error(
            ISOLATION,
            "subprocess domains are not isolated from the replica manager or from each other",
            'set isolation = "none" to accept that; for development and benchmarks only',
            uses=(DRIVER,),
        )
    command = config.service.command
    if not command and not all(server.image for server in config.server):
        report.error(
            ("service", "command"),
            'driver = "subprocess" needs the command of the wrapper, or an image',
            'for example command = ["python3", "-m", "exec_wrapper", "--link", "unix:{channel}", "my_service"]',
            uses=(DRIVER,),
        )
    elif command and config.service.image and not any("{program}" in word for word in command):
        report.error(
            ("service", "image"),
            "the command does not contain {program}, the directory of the program image",
            'write for example command = ["python3", "{program}/main.py", "{channel}"], or remove `image`',
            uses=(("service", "command"),),
        )
    elif command and not any("{channel}" in word for word in command):
        report.error(
            ("service", "command"),
            "the command does not contain {channel}, the socket on which the wrapper must listen",
            'add "--link", "unix:{channel}"',
            uses=(DRIVER,),
        )
    if any(server.uri for server in config.server):
        report.warning(("hypervisor", "uri"), "unused: subprocess domains do not use libvirt", uses=(DRIVER,))


def _check_network(config: Config, report: Report) -> None:
    if config.cell.kind != "hosts":
        return
    if report.is_given(("cell", "network")):
        report.warning(("cell", "network"), "unused: hosts have their own networks", uses=(KIND,))
    if report.is_given(("cell", "restart")):
        hint = "use Restart= in the systemd unit"
        report.warning(("cell", "restart"), "unused: only one-machine cells have a supervisor", hint, uses=(KIND,))


def _check_fencing(config: Config, report: Report) -> None:
    if config.cell.witnesses != 0 or config.cell.is_byzantine:
        return
    if config.cell.fencing == "none":
        report.warning(
            FENCING,
            "with witnesses = 0 and no fencing, a network partition splits the cell and both halves answer clients",
            "use witnesses = f, or a fencing command",
            uses=(("cell", "witnesses"),),
        )
    elif config.cell.fencing == "local":
        if config.cell.kind == "hosts":
            report.error(
                FENCING,
                '"local" kills processes on this machine; it cannot fence another host',
                "set a command that powers a server off, or use witnesses = f",
                uses=(("cell", "witnesses"), KIND),
            )
    else:
        _check_fencing_command(config.cell.fencing, report)


def _check_fencing_command(command: str, report: Report) -> None:
    try:
        if not shlex.split(command):
            report.error(FENCING, "the fencing command is empty", "set a command, `local` or `none`")
    except ValueError as error:
        report.error(FENCING, f"{command!r} is not a valid command: {error}")


def _check_host_recovery(config: Config, report: Report) -> None:
    command = ("recovery", "host_command")
    if config.recovery.host_command and not (config.cell.is_byzantine and config.cell.kind == "hosts"):
        message = 'host recovery needs kind = "hosts", and a mode whose servers may lie, such as "pbft"'
        report.error(command, message, "remove this key", uses=(("cell", "mode"), KIND))
    if problem := _unusable("".join(config.recovery.host_command)):
        report.error(command, problem)
    if config.recovery.host_interval_s and not config.recovery.host_command:
        message, hint = "needs `host_command` in [recovery]", "add that key, or remove this one"
        report.error(("recovery", "host_interval_s"), message, hint, uses=(command,))


def _check_fault_injection(config: Config, report: Report) -> None:
    if config.fault_injection and config.cell.kind != "one-machine":
        report.error(("fault_injection",), "fault injection is allowed only in one-machine cells", uses=(KIND,))


def _check_approval(config: Config, report: Report) -> None:
    if config.approval.public_key and config.hypervisor.driver == "subprocess":
        path: KeyPath = ("approval", "public_key")
        report.error(path, 'image approval is not supported with driver = "subprocess"', uses=(DRIVER,))


def _check_state_disk(config: Config, report: Report) -> None:
    path: KeyPath = ("cell", "state_disk_mib")
    size_mib = config.cell.state_disk_mib
    if size_mib and not config.fault_injection:
        report.error(
            path,
            "separate state disks are for disk failure tests and need fault injection",
            "put `fault_injection = true` at the top of the file, or remove this key",
            uses=(("fault_injection",),),
        )
    if 0 < size_mib < STATE_DISK_MIB_MIN:
        report.error(path, f"{size_mib} MiB is too small for a file system", f"set at least {STATE_DISK_MIB_MIN}, or 0")


def _check_sizes(config: Config, report: Report) -> None:
    limits, updates = config.limits, config.updates
    frame: KeyPath = ("limits", "frame_bytes_max")
    is_stopped = config.cell.passive_mode == "stopped"  # A refresh then takes as many frames as it needs.
    for path, value in (
        (("limits", "request_bytes_max"), limits.request_bytes_max),
        (("limits", "state_part_bytes_max"), limits.state_part_bytes_max),
        (("updates", "refresh_bytes_max"), 0 if is_stopped else updates.refresh_bytes_max),
    ):
        if value + FRAME_HEADER_BYTES > limits.frame_bytes_max:
            report.error(
                path,
                f"{value} bytes plus a header of {FRAME_HEADER_BYTES} bytes do not fit into frame_bytes_max = "
                f"{limits.frame_bytes_max}",
                uses=(frame,),
            )
    _at_most(config, report, ("updates", "refresh_bytes_max"), ("updates", "buffer_bytes_max"))
    _at_most(config, report, ("updates", "refresh_updates_max"), ("updates", "buffer_entries_max"))
    _at_most(config, report, ("limits", "open_requests_max"), ("updates", "buffer_entries_max"))
    if updates.buffer_bytes_max < limits.frame_bytes_max:
        report.error(
            ("updates", "buffer_bytes_max"),
            f"{updates.buffer_bytes_max} bytes cannot hold one update of frame_bytes_max = {limits.frame_bytes_max}",
            uses=(frame,),
        )


def _check_times(config: Config, report: Report) -> None:
    times = config.timeouts
    heartbeat, election = times.heartbeat_ms, times.election_ms
    path: KeyPath = ("timeouts", "heartbeat_ms")
    if 2 * heartbeat > election:
        report.error(
            path,
            f"{heartbeat} ms is more than half of election_ms = {election}: one late heartbeat would change the leader",
            uses=(("timeouts", "election_ms"),),
        )
    elif heartbeat * ELECTION_HEARTBEATS > election:
        report.warning(
            path,
            f"fewer than {ELECTION_HEARTBEATS} heartbeats of {heartbeat} ms fit into election_ms = {election}:"
            " one lost message may change the leader",
            uses=(("timeouts", "election_ms"),),
        )
    if config.cell.is_byzantine:
        return
    if election >= times.crash_ms:
        report.error(
            ("timeouts", "election_ms"),
            f"{election} ms is not below crash_ms = {times.crash_ms}: a leader must be elected before it can "
            "declare a crash",
            uses=(("timeouts", "crash_ms"),),
        )
    _at_most(config, report, ("timeouts", "stall_start_ms"), ("timeouts", "stall_max_ms"))


def _at_most(config: Config, report: Report, path: tuple[str, str], bound_path: tuple[str, str]) -> None:
    value, bound = (getattr(getattr(config, section), key) for section, key in (path, bound_path))
    if value > bound:
        report.error(path, f"{value} is more than {bound_path[-1]} = {bound}", uses=(bound_path,))


def check_request_size(config: Config, report: Report) -> None:
    """Report a `request_bytes_max` that another limit makes unusable."""
    limits, path = config.limits, ("limits", "request_bytes_max")
    size = limits.request_bytes_max
    if size > REQUEST_BYTES_LIMIT:
        report.error(path, f"{size} bytes exceeds the maximum request size", f"set it to at most {REQUEST_BYTES_LIMIT}")
    elif size > limits.spool_bytes_max:
        message = f"{size} bytes do not fit into spool_bytes_max = {limits.spool_bytes_max}"
        report.error(
            path, message, "raise that limit, or remove it to use the default", uses=(("limits", "spool_bytes_max"),)
        )


def network_problem(text: str) -> str:
    """Return why `text` is not an IP address or network, or an empty string if it is one."""
    try:
        ip_network(text)
    except ValueError as error:
        return f"{error}; write an address such as 10.0.0.5, or a network such as 10.0.0.0/24"
    return ""


def check_http(config: Config, report: Report) -> None:
    """Report values that contradict each other or have no effect."""
    http = config.http
    for problem in filter(None, map(network_problem, http.trusted_proxies)):
        report.error(TRUSTED, problem)
    if bool(http.tls_certificate) != bool(http.tls_key):
        given, missing = (CERTIFICATE, KEY) if http.tls_certificate else (KEY, CERTIFICATE)
        report.error(given, f"needs {missing[-1]}", "both may name the same file", uses=(missing,))
    if http.proxy_protocol and not http.trusted_proxies:
        message = "needs trusted_proxies: only a trusted proxy may supply a client's address"
        report.error(("http", "proxy_protocol"), message, "add the load balancer to trusted_proxies", uses=(TRUSTED,))
    if http.trusted_proxies and not http.forwarded_headers:
        message = "the client addresses that these proxies supply are not passed to the service"
        report.warning(TRUSTED, message, "set forwarded_headers = true", uses=(("http", "forwarded_headers"),))
    for key, bound_path, bound in (
        ("target_bytes_max", ("http", "head_bytes_max"), http.head_bytes_max),
        ("head_bytes_max", ("limits", "request_bytes_max"), config.limits.request_bytes_max),
    ):
        if report.is_given(("http", key)) and getattr(http, key) > bound:
            message = f"has no effect above {bound_path[-1]} = {bound}"
            report.warning(("http", key), message, "raise that limit too", uses=(bound_path,))
    if config.service.listen != "http" and report.is_given(("http",)):
        message = 'applies only to `spare proxy`, because the servers have listen = "framed"'
        report.warning(("http",), message, uses=(("service", "listen"),))


def check_unused(config: Config, report: Report) -> None:
    """Warn about keys that have no effect because of another setting."""
    has_witnesses, is_subprocess = bool(config.cell.witnesses), config.hypervisor.driver == "subprocess"
    cases: tuple[tuple[bool, KeyPath, str, tuple[KeyPath, ...]], ...] = (
        (has_witnesses, ("cell", "witnesses"), "unless witnesses = 0",
         (("cell", "fencing"), ("timeouts", "fence_ms"), ("timeouts", "fence_delay_ms"))),
        (is_subprocess, DRIVER, "on child processes", (("service", "memory_mib"), ("hypervisor", "acceleration"))),
        (is_subprocess and config.service.lanes > 0, DRIVER, "on child processes if `lanes` is set",
         (("service", "vcpus"),)),
        (not config.service.record, ("service", "record"), "without `record` in [service]",
         (("limits", "record_bytes_max"),)),
        (config.cell.kind != "hosts", KIND, "in a one-machine cell",
         (("gateway", "hosts"), ("cell", "slot"), ("resources",), ("standby", "follower_host"))),
        (not config.recovery.host_command, ("recovery", "host_command"), "without `host_command` in [recovery]",
         (("recovery", "host_limit_s"),)),
        (not config.cell.has_tpms, ("cell", "mode"), 'unless mode = "minbft" or "reminbft"',
         (("byzantine", "pcrs"), *(("server", index, "tpm") for index in range(len(config.server))))),
        (not config.alarm.command, ("alarm", "command"), "without `command` in [alarm]",
         (("alarm", "interval_ms"), ("alarm", "limit_ms"))),
    )  # fmt: skip
    for applies, cause, condition, paths in cases:
        for path in paths:
            if applies and report.is_given(path):
                report.warning(path, f"has no effect {condition}", uses=(cause,))


def check_paths(config: Config, report: Report) -> None:
    """Report paths and names that would be taken more literally than intended.

    `config` must have the values as written in the file, before paths are made absolute.
    """
    for path, text in _paths(config):
        if problem := _unusable(text):
            report.error(path, problem)
            report.taint(path)
        elif variable := _VARIABLE.search(text):
            message = f"variables are not expanded: `{variable[0]}` is taken literally"
            report.warning(path, message, "write the path in full; `~/` is the home directory")
        elif os.path.expanduser(text).startswith("~"):
            report.warning(path, f"there is no user `{text[1:].partition('/')[0]}`, so `~` is taken literally")
        else:
            _check_characters(path, text, report)
    for section, key in itertools.product(("server", "witness"), ("host", "rack")):
        for index, member in enumerate(getattr(config, section)):
            _check_characters((section, index, key), getattr(member, key), report)


def _check_characters(path: KeyPath, text: str, report: Report) -> None:
    if hidden := hidden_character(text):
        report.warning(path, f"the name contains the character {hidden}")
    elif text != text.strip():
        report.warning(path, "the name begins or ends with a space")


def _unusable(text: str) -> str:
    try:
        return "a path cannot contain a NUL character" if b"\0" in os.fsencode(text) else ""
    except UnicodeEncodeError:
        return f"the path cannot be written in this locale's encoding, {sys.getfilesystemencoding()}; use LANG=C.UTF-8"


def _paths(config: Config) -> Iterator[tuple[KeyPath, str]]:
    yield ("cell", "state_dir"), config.cell.state_dir
    yield ("cell", "runtime_dir"), config.cell.runtime_dir
    yield ("service", "record"), config.service.record
    yield ("hypervisor", "image_dir"), config.hypervisor.image_dir
    yield ("backup", "directory"), config.backup.directory
    yield ("backup", "repository"), config.backup.repository
    yield ("http", "tls_certificate"), config.http.tls_certificate
    yield ("http", "tls_key"), config.http.tls_key
    for key in ("certificate", "key", "acme_ca_file"):
        yield ("front", key), getattr(config.front, key)
    for index, server in enumerate(config.server):
        for directory in server.storage:
            yield ("server", index, "storage"), directory
