"""Decides what each service is, by its image and its command, and which one is the application."""

import posixpath
import re
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

from replica_manager.services.compose.forms import Service, command_of
from replica_manager.services.compose.jobs import worker_command
from replica_manager.services.compose.limits import ENTRIES_MAX, require_few, require_small
from replica_manager.services.compose.notes import Notes, Refusal
from replica_manager.services.compose.project import Project, read_text
from replica_manager.services.compose.variables import interpolate

Role = Literal[
    "postgresql", "mariadb", "redis", "proxy", "tool", "store", "worker", "once", "schedule", "program", "daemon"
]

"""A "store" is one that a cell lacks. A service that runs "once" is a migration. A "program" is none of the others."""

_PRODUCTS: Final[dict[Role, str]] = {
    "postgresql": "postgres|postgresql|pgautoupgrade|postgis|pgvector|pgvecto-rs|timescaledb(-ha)?",
    "mariadb": "mariadb|mysql|mysql-server|percona|percona-server",
    "redis": "redis|valkey|keydb|redict",
    "proxy": "nginx(-proxy|-proxy-manager|-unprivileged)?|openresty|caddy(-docker-proxy)?|traefik|haproxy|httpd|swag"
    "|https-portal|cloudflared",
    "tool": "adminer|phpmyadmin|pgadmin4?|pgweb|redis-commander|redisinsight|flower|rq-dashboard|watchtower|autoheal"
    "|dozzle|portainer(-ce)?|certbot|.*-companion|.*[-_]exporter|mailhog|mailpit|maildev|mailcatcher",
    "store": "mongo(db)?(-.*)?|elasticsearch.*|opensearch|meilisearch|typesense|solr|clickhouse.*|cassandra|couchdb"
    "|influxdb|neo4j|qdrant|memcached|rabbitmq|(cp-)?kafka|(cp-)?zookeeper|nats|minio|etcd|redis-stack.*|pgbouncer",
}
_OWN_PROXY: Final = re.compile(r"(?!.*(php|wsgi|auth)).+[-_](proxy|nginx)")
"""A name such as `shop-nginx`. With php, wsgi or auth in it, the image has the application too, or restricts access."""
_INSTEAD: Final = {
    "memcached": "use Redis as the cache",
    "rabbitmq": "use Redis as the broker",
    "minio": "keep the files in a volume",
    "pgbouncer": "connect the application directly to the database",
}
_EXTENSION: Final = re.compile("postgis|vectorchord|pgvecto-?rs?|timescaledb")
_SCHEDULER: Final = re.compile(
    r"\b(crond?|supercronic|(celery.{0,1000})beat|rq-?scheduler|schedule:(work|run)|clockwork)\b"
)
_MIGRATION: Final = re.compile(r"\b(migrate|db:prepare|(db|alembic) upgrade|collectstatic)\b[^;&|\n]{0,2000}+\s*+\Z")


class Image(NamedTuple):
    """The image that a service runs, or on which its Dockerfile builds."""

    repository: str
    tag: str

    @property
    def product(self) -> str:
        return posixpath.basename(self.repository)


def dockerfile_of(project: Project, service: Service) -> str:
    """Return the text of the Dockerfile of a service that has `build`."""
    build = service["build"]
    if not build["context"].startswith("/"):
        raise Refusal("the context is not on this machine; clone it, and name the directory")
    names = [build["dockerfile"]] if "dockerfile" in build else ["Dockerfile", "Containerfile"]
    paths = [posixpath.join(build["context"], name) for name in names]
    path = next(filter(project.files.is_file, paths), paths[0])
    return build.get("dockerfile_inline") or read_text(project.files, path)


def _stages(project: Project, service: Service) -> list[str]:
    """Return the base image of each stage of a Dockerfile, up to the target."""
    stages: dict[str, str] = {}
    with Notes().at("", ""):  # An unreadable Dockerfile is reported only if the cell needs it.
        if "build" in service:
            start = r"(?im)^[ \t]*FROM\s+(?:--\S+\s+)*(\S+)(?:[ \t]+AS\s+(\S+))?[ \t]*$"
            head, *parts = re.split(start, dockerfile_of(project, service))
            arguments = dict(re.findall(r"""(?im)^ARG\s+(\w+)=["']?([^\s"']*)""", head)) | service["build"]["args"]
            for base, name in zip(parts[::3], parts[1::3], strict=True):
                require_small("image", image := stages.get(base, interpolate(base, arguments, lambda *_: None)))
                require_few(stages, ENTRIES_MAX, "stages")
                stages[name or str(len(stages))] = image
                if name and name == service["build"].get("target"):
                    break
    return list(stages.values())


def _image(reference: str) -> Image:
    repository, *tag = re.split(r":(?=[^/]{0,256}+$)", reference.partition("@")[0], maxsplit=1)
    return Image(repository, "".join(tag))


def image_of(project: Project, service: Service) -> Image:
    stages = _stages(project, service)
    return _image(stages[-1] if stages else service.get("image", ""))


def has_same_image(one: Service, other: Service) -> bool:
    if "build" in one and "build" in other:
        defaults = {"context": "", "dockerfile": "Dockerfile", "dockerfile_inline": "", "target": "", "args": {}}
        return all(one["build"].get(key, value) == other["build"].get(key, value) for key, value in defaults.items())
    # The defaults differ, so that two services without `image` are not equal.
    return bool(one.get("image", "a").removesuffix(":latest") == other.get("image", "b").removesuffix(":latest"))


def is_scheduler(service: Service) -> bool:
    return bool(_SCHEDULER.search(" ".join(command_of(service))))


def _role(project: Project, name: str) -> Role:
    service, product = project.services[name], image_of(project, project.services[name]).product
    waits = [other.get("depends_on", {}).get(name, {}).get("condition") for other in project.services.values()]
    if "service_completed_successfully" in waits:
        return "once"
    for role, pattern in _PRODUCTS.items():
        if re.fullmatch(pattern, product):
            return role
    command = " ".join(command_of(service))
    if re.search(r"\bcelery\b.{0,1000} flower\b|\brq-dashboard\b", command):
        return "tool"
    if worker_command(service):
        return "worker"
    if service.get("ports"):
        return "program"
    return "schedule" if is_scheduler(service) else "once" if _MIGRATION.search(command) else "program"


def assign_roles(project: Project, wanted: str, without: Sequence[str], notes: Notes) -> tuple[str, dict[str, Role]]:
    """Return the application, empty if it is unclear, and the other services that need a conversion."""
    for option, name in (("--application", wanted), *(("--without", omitted) for omitted in without)):
        if name and name not in project.services:
            notes.add("refused", "", option, f"there is no service {name}; choose from {', '.join(project.services)}")
    for name in without:
        has_data = project.services.get(name, {}).get("volumes")
        notes.leave_out(name, "left out by --without" + ("; its volumes stay where they are" if has_data else ""))
    roles = {name: _role(project, name) for name in project.services if name not in without}
    for name in [other for other in roles if other != wanted and _is_own_proxy(project, other, roles)]:
        roles[name] = "proxy"
        advice = "is taken for a proxy; if it serves files or restricts access, keep it running in front of the cell. "
        notes.add("check", "", name, advice + f"If it is the application, add --application {name}")
    application = wanted if wanted in roles else _application(project, roles, notes)
    roles.pop(application, None)
    for name, role in list(roles.items()):
        service = project.services[name]
        shares_image = bool(application) and has_same_image(service, project.services[application])
        first = next(other for other in roles if roles[other] == role)
        if role == "postgresql" and (extension := _EXTENSION.search(":".join(image_of(project, service)))):
            problem = f"the cell's PostgreSQL lacks {extension[0]}; if the application runs without it, use `postgres`"
            notes.add("refused", name, "image", problem)
        if role == "tool":
            notes.leave_out(name, "a tool for development or administration, which a cell does not run")
        elif role in ("postgresql", "mariadb", "redis") and first != name:
            problem = (
                f"a cell has only one [{role}], which is {first}; use one of them, and pass the other to --without"
            )
            notes.add("refused", name, "image", problem)
        elif role in ("postgresql", "mariadb", "redis", "proxy") or (role in ("worker", "once") and shares_image):
            continue
        elif role in ("schedule", "program") and shares_image and not service.get("ports"):
            roles[name] = "daemon"
            continue
        elif not (service.get("image") or "build" in service):
            notes.add("refused", name, "image", f"is missing; add `image` or `build`, or add --without {name}")
        elif application or role == "store":
            key, problem = _obstacle(role, image_of(project, service).product, application, shares_image)
            if role == "program" and not (wanted or shares_image):
                problem += f". If {application} is only a proxy, add --application {name} and leave that out instead"
            notes.add("refused", name, key, problem.replace("--without", f"--without {name}"))
        del roles[name]
    return application, roles


def _is_own_proxy(project: Project, name: str, roles: dict[str, Role]) -> bool:
    """Return whether a service is a proxy. Its name is not enough: an application may be named after its server."""
    service = project.services[name]
    behind = [project.services[needed] for needed in _needs(service) if roles.get(needed) == "program"]
    is_named = roles[name] == "program" and _OWN_PROXY.fullmatch(_image(service.get("image", "")).product)
    return bool(is_named and service.get("ports")) and any(not has_same_image(service, other) for other in behind)


def _application(project: Project, roles: dict[str, Role], notes: Notes) -> str:
    """Return the service that is the application. If that is unclear, note a refusal and return the empty string."""
    programs = [name for name in roles if roles[name] == "program"] or list(roles if len(roles) == 1 else ())
    programs = [name for name in programs if roles[name] in ("program", "proxy", "tool")]
    published = [name for name in programs if project.services[name].get("ports")]
    exposed = [name for name in programs if project.services[name].get("expose")]
    behind = {other for name in roles if roles[name] == "proxy" for other in _needs(project.services[name])}
    candidates = published or exposed or [name for name in programs if name in behind] or programs
    if len(candidates) == 1:
        return candidates[0]
    problem = "none is a web application; name it with --application. For a database alone, use --from postgresql"
    if candidates:
        problem = f"a cell runs one application, but there are {', '.join(programs)}; "
        problem += "choose one with --application NAME, and leave out each other one with --without NAME. "
        problem += "One with the same image and without `ports` may stay, and becomes a [[daemon]]"
    notes.add("refused", "", "services", problem)
    return ""


def _needs(service: Service) -> set[str]:
    return {*service.get("depends_on", {}), *(link.partition(":")[0] for link in service.get("links", []))}


def _obstacle(role: Role, product: str, application: str, is_own: bool) -> tuple[str, str]:
    """Return the key and the text with which a service is refused. `is_own`: it has the application's image."""
    if role == "store":
        instead = _INSTEAD.get(product, "configure the application to run without it, if it can")
        return (
            "image",
            f"a cell has PostgreSQL, MariaDB, Redis and files, but no {product}; {instead}, and add --without",
        )
    if role == "schedule":
        problem = "a scheduler must have the application's image; give both the same one, "
        return "image", problem + "or add --without, and then a [[periodic]] for each of its jobs"
    if role in ("worker", "once"):
        return "image", f"a job must have the image of {application}; give both the same one, or add --without"
    if is_own:
        problem = f"a cell serves only the port of {application}; add --without. "
        return "ports", problem + "If this service only works in the background, remove the key to make it a [[daemon]]"
    problem = f"a cell runs one application, here {application}; add --without. "
    return "image", problem + "If the application calls it over HTTP, run it elsewhere and add an [[outside]] rule"
