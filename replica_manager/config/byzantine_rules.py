"""Validation rules and derived settings of the modes in which servers may lie. Does no I/O."""

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from agreement.pbft.membership import CLIENTS_MAX, OPERATOR, SERVERS_MAX, Membership, Rules, Server
from replica_manager.config.address_plan import CLIENT_PORT, CLIENTS_HOST, PUBLIC_NETWORK
from replica_manager.config.defaults import server_count
from replica_manager.config.findings import Report
from replica_manager.config.member_addresses import framed_address, public_address
from replica_manager.config.positions import KeyPath
from replica_manager.config.schema import ByzantineSection, Config
from replica_manager.protocol.addresses import Address, parse_address
from replica_manager.protocol.modes import PASSIVE_SERVER_MODES, mode_of

REQUEST_BYTES_LIMIT = 7 * 1024 * 1024
"""A batch holds twice as much, and must fit into a frame of 16 MiB."""
LOOPBACK_PROXY_PORT = 7500
POSTGRES_CLIENT = "postgres"
"""The default client of `spare proxy --postgres-listen`, since `spare deploy` starts a proxy as the first one."""
CLIENT_NAME = re.compile(rf"(?!s[0-9]+\Z|{OPERATOR}\Z)[a-z][a-z0-9-]{{0,31}}")
"""A client's name is also that of its key directory."""

MODE: KeyPath = ("cell", "mode")
F: KeyPath = ("cell", "f")
SERVERS: KeyPath = ("cell", "servers")
WEIGHTS: KeyPath = ("byzantine", "weights")
PROXY: KeyPath = ("byzantine", "proxy_address")
EXECUTION: KeyPath = ("byzantine", "execution")
_NOT_STRICT = 'needs a strict service on the record store, but this one has determinism = "best-effort"'
TENTATIVE: KeyPath = ("byzantine", "tentative")
PASSIVE_MODE: KeyPath = ("cell", "passive_mode")
UNUSED_KEYS: Mapping[str, str] = {
    "cell": "max_protocol_version extra_active repair passive_mode",
    "service": "record",
    "drills": "enabled probe_path",
    "updates": "buffer_entries_max buffer_disk_bytes_max applied_timeout_ms backlog_bytes_max",
    "recovery": "resilient_every proving_votes scrub_pause_ms clean_disk_bytes_min clean_disk_updates_max",
    "limits": "lag_requests_max lag_bytes_max client_table_entries_max open_requests_max own_entries_max "
    "connections_max",
    "timeouts": "crash_ms lag_ms fence_ms fence_delay_ms stall_max_ms progress_ms unanswered_ms",
}
"""The keys that only the other modes read, by section."""


class Tolerance(NamedTuple):
    """How many faulty servers a configuration tolerates, whichever they are."""

    safety: int
    """Up to this many, no client gets a wrong reply."""
    liveness: int
    """Up to this many, the cell keeps serving."""
    quorum_weight: int
    total_weight: int

    @property
    def text(self) -> str:
        """The line that `spare cell check` prints."""
        return (
            f"faulty servers tolerated: {self.safety} for safety, {self.liveness} for liveness "
            f"(a quorum weighs {self.quorum_weight} of {self.total_weight})"
        )


def weights_of(config: Config) -> dict[int, int]:
    """Return the weight of every server in the file, by ascending id."""
    ids = sorted(server.id for server in config.server)
    return dict(zip(ids, config.byzantine.weights or [1] * len(ids), strict=True))


def tolerance_of(config: Config) -> Tolerance:
    """Return what the servers and weights in the file tolerate."""
    f, weights = config.cell.f, weights_of(config)
    servers = tuple(Server(server, b"", weight) for server, weight in weights.items())
    membership = Membership(0, b"", f, servers, (), b"", Rules(0, 0, 0, has_passive_servers=False))
    membership = membership.with_enrolments({}) if config.cell.has_tpms else membership
    return Tolerance(f, min(f, membership.faults_for_liveness), membership.progress_weight, sum(weights.values()))


def remote_client(name: str) -> str:
    """Return a client's name in the other cell of a pair, whose own proxy may already use the same name."""
    return f"{name}-remote"


def is_remote_client(name: str) -> bool:
    """Return whether `remote_client` gives such a name. A cell file need not list it."""
    return name.endswith(remote_client(""))


def listed_clients(config: Config, names: Iterable[str]) -> set[str]:
    """Return those clients of a membership that are compared with the cell file."""
    return {name for name in names if name in config.byzantine.clients or not is_remote_client(name)}


def client_port(config: Config, server_id: int) -> Address:
    """Return the address at which a server accepts voting clients. Servers open no HTTP port in these modes."""
    return framed_address(config, server_id) or public_address(config, server_id)


def proxy_address(config: Config) -> tuple[Address, bool]:
    """Return where a one-machine cell's proxy or gateway listens, and whether that is in the clients' namespace."""
    published = [server.publish for server in config.server if server.publish and config.cell.is_byzantine]
    if given := config.gateway.address or config.byzantine.proxy_address or next(iter(published), ""):
        return parse_address(given), False
    if config.cell.network == "namespaces":
        return Address(f"{PUBLIC_NETWORK}.{CLIENTS_HOST}", CLIENT_PORT), True
    return Address("127.0.0.1", LOOPBACK_PROXY_PORT), False


def started_proxy_address(config: Config) -> Address | None:
    """Return where the proxy listens that starts with the cell. On hosts, the operator or the front decides."""
    return proxy_address(config)[0] if config.cell.kind == "one-machine" else None


def check_byzantine(config: Config, report: Report) -> None:
    """Report settings that contradict the mode, or that it does not read."""
    if config.byzantine.execution == "selective":
        _check_selective(config, report)
    if not config.cell.is_byzantine:
        unset = ByzantineSection(execution=config.byzantine.execution)
        given = {SERVERS: bool(config.cell.servers), ("byzantine",): config.byzantine != unset}
        for path in filter(given.get, given):
            report.error(path, 'applies only to mode = "pbft" and mode = "rebft"', "remove it", uses=(MODE,))
        return
    _refuse_witnesses(config, report)
    if config.cell.has_tpms:
        _check_tpm_mode(config, report)
    _check_servers(config, report)
    _check_clients(config, report)
    _check_proxy(config, report)
    _check_unused(config, report)
    if config.byzantine.tentative:
        _check_tentative(config, report)


def _check_selective(config: Config, report: Report) -> None:
    service, reads = config.service, ("service", "unordered_reads")
    if config.cell.mode != "pbft":
        message = f'selective execution needs mode = "pbft", but the mode is "{config.cell.mode}"'
        report.error(EXECUTION, message, "remove this key, or change the mode", uses=(MODE,))
    elif service.determinism != "strict":
        message = f"selective execution {_NOT_STRICT}"
        hint = "remove this key; a wrapped service cannot say which data a request touches"
        report.error(EXECUTION, message, hint, uses=(("service", "determinism"),))
    elif service.listen == "http":
        message = 'selective execution needs a label at the end of each request, which listen = "http" has no place for'
        report.error(EXECUTION, message, 'remove this key, or write listen = "framed"', uses=(("service", "listen"),))
    elif service.unordered_reads and report.is_given(reads):
        report.warning(reads, "has no effect: selective execution orders all reads", "remove this key")


def _check_tentative(config: Config, report: Report) -> None:
    service = config.service
    if config.byzantine.execution == "selective":
        message = "tentative execution needs the results of a quorum, but with selective execution only f + 1 execute"
        report.error(TENTATIVE, message, "remove this key or `execution`", uses=(EXECUTION,))
    elif service.determinism != "strict":
        message = f"tentative execution {_NOT_STRICT}"
        hint = "remove this key; only such a service can try a request, and later repeat it with the same result"
        report.error(TENTATIVE, message, hint, uses=(("service", "determinism"),))


def _check_tpm_mode(config: Config, report: Report) -> None:
    """Refuse what needs a quorum of `2f + 1` servers out of more, and TPMs that cannot work."""
    f, mode, pcrs = config.cell.f, f'mode = "{config.cell.mode}"', config.byzantine.pcrs
    refused: dict[KeyPath, tuple[object, str]] = {
        WEIGHTS: (config.byzantine.weights, "weights, because any f + 1 servers must be able to decide"),
        TENTATIVE: (config.byzantine.tentative, "tentative execution, because an early reply would need all servers"),
        ("service", "determinism"): (
            config.service.determinism != "strict",
            "best-effort determinism, as of wrapped services, because settling a difference would need all servers",
        ),
    }
    for path, (is_set, what) in refused.items():
        if is_set:
            report.error(path, f"{mode} does not support {what}", 'use mode = "pbft" or "rebft"', uses=(MODE,))
            report.taint(path)
    if 0 < config.cell.servers <= 2 * f:
        report.error(SERVERS, f"f = {f} needs at least {2 * f + 1} servers with {mode}", uses=(MODE, F))
        report.taint(SERVERS)
    if len(pcrs) != 2 or pcrs[0] >= pcrs[1]:
        report.error(
            ("byzantine", "pcrs"), "needs two different PCRs in ascending order", "write [12, 13], for example"
        )
    places = [(server.host if config.cell.kind == "hosts" else "", server.tpm) for server in config.server]
    for index, server in enumerate(config.server):
        if server.tpm and places[index] in places[:index]:
            message = f"another server on this host has {server.tpm}, and each server needs a TPM of its own"
            report.error(("server", index, "tpm"), message, uses=(("server", index, "host"),))


def _refuse_witnesses(config: Config, report: Report) -> None:
    """Witnesses and fencing both act on one server's claim that another has crashed."""
    given: dict[KeyPath, bool] = {
        ("cell", "witnesses"): bool(config.cell.witnesses),
        ("witness",): bool(config.witness) and not config.cell.witnesses,
        ("cell", "fencing"): report.is_given(("cell", "fencing")),
    }
    for path in filter(given.get, given):
        message = f'a cell with mode = "{config.cell.mode}" has neither witnesses nor fencing'
        report.error(path, message, "remove it", uses=(MODE,))
        report.taint(path)


def _check_servers(config: Config, report: Report) -> None:
    f, wanted, found, weights = config.cell.f, server_count(config.cell), len(config.server), config.byzantine.weights
    uses = (MODE, F, SERVERS, WEIGHTS)
    if wanted > SERVERS_MAX:
        report.error(F, f"f = {f} needs {wanted} servers; a cell has at most {SERVERS_MAX}", uses=uses)
    elif found != wanted:
        message = f"the cell needs {wanted} [[server]] sections, found {found}"
        hint = f"the number is {mode_of(config.cell.mode, 1).server_count - 1}f + 1 unless [cell] sets `servers`"
        report.error(("server",), message, hint, uses=uses)
    elif weights and len(weights) != found:
        report.error(WEIGHTS, f"{len(weights)} weights for {found} servers", "give one weight per server", uses=uses)
    elif sum(map(bool, weights or [1] * found)) <= f:
        message = f"f = {f} needs more than {f} servers with a weight above 0"
        report.error(WEIGHTS if weights else SERVERS, message, uses=uses)
    elif (tolerance := tolerance_of(config)).liveness < f:
        message = (
            f"the cell stays correct with {f} faulty server{'s' * (f > 1)}, but {tolerance.liveness + 1} can stop it"
        )
        hint = f"use at least {3 * f + 1} servers with equal weights"
        report.warning(WEIGHTS if weights else SERVERS, message, hint, uses=uses)


def _check_clients(config: Config, report: Report) -> None:
    path, clients = ("byzantine", "clients"), config.byzantine.clients
    if not 0 < len(clients) <= CLIENTS_MAX:
        report.error(path, f"a cell has 1 to {CLIENTS_MAX} clients, found {len(clients)}")
        return
    for index, name in enumerate(clients):
        if not CLIENT_NAME.fullmatch(name):
            hint = f"use up to 32 of a-z, 0-9 and hyphens, starting with a letter; `{OPERATOR}` and `sN` are reserved"
            report.error(path, f"{name[:40]!r} is not a valid name for a client", hint)
        elif name in clients[:index]:
            report.error(path, f"the client `{name}` is listed twice", "each process needs its own name and key")


def _check_proxy(config: Config, report: Report) -> None:
    given = config.byzantine.proxy_address
    if given and config.cell.kind == "hosts":
        report.warning(PROXY, "unused: on hosts, run `spare proxy` near the clients", uses=(("cell", "kind"),))
    elif given:
        try:
            parse_address(given)
        except ValueError as error:
            report.error(PROXY, str(error), "write the address as `host:port`")
    published = [index for index, server in enumerate(config.server) if server.publish]
    for index in published if given else published[1:]:
        message = "unused: clients connect to the proxy, which has one address"
        report.warning(("server", index, "publish"), message, "see proxy_address in [byzantine]", uses=(MODE,))


def _check_unused(config: Config, report: Report) -> None:
    unused: list[KeyPath] = [(section, key) for section, keys in UNUSED_KEYS.items() for key in keys.split()]
    if config.cell.mode not in PASSIVE_SERVER_MODES and config.byzantine.execution == "all":
        unused.append(("byzantine", "calm_slots"))
    if config.cell.passive_mode == "stopped":
        unused.remove(PASSIVE_MODE)
        message = f'"stopped" needs mode = "spare", but the mode is "{config.cell.mode}"'
        report.error(PASSIVE_MODE, message, "remove this key", uses=(MODE,))
    for path in filter(report.is_given, unused):
        report.warning(path, f'has no effect with mode = "{config.cell.mode}"', "remove this key", uses=(MODE,))
    if config.limits.request_bytes_max > REQUEST_BYTES_LIMIT:
        message = f'requests above {REQUEST_BYTES_LIMIT} bytes are refused with mode = "{config.cell.mode}"'
        report.warning(("limits", "request_bytes_max"), message, uses=(MODE,))
