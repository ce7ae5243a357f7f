"""Converts host names, ports, the health check and reverse proxies."""

import re
from collections.abc import Iterator
from typing import Final

from exec_wrapper.protocol.other_protocols import needed_protocol
from images.services.schema import HostName
from replica_manager.services.compose.draft import Draft, checked
from replica_manager.services.compose.forms import command_of, is_true, mapping, port_range
from replica_manager.services.compose.notes import Refusal

LOOPBACK: Final = ("localhost", "127.0.0.1", "0.0.0.0", "::", "::1", "[::1]")  # noqa: S104 - names, not a listener
URL: Final = re.compile(
    r"(?<![\w+])(?P<scheme>[\w+]++)://(?:(?P<user>[^\s:/@]*+)(?::(?P<password>\S{0,4096}))?@)?"
    r"(?P<host>[\w.-]+)(?::(?P<port>[0-9]*))?(?:/(?P<path>[^?;\s]*))?"
)
_NOT_HTTP: Final = frozenset({22, 25, 443, 465, 587, 2222, 2525, 3443, 8443, 9229, 9443, 35729})
"""SSH, mail, HTTPS, and the ports of Node.js's debugger and of LiveReload."""
_DEFAULT_PORT: Final = 8080
_URL_PART_CHARACTERS_MAX: Final = 256
_CALLS: Final = "docs/serve/mail-calls-jobs.md"
_API_KEY: Final = re.compile("(?i)api_?(key|token)$|access_(key|token)$|client_secret$|dsn$")
_CALLS_ANY_HOST: Final = re.compile(
    "(?i)rss|feed(?!back)|webhook|link_?preview|bookmark|miniflux|wallabag|linkding|gitea|forgejo|gogs|mastodon"
)
"""In the name of an image or a variable, it hints that users name the hosts which the application calls."""
_STORE_SCHEMES: Final = re.compile("postg|psql|pgsql|mysql|mariadb|redis|valkey|mongodb|amqp|sqlserver")
_DOCUMENTS: Final = re.compile("/usr/share/(nginx/html|caddy)|/var/www|/srv|/usr/local/apache2/htdocs")
_PROXY_WORK: Final = {
    r"fastcgi_pass|php_fastcgi|uwsgi_pass|fcgi://": "speaks FastCGI or uwsgi to the application; choose an image or a "
    "command that serves HTTP itself, such as a tag with `apache` instead of `fpm`",
    r"(?i)auth_basic|auth_request|basic_?auth|forward_?auth|ip(allow|white)list|\bdeny\b|ssl_verify_client|AuthType": (
        "restricts access, which the cell would not do; keep this proxy running in front of the cell"
    ),
    r"\bfile_server\b|\btry_files\b|\balias\s+/": "serves files; let the application serve them",
}


def host_names(draft: Draft, name: str) -> list[str]:
    """Return all names under which the other services reach a service."""
    service = draft.project.services[name]
    aliases = [alias for network in service.get("networks", {}).values() for alias in network.get("aliases", [])]
    if aliases:
        draft.take(name, "networks")
    links = [link.partition(":") for other in draft.project.services.values() for link in other.get("links", [])]
    aliases += [alias for target, _, alias in links if target == name]
    names = [name, service.get("hostname"), service.get("container_name"), *aliases]
    return [alias for alias in dict.fromkeys(names) if alias and alias not in LOOPBACK]


def convert_hosts(draft: Draft, inside: list[str]) -> None:
    """Give the domain the names of `inside` (the application, then its stores). Report variables that name others."""
    names = [host for name in inside for host in host_names(draft, name)]
    with draft.notes.at(draft.application, "hostname"):
        hosts = [checked(host, HostName, f"the name {host}") for host in dict.fromkeys(names) if host not in inside[1:]]
        draft.description["container"]["hosts"] = hosts
    absent = {host: name for name in draft.project.services if name not in inside for host in host_names(draft, name)}
    variables = {(draft.application, key): value for key, value in draft.environment.items()}
    for name, own in draft.daemons.items():
        variables |= {(name, key): value for key, value in own.items() if draft.environment.get(key) != value}
    for (owner, key), value in variables.items():
        url, is_host = URL.search(value), re.search("(?i)(host|hostname|server|addr)$", key)
        host = url["host"] if url else value.partition(":")[0] if is_host else ""
        is_store = _STORE_SCHEMES.match(url["scheme"]) if url else re.search("(?i)db|database|sql|^pg|postg|redis", key)
        place, is_tls = (owner, f"environment.{key}"), value.startswith(("tls://", "ssl://"))
        protocol, server = needed_protocol(key, value, draft.environment | draft.daemons.get(owner, {})) or ("", "")
        if protocol and server not in (*names, *LOOPBACK):
            problem = f"names a server that speaks {protocol}, but a cell can only send mail and make HTTP calls; "
            problem += "unset this if the application runs without that server, or else keep the application outside"
            draft.notes.add("refused", *place, problem)
        elif host and not protocol and re.search("(?i)smtp|mail", url["scheme"] if url and not is_tls else key):
            draft.notes.add("check", *place, "to send mail, use localhost:25 and add [mail]; see " + _CALLS)
        elif not host or host in names or host.startswith("/"):
            continue
        elif host in absent:
            draft.notes.add("check", *place, f"names the service {absent[host]}, which cannot be reached in the cell")
        elif is_store and (host not in LOOPBACK or len(inside) == 1):
            problem = (
                "names a server outside the project, which a domain cannot reach; add it as a service, or unset this"
            )
            draft.notes.add("refused" if url and host not in LOOPBACK else "check", *place, problem)
    if keys := sorted({key for (_, key), value in variables.items() if value and _API_KEY.search(key)}):
        advice = f"if the application calls other sites with {', '.join(keys)}, add [[outside]] rules; see {_CALLS}"
        draft.notes.add("check", draft.application, "environment", advice)
    image = draft.project.services[draft.application].get("image") or ""
    if any(map(_CALLS_ANY_HOST.search, [image, *(key for _, key in variables)])):
        advice = f'if users name hosts for it to call, as for feeds, add [[outside]] with url = "*"; see {_CALLS}'
        draft.notes.add("check", draft.application, "image", advice)


def convert_proxy(draft: Draft, name: str) -> None:
    """Drop a reverse proxy, unless it does more than to forward requests."""
    services, configuration = draft.project.services, _configuration(draft, name)
    labels = " ".join(services[draft.application].get("labels", {}))
    for pattern, problem in _PROXY_WORK.items():
        if re.search(pattern, f"{configuration} {labels}"):
            raise Refusal(f"{problem}, and add --without {name}")
    sources = {mount["source"] for mount in services[draft.application].get("volumes", {}).values()}
    own = {source for source in sources if source and not source.startswith("/etc/")}
    mounts = services[name].get("volumes", {})
    shared = [path for path, mount in mounts.items() if mount["source"] in own]
    if shared or services[name].get("volumes_from"):
        problem = f"shares {', '.join(shared) or 'volumes'} with {draft.application}, so it probably serves files; "
        raise Refusal(problem + f"let the application serve them, and add --without {name}")
    sites = [path for path, mount in mounts.items() if _DOCUMENTS.match(path) and mount["type"] == "bind"]
    if sites := [path for path in sites if not re.search("certbot|acme|letsencrypt|well-known", str(mounts[path]))]:
        raise Refusal(f"serves the files in {sites[0]}; run it in front of the cell, and add --without {name}")
    if "build" in services[name] and not re.search("proxy_pass|reverse_proxy|ProxyPass|backend|routers", configuration):
        raise Refusal(f"seems to serve a site of its own; run it in front of the cell, and add --without {name}")
    draft.notes.leave_out(name, "the cell has its own proxy; for HTTPS, see docs/operate/address.md")


def _configuration(draft: Draft, name: str) -> str:
    """Return a proxy's command, labels and configuration files, without comments."""
    service, files = draft.project.services[name], draft.project.files
    grants = service.get("configs", {}).values()
    configs = [draft.project.resources["configs"].get(grant["source"], {}) for grant in grants]

    def contents(path: str, target: str, depth: int) -> Iterator[str]:
        if files.is_file(path) and re.search(r"(\.(conf|cfg|template|toml|ya?ml)|Caddyfile|/default)$", target):
            yield "" if path in draft.project.sources else files.read(path).decode(errors="replace")
        for entry in files.names(path) if depth else ():
            yield from contents(f"{path}/{entry}", f"{target}/{entry}", depth - 1)

    sources = [(mount["source"], path) for path, mount in service.get("volumes", {}).items() if mount["type"] == "bind"]
    sources += [(config["file"], ".conf") for config in configs if "file" in config]
    sources += [(service["build"]["context"], "")] if "build" in service else []
    parts = [*command_of(service), *service.get("labels", {}), *(str(config.get("content", "")) for config in configs)]
    return re.sub("#.*", "", "\n".join([*parts, *(text for source in sources for text in contents(*source, 2))]))


def convert_health_check(draft: Draft) -> int | None:
    """Turn an HTTP health check into `warm_up`, and return its port."""
    check = mapping(draft.project.services[draft.application].get("healthcheck"))
    test = "" if is_true(check.get("disable")) else " ".join(check.get("test") or ())
    short = {key: value for key, value in draft.environment.items() if len(value) <= _URL_PART_CHARACTERS_MAX}
    test = re.sub(r"\$\{?(\w+)\}?", lambda found: short.get(found[1], found[0]), test)
    hosts = "|".join(map(re.escape, [*LOOPBACK, draft.application]))
    start = r"(?:http://|\b(?:curl|wget)\b.{0,1000} ['\"]?)"
    found = re.search(rf"""{start}(?:{hosts})(?::([0-9]+))?(/[\w./?=&%~+,:@-]*)?(?=$|[\s'"`;|)\\])""", test, re.ASCII)
    if not found:
        return None
    if not draft.passwords.should_hide("", path := found[2] or "/"):
        draft.take(draft.application, "healthcheck")
        draft.append("warm_up", path)
    return port_range(found[1] or "80")[0]


def convert_ports(draft: Draft, proxies: list[str], chosen: int | None, checked_port: int | None) -> None:
    """Set the application's HTTP port, unless only its image knows it, and the site's URL."""
    name, services = draft.application, draft.project.services
    ports, exposed = draft.take(name, "ports", {}).values(), draft.take(name, "expose", [])
    published = {binding["target"]: binding["published"] for binding in ports if binding["protocol"] == "tcp"}
    exposed_tcp = [entry.split("/")[0] for entry in exposed if "udp" not in entry]
    offered = set(published) or set().union(*map(port_range, set(exposed_tcp)))
    # Prefer the ports to which a proxy forwards. The port of the health check decides among several.
    candidates = _forwarded_ports(draft, proxies) or offered - _NOT_HTTP
    if checked_port and (checked_port in candidates or not candidates):
        candidates = {checked_port}
    if not chosen and len(candidates) != 1 and (candidates or offered):
        listed = ", ".join(map(str, sorted(candidates or offered)[:10]))
        raise Refusal(f"a cell serves one port, with plain HTTP, but found {listed}; name that port with --port")
    if port := chosen or next(iter(candidates), None):
        draft.description["container"]["port"] = port
    bindings = [f"{binding['target']}/{binding['protocol']}" for binding in ports]
    if others := [binding for binding in bindings if binding != f"{port}/tcp"]:
        draft.notes.add("check", name, "ports", f"a cell serves only HTTP, and not {', '.join(others[:10])}")
    # The URL keeps the port that clients have used: the application's published one, or else a proxy's.
    fronts = [front for proxy in proxies for front in services[proxy].get("ports", {}).values()]
    outer = [published.get(port), *(front["published"] for front in fronts if front["target"] not in _NOT_HTTP)]
    public = port_range(next(filter(None, outer), "0"))[0] or _DEFAULT_PORT
    is_named = any(re.match(rf"(http://)?localhost(:{public})?(/|$)", value) for value in draft.environment.values())
    draft.description["url"] = f"http://{'localhost' if is_named else '127.0.0.1'}:{public}".removesuffix(":80")


def _forwarded_ports(draft: Draft, proxies: list[str]) -> set[int]:
    settings = draft.project.services[draft.application].get("labels", {}) | draft.environment
    ports = [value for key, value in settings.items() if re.fullmatch(r"traefik\.(http\..*\.)?port|VIRTUAL_PORT", key)]
    hosts = "|".join(map(re.escape, host_names(draft, draft.application)))
    for name in proxies:
        ports += re.findall(rf"[\s/](?:{hosts}):([0-9]+)", _configuration(draft, name))
    return {port_range(port)[0] for port in ports if port}
