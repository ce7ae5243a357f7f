"""Writes the configuration of HAProxy and keepalived for one front host. Pure.

Moving an address breaks its open connections. It therefore moves only after a failure, and never for a change. While a
host's proxy restarts, its HAProxy passes new requests to the HAProxy of another front host.

HAProxy repeats only attempts to connect. It never repeats a request that it has sent.

With PostgreSQL, a proxy holds the locks of its clients, so only the holder of the address may have any. HAProxy then
passes nothing to another host. NFS works the same way, and its proxy learns each client's address from a PROXY header.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_address
from typing import NamedTuple

import msgspec

from replica_manager.config.defaults import may_keep_server
from replica_manager.config.schema import Config, FrontSection
from replica_manager.deploy.hosts.front.certificates import HaproxyLines
from replica_manager.deploy.hosts.names import HostNames
from replica_manager.protocol.addresses import Address, parse_address
from replica_manager.system.tcp import IDLE_S, PROBE_INTERVAL_S, PROBES

LOOPBACK = "127.0.0.1"
HEALTH_PATH = "/.well-known/spare-health"
PEER_KEY = "front-peers.pem"
"""The key and certificate that all front hosts share, and accept from each other."""
KEEPALIVED_USER = "spare-keepalived"
"""The user of `spare-keepalived@.service`. keepalived would drop any check that it had to run as another user."""
_CLAIMS = r"^(forwarded|x[-_]forwarded([-_].*)?|x[-_]real[-_]ip|(x[-_]|true[-_])?client[-_]ip)$"
"""The headers that `intake.forwarding` believes, or removes, as a description of the client."""
_STAMP = "<stamp>"
"""A placeholder for the digest of HAProxy's configuration. See `stamp_of`."""
_REWRITE_BYTES = 4096
_LONGEST = "24d"
"""HAProxy has no longer timeout. A stream may be silent for any time, and the proxy limits every other request."""
_CLIENT_PROBES = (
    "option clitcpka",
    f"clitcpka-idle {IDLE_S}s",
    f"clitcpka-intvl {PROBE_INTERVAL_S}s",
    f"clitcpka-cnt {PROBES}",
)
_NO_STREAMS_FOR_HTTP_1_0 = (
    "# A client with HTTP/1.0 would take a reply without a length for complete, even if it was cut off.",
    "http-request set-var(txn.needs_length) bool(true) if HTTP_1.0 !{ method HEAD }",
    "acl is_whole res.hdr(content-length) -m found",
    "acl is_whole status 204 304",
    (
        "http-response return status 502 content-type text/plain string 'A streamed reply needs HTTP/1.1.'"
        " if { var(txn.needs_length) -m found } !is_whole"
    ),
)


class Ports(NamedTuple):
    """The ports of a front host that browsers do not use."""

    proxy: Address
    admin: Address
    """The proxy's `/healthz` and `/metrics`."""
    vote: Address
    """Where HAProxy tells keepalived whether this host may hold the address."""
    peer: int
    """Where HAProxy accepts requests from the other front hosts."""

    @classmethod
    def of(cls, config: Config) -> Ports:
        """Return the ports in the cell's slot."""
        port, given = HostNames.of(config).port, config.front.admin_address
        admin = parse_address(given) if given else Address(LOOPBACK, port(7380))
        return cls(Address(LOOPBACK, port(7480)), admin, Address(LOOPBACK, port(7481)), port(7443))

    @property
    def health(self) -> Address:
        """The address at which the host itself reaches `admin`."""
        own = {"0.0.0.0": LOOPBACK, "::": "::1"}  # noqa: S104
        return Address(own.get(self.admin.host, self.admin.host), self.admin.port)


class Place(msgspec.Struct, frozen=True):
    """What a front host has reported about itself."""

    address: str
    """Its own IP address for the other front hosts."""
    interface: str = ""
    has_ipv6: bool = False
    runs_proxy: bool = False
    runs_keepalived: bool = False
    holds_address: bool = False
    sees_address: bool = False
    """Whether another machine answers for the floating address. Only a survey finds that out."""

    def __post_init__(self) -> None:
        # Both go into the files of other hosts.
        if "%" in str(ip_address(self.address)) or not re.fullmatch(r"[\w.-]*", self.interface):
            raise ValueError("the address or the interface is invalid")


def host_mark(cell: str, host: str) -> str:
    """Return the body of a host's answer at `HEALTH_PATH`. The answer is public, so it does not name the host."""
    return hashlib.sha256(f"{cell} {host}".encode()).hexdigest()[:12]


def router_id(front: FrontSection) -> int:
    """Return the VRRP router id. The addresses of two cells on one host almost always differ in their last byte."""
    return front.router_id or ip_address(front.address).packed[-1] or 255


def haproxy_file(config: Config, host: str, own: Place, peers: Sequence[str], certificate: HaproxyLines) -> str:
    """Return the configuration of HAProxy on `host`. `peers` has the addresses of the other front hosts.

    The backends `health` and `lately` get no requests. They only check the local proxy: `health` is down after one
    failed check, and `lately` after 15 in a row.
    """
    http, ports = config.http, Ports.of(config)
    mark, has_proxy, has_peer = host_mark(config.cell.name, host), "{ srv_is_up(health/now) }", "{ nbsrv(peers) gt 0 }"
    is_tcp = config.front.postgresql_port or config.front.nfs_port
    key = f'"${{CREDENTIALS_DIRECTORY}}/{PEER_KEY}"'
    mutual_tls = f"ssl crt {key} ca-file {key} verify required ssl-min-ver TLSv1.3"
    has_streams = may_keep_server(config)
    # Over HTTP/2, HAProxy ends a reply in chunks that was cut off just as it ends a complete one.
    protocols = "http/1.1" if has_streams else "h2,http/1.1"
    sections = {
        "global": [
            *certificate.global_lines,
            f"tune.bufsize {http.head_bytes_max + 2 * _REWRITE_BYTES + 8 * min(http.header_lines_max, 4000)}",
            f"tune.maxrewrite {_REWRITE_BYTES}",
            f"tune.http.maxhdr {max(101, min(http.header_lines_max, 4000) + 8)}",
            "# The default would limit an upload to 64 KiB per round trip.",
            "tune.h2.initial-window-size 1048576",
            # After a reload, the former process has the connections of a pool for as long as they last.
            *([] if is_tcp else ["hard-stop-after 1h"]),
        ],
        "defaults": [
            "mode http",
            "# With one connection per request, no request is sent on a connection that the proxy is closing.",
            "option http-server-close",
            "option idle-close-on-response",
            "retry-on conn-failure",
            "timeout connect 1s",
            "timeout check 3s",
            f"timeout http-request {http.client_timeout_ms}ms",
            f"timeout http-keep-alive {min(http.idle_timeout_ms, 60_000)}ms",
            f"timeout client {max(http.idle_timeout_ms, http.client_timeout_ms)}ms",
            f"timeout client-fin {http.client_timeout_ms}ms",
            f"timeout server {_LONGEST}",
            f"timeout tunnel {_LONGEST}",
            # Without it, the server would not learn that the client of a silent stream has left.
            *(["option abortonclose"] if has_streams else []),
            *_CLIENT_PROBES,
        ],
        "frontend http": [
            _bind(config.front, own, config.front.http_port),
            *_balancer(config),
            *certificate.challenge,
            *_health(mark, has_proxy, has_peer),
            *(() if is_tcp else _redirect(config.front)),
        ],
        "frontend https": [
            f"{_bind(config.front, own, config.front.https_port)} {certificate.bind} alpn {protocols}",
            *_balancer(config),
            *_forwarding(config),
            *(_NO_STREAMS_FOR_HTTP_1_0 if has_streams else ()),
            f"use_backend peers if !{has_proxy} {has_peer}",
            "default_backend proxy",
        ],
        "frontend from-peers": [
            f"bind {_socket(own.address, ports.peer)} transparent {mutual_tls}",
            *_health(mark, has_proxy),
            "default_backend proxy",
        ],
        "frontend vote": [
            f"bind {ports.vote.text}",
            f"http-request return status 200 content-type text/plain string {_STAMP} if {{ path /healthz }}",
            "# If no host is better off, this one keeps the address, and answers with an error.",
            f"http-request return status 503 if !{{ srv_is_up(lately/proxy) }} {has_peer}",
            "http-request return status 200",
        ],
        "backend proxy": [
            "# Without another host, requests wait here for a proxy that restarts.",
            "retries 15",
            f"server proxy {ports.proxy.text}",
        ],
        "backend peers": [
            "option redispatch 1",
            "option srvtcpka",
            "srvtcpka-idle 5s",
            "srvtcpka-intvl 2s",
            "srvtcpka-cnt 3",
            f"option httpchk GET {HEALTH_PATH}",
            f"default-server {mutual_tls} tcp-ut 15s check inter 1s fall 1 rise 1",
            *(f"server {peer.replace(':', '_')} {_socket(peer, ports.peer)}" for peer in peers),
        ],
        "backend health": [
            "option httpchk GET /healthz",
            f"server now {_socket(*ports.health)} check inter 500ms fall 1 rise 1",
        ],
        "backend lately": [
            "# A restart is no reason to move the address, however long the proxy needs for its last requests.",
            "option httpchk GET /healthz",
            'http-check expect rstring \'"state":."serving"|is.stopping\'',
            f"server proxy {_socket(*ports.health)} check inter 1s fall 15 rise 1",
        ],
    }
    if is_tcp:
        sections |= _tcp(config, own, mark, certificate)
    if config.front.nfs_port:
        del sections["frontend https"]
    text = _text("\n    ".join([f"\n{name}", *lines]) for name, lines in sections.items())
    return text.replace(_STAMP, f"file-{hashlib.sha256(text.encode()).hexdigest()[:16]}")


def _tcp(config: Config, own: Place, mark: str, certificate: HaproxyLines) -> dict[str, list[str]]:
    """Return the sections that a front for PostgreSQL or NFS replaces or adds. PostgreSQL's TLS ends in the proxy."""
    front = config.front
    # The proxy believes the header only from a privileged port, because any user of the host can connect to it.
    name, header = ("nfs", f" send-proxy-v2 source {LOOPBACK}:512-1023") if front.nfs_port else ("postgresql", "")
    log = ["log stdout format raw daemon info", "option logasap", 'log-format "connection from %ci port %cp"']
    return {
        "frontend http": [
            _bind(front, own, front.http_port),
            *certificate.challenge,
            *_health(mark, "{ srv_is_up(health/now) }"),
            "default_backend proxy",
        ],
        "backend proxy": ["http-request return status 404"],
        "backend holder": [
            "# Up while this host is the one that answers at the floating address, with any status.",
            f"option httpchk GET {HEALTH_PATH}",
            f"http-check expect string {mark}",
            f"server self {_socket(str(ip_address(front.address)), front.http_port)} check inter 500ms fall 2 rise 1",
        ],
        "defaults tcp": [
            "mode tcp",
            "# HAProxy warns of missing timeouts, but a session may be idle, or wait for a reply, for any time.",
            "timeout connect 1s",
        ],
        f"listen {name}": [
            _bind(front, own, front.nfs_port or front.postgresql_port),
            *(log if front.access_log != "off" else ()),
            "# Frees the locks of a client that has vanished. After a reload, the former process runs no checks, so",
            "# this also ends its connections when the address has moved.",
            "option clitcpka",
            "clitcpka-idle 10s",
            "clitcpka-intvl 5s",
            "clitcpka-cnt 4",
            "# New connections wait here for a proxy that restarts.",
            "retries 15",
            f"server proxy {Ports.of(config).proxy.text}{header} track holder/self on-marked-down shutdown-sessions",
        ],
    }


def stamp_of(haproxy: str) -> str:
    """Return what `Ports.vote` answers to `GET /healthz` once HAProxy has read that configuration."""
    return str(re.findall(r"string (file-\w+)", haproxy)[0])


def _socket(host: str, port: int) -> str:
    return f"{host}:{port}"  # HAProxy takes the port from the last colon


def _bind(front: FrontSection, own: Place, port: int) -> str:
    if front.address:  # `transparent` lets a standby bind an address that it does not have
        return f"bind {_socket(str(ip_address(front.address)), port)} transparent"
    return f"bind :::{port} v4v6" if own.has_ipv6 else f"bind :{port}"


def _health(mark: str, *conditions: str) -> Iterator[str]:
    """Answer at `HEALTH_PATH`, with status 200 if any of the conditions holds."""
    answer = f"content-type text/plain string {mark} if {{ path {HEALTH_PATH} }}"
    yield from (f"http-request return status 200 {answer} {condition}" for condition in conditions)
    yield f"http-request return status 503 {answer}"


def _balancer(config: Config) -> Iterator[str]:
    yield from (f"acl balancer src {network}" for network in config.http.trusted_proxies)
    if config.http.proxy_protocol:
        yield "tcp-request connection expect-proxy layer4 if balancer"


def _forwarding(config: Config) -> Iterator[str]:
    has_trusted_headers = config.http.trusted_proxies and not config.http.proxy_protocol
    yield f"http-request del-header '{_CLAIMS}' -m reg" + (" unless balancer" if has_trusted_headers else "")
    yield "http-request add-header X-Forwarded-For %[src]"
    yield "http-request set-header X-Forwarded-Proto https"


def _redirect(front: FrontSection) -> Iterator[str]:
    name, port = "req.hdr(host),field(1,:),lower", "" if front.https_port == 443 else f":{front.https_port}"
    yield from (f"acl site {name} -m str {domain}" for domain in front.domains)
    yield f"http-request redirect code 308 location https://%[{name}]{port}%[pathq] if site"
    yield f"http-request redirect code 308 location https://{front.domains[0]}{port}%[pathq]"


def keepalived_claims(front: FrontSection) -> dict[str, str]:
    """Return the lines that no other cell may have in its file on the same host, each with the key that sets it."""
    address = ip_address(front.address)
    return {f"virtual_router_id {router_id(front)}": "router_id", f"{address}/{address.max_prefixlen}": "address"}


def keepalived_file(config: Config, own: Place, peers: Sequence[str]) -> str:
    """Return the configuration of keepalived.

    With `nopreempt`, a host that comes back leaves the address where it is. The priority matters only if two hosts
    hold the address, as after a partition. The one whose proxy has been healthy for the last ten seconds then keeps it.
    """
    ports, (router, address) = Ports.of(config), keepalived_claims(config.front)
    curl = "/usr/bin/curl --silent --fail --globoff --max-time 2 --output /dev/null"
    # A packet that a router has forwarded has a lower TTL, so no sender outside the network can claim the address.
    others = "".join(f"\n        {peer} min_ttl 255" for peer in peers)
    text = f"""
global_defs {{
    enable_script_security
    script_user {KEEPALIVED_USER}
    vrrp_version 3
    vrrp_startup_delay 2
    vrrp_garp_master_refresh 60
    max_auto_priority -1
}}

vrrp_script may_hold {{
    script "{curl} http://{ports.vote.text}/"
    interval 1
    timeout 3
    fall 3
    rise 2
    init_fail
}}

vrrp_script is_healthy {{
    script "{curl} http://{ports.health.text}/healthz"
    interval 2
    timeout 3
    fall 1
    rise 5
    weight 50
    init_fail
}}

vrrp_instance {config.cell.name} {{
    state BACKUP
    nopreempt
    priority 100
    advert_int 0.5
    interface {own.interface}
    {router}
    unicast_src_ip {own.address}
    unicast_peer {{{others}
    }}
    virtual_ipaddress {{
        {address}
    }}
    track_script {{
        may_hold
        is_healthy
    }}
}}"""
    return _text([text])


def _text(lines: Iterable[str]) -> str:
    return "\n".join(["# Written by `spare deploy`, which overwrites changes.", *lines, ""])
