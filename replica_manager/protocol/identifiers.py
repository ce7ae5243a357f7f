"""Identifiers of domains, clients and log positions."""

from functools import lru_cache
from typing import NewType

from agreement.identifiers import MemberId, ServerId

DomainId = NewType("DomainId", str)
"""`s<server>.g<generation>`; never reused."""

Sequence = NewType("Sequence", int)
"""The position of an entry in the agreed log; starts at 1 and has no gaps."""

ClientId = NewType("ClientId", bytes)
"""24 bytes: sequence number of the `OpenClient` entry (big-endian u64), then 128 random bits."""

CLIENT_ID_BYTES = 24
NAMES_KEPT = 1024
"""Size of the cache of parsed domain names. Every tick looks up the server of each domain."""


def issued_at(client: ClientId) -> int:
    """Return the position of the entry that issued `client`, as encoded in the id. The id is not validated."""
    return int.from_bytes(client[:8])


def domain_id(server: int, generation: int) -> DomainId:
    """Return the name of generation `generation` of `server`."""
    return DomainId(f"s{server}.g{generation}")


@lru_cache(maxsize=NAMES_KEPT)
def server_of(domain: DomainId) -> ServerId:
    """Return the server that hosts `domain`.

    Raises:
        ValueError: not a domain name.
    """
    server, separator, generation = domain.partition(".g")
    if not separator or not server.startswith("s") or not generation.isdigit():
        raise ValueError(f"not a domain id: {domain!r}")
    return ServerId(int(server[1:]))


def generation_of(domain: DomainId) -> int:
    """Return the generation number in the name of `domain`.

    Raises:
        ValueError: not a domain name.
    """
    server_of(domain)
    return int(domain.partition(".g")[2])


__all__ = [
    "CLIENT_ID_BYTES",
    "ClientId",
    "DomainId",
    "Sequence",
    "ServerId",
    "domain_id",
    "generation_of",
    "issued_at",
    "member_name",
    "server_of",
]


def member_name(member: MemberId) -> str:
    """Return `server 1` or `witness 0`."""
    return f"{'server' if member.is_server else 'witness'} {member.number}"
