"""Says before the build what will not work in a cell, as far as an image and a description show. It never refuses.

`evidence` lists facts about the application. `_SIGNS` says which of them point to which limit of a cell. A limit that
has a fact becomes an objection.
"""

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Final, Literal, NamedTuple

from images.containers.cache import ContainerImage
from images.services.schema import ServiceDescription
from replica_manager.services.evidence import Fact, ImageEvidence, Source, description_facts
from replica_manager.system.manual import locate_pages

Scope = Literal["description", "part-of-image", "image"]
_EVIDENCE_MAX: Final = 3
_EXAMINED: Final[dict[Scope, str]] = {
    "description": "the settings alone",
    "part-of-image": "the settings and a part of the image, which is too large to read in full",
    "image": "the settings and the image",
}


class _Limit(NamedTuple):
    name: str
    subject: str
    effect: str
    next_step: str
    certain: dict[Source, str]
    """For each source, a pattern for the whole name of a fact that proves the application to reach the limit."""
    possible: dict[Source, str]
    """Likewise, for a fact that only suggests it."""
    if_kept: tuple[str, str] | None = None
    """The effect and the next step for a kept server, if that need not reach the limit at all."""


def _store(subject: str, words: str, instead: str, schemes: str = "", drivers: Mapping[Source, str] = {}) -> _Limit:
    """`words` name the store in a variable, as in MONGO_HOST or CACHE_DRIVER=memcached.

    A URL with one of the `schemes` is certain. A store that speaks HTTP has none, since a rule may allow calls to it.
    """
    url = rf"[^=]*=(jdbc:)?({schemes or words})://.*"
    address = rf"(\w*_)?({words})(_\w*)?_(hosts?|hostname|ur[il]s?|servers?|endpoint|addr(ess)?|brokers|bucket\w*)=.*"
    choice = rf"\w*(driver|backend|engine|adapter|provider|storage|store|type|disk)=([\w.]*\.)?({words})(\.\w+)?"
    setting = f"{url}|{address}|{choice}"
    effect = "a cell has only files, SQLite, PostgreSQL, MariaDB and Redis, so requests that need this store fail"
    next_step = f"if the application uses it, {instead}; see docs/serve/databases.md"
    possible: dict[Source, str] = {"variable": setting, "image-variable": setting, **drivers}
    return _Limit("store", subject, effect, next_step, {"variable": url} if schemes else {}, possible)


def _runtime(subject: str, certain: dict[Source, str], possible: dict[Source, str]) -> _Limit:
    effect = (
        "its generators are not reseeded for each request, so a request that shows or stores their numbers gets 502"
    )
    step = "rehearse logins and writes. If replicas differ, run the application outside; see docs/serve/postgresql.md"
    untested = "they get agreed seeds in a kept server, but this runtime is untested; replicas that differ restart it"
    keep = 'write server = "kept", and remove any `reads`'
    return _Limit("randomness", f"random numbers of {subject}", effect, keep, certain, possible, (untested, step))


_SQL: Final = "switch to PostgreSQL or MariaDB"
# Libraries that frameworks install whether or not they are used are no signs. Examples are Go's driver for MongoDB, and
# the clients of S3, Memcached, Elasticsearch and AMQP.
_SIGNS: Final = (
    _Limit(
        "start",
        "the image's start through s6-overlay",
        "it runs only as process 1, so the build fails",
        "set `entrypoint`, `command` and `user` under [container] to start the application directly",
        {"program": "s6-overlay"},
        {},
    ),
    _Limit(
        "start",
        "the image's JVM",
        "it cannot load the agent that makes replicas agree, so the build fails",
        "use an image with OpenJDK 11 or later; see docs/serve/java.md",
        {"jvm": ".*"},
        {},
    ),
    _Limit(
        "protocol",
        "connections to other servers",
        "a cell can only send mail and make HTTP calls, so requests that need this server fail",
        "switch that feature off, or keep the application outside; see docs/reference/mail-and-calls.md#limits",
        {"protocol": "variable .*"},
        {"protocol": ".*"},
    ),
    _store(
        "MongoDB",
        "mongo(db)?",
        _SQL,
        r"mongodb(\+srv)?",
        {
            "npm": "mongodb|mongoose",
            "python": "mongoengine|motor|flask-pymongo",
            "gem": "mongoid",
            "composer": "mongodb/laravel-mongodb|doctrine/mongodb-odm",
            "jar": "spring-data-mongodb",
            "crate": "mongodb",
        },
    ),
    _store("SQL Server or Oracle", "mssql|sqlserver|oracle", _SQL, r"(mssql|sqlserver|oracle)(\+\w+)?"),
    _store("ClickHouse, Cassandra, CouchDB, InfluxDB or Neo4j", "clickhouse|cassandra|couchdb|influx(db)?|neo4j", _SQL),
    _store("a search server", "elastic(search)?|opensearch|meili(search)?|typesense|solr", "let it search in SQL"),
    _store("S3", "s3|minio", "keep the files in a volume"),
    _store(
        "a message broker",
        "amqps?|rabbit(mq)?|kafka|nats|mqtt",
        "use Redis as the broker",
        "(py)?amqps?|kafka|nats|mqtts?",
    ),
    _store("Memcached", "memcached?", "use Redis as the cache", "(py)?memcached?"),
    _Limit(
        "store",
        "a database or an index inside the JVM",
        "it keeps data in memory, which is not replicated",
        f"if the application uses it, {_SQL}; see docs/reference/java.md#what-does-not-fit",
        {"variable": "[^=]*=jdbc:(h2|hsqldb|derby):.*"},
        {"jar": "h2|hsqldb|derby|lucene-core"},
    ),
    _runtime(".NET", {"program": r"\.NET"}, {"file": r".*/libcoreclr\.so", "base": ".*/dotnet/(aspnet|runtime|sdk)"}),
    _runtime("Erlang or Elixir", {}, {"file": r".*/bin/beam\.smp", "base": "(.*/)?(erlang|elixir)"}),
    _runtime("Deno", {"program": "Deno"}, {"file": ".*/bin/deno", "base": "(.*/)?denoland/deno"}),
    _runtime("Bun", {"program": "Bun"}, {"file": ".*/bin/bun", "base": "(.*/)?oven/bun"}),
    _runtime("Rust", {}, {"program": "Rust", "base": "(.*/)?rust"}),
    _runtime("C++", {}, {"program": r"C\+\+ with std::random_device"}),
    _runtime(
        "an interpreter without SPARE's hook",
        {"option": r"python[\d.]* (?-i:-[a-zA-V]*[EIS]\w*)|perl (?-i:-w?Tw?)"},
        {},
    ),
)


@dataclass(frozen=True, slots=True)
class Objection:
    """A limit of a cell that the application reaches, or may reach."""

    limit: str
    """`start`, `protocol`, `store` or `randomness`."""
    subject: str
    is_certain: bool
    evidence: tuple[str, ...]
    """It has no value of a variable, and only printable characters."""
    effect: str
    next_step: str


@dataclass(frozen=True, slots=True)
class Verdict:
    """The objections to an application, the certain ones first. The fields are keys of `-o json`."""

    examined: Scope
    objections: tuple[Objection, ...]

    def render(self) -> str:
        """Return the verdict as lines for the operator."""
        lines = [f"Verdict, from {_EXAMINED[self.examined]}:"]
        for objection in self.objections:
            lines.append(f"  {'Will' if objection.is_certain else 'May'} not work: {objection.subject}")
            lines += [f"    Evidence: {'; '.join(objection.evidence)}", f"    Effect: {objection.effect}"]
            lines.append(f"    Next: {locate_pages(objection.next_step)}")
        if not self.objections:
            lines.append("  No sign of anything that a cell lacks. A rehearsal tests the rest.")
        return "\n".join(lines)


def judge(
    service: ServiceDescription, secrets: Path, image: ContainerImage | None = None, further: Iterable[Fact] = ()
) -> Verdict:
    """Return the verdict on a service, given the directory of its secrets and the image of its container."""
    inside = ImageEvidence(image, service) if image else None
    patterns: dict[Source, list[tuple[re.Pattern[str], int, bool]]] = {}
    for index, limit in enumerate(_SIGNS):
        for is_certain, signs in ((True, limit.certain), (False, limit.possible)):
            for source, pattern in signs.items():
                patterns.setdefault(source, []).append((re.compile(pattern, re.I | re.S), index, is_certain))
    found: dict[tuple[int, bool], dict[str, str]] = {}
    for fact in chain(description_facts(service, secrets), further, inside.facts() if inside else ()):
        for compiled, index, is_certain in patterns.get(fact.source, ()):
            if compiled.fullmatch(fact.name):
                known = found.setdefault((index, is_certain), {})
                if len(known) < _EVIDENCE_MAX:
                    known.setdefault(fact.name, escape_unprintable(_shortened(fact.text)))
    objections = []
    for index, limit in enumerate(_SIGNS):
        if texts := found.get((index, True)) or found.get((index, False)):
            evidence, is_certain = tuple(dict.fromkeys(texts.values())), (index, True) in found
            effect, next_step = limit.effect, limit.next_step
            if service.is_kept and limit.if_kept:
                is_certain, (effect, next_step) = False, limit.if_kept
            objections.append(Objection(limit.name, limit.subject, is_certain, evidence, effect, next_step))
    examined: Scope = "description" if inside is None else "part-of-image" if inside.is_partial else "image"
    return Verdict(examined, tuple(sorted(objections, key=lambda objection: not objection.is_certain)))


def escape_unprintable(text: str) -> str:
    """Return untrusted text in a form that is safe for a terminal."""
    return "".join(char if char.isprintable() else json.dumps(char)[1:-1] for char in text)


def _shortened(text: str) -> str:
    return text if len(text) <= 160 else f"{text[:80]}...{text[-77:]}"
