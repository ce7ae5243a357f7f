"""Loads a channel's configuration. A peer panics on one that it cannot load, so these rules are stricter than its."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from fractions import Fraction
from functools import lru_cache

from fabric_protos.common import configtx_pb2, configuration_pb2
from fabric_protos.msp import identities_pb2, msp_config_pb2
from fabric_protos.orderer import configuration_pb2 as orderer_pb2
from fabric_protos.peer import configuration_pb2 as peer_pb2

from images.fabric_orderer.certificates import is_signed
from images.fabric_orderer.identities import Identity, Msp, Role
from images.fabric_orderer.messages import CONFIG, Envelope, Message, Refused, Status, parse_strictly, shown
from images.fabric_orderer.policies import (
    Policy,
    Principal,
    fewest_organizations,
    is_satisfied,
    load_policy,
    parts_of,
)

Path = tuple[str, ...]
"""The names of the groups below /Channel."""
ORDERER, APPLICATION = ("Orderer",), ("Application",)
CREATOR_BYTES_MAX, CACHED_IDENTITIES = 8192, 512
_NAME = re.compile(r"(?!\.\.?$)[a-zA-Z0-9.-]{1,249}")
_CHANNEL = re.compile(r"[a-z][a-z0-9.-]{0,248}")
_DURATION = re.compile(r"([0-9]{1,6}(?:\.[0-9]{1,6})?)(ms|s|m|h)")
_ENDPOINT = re.compile(r"(?:([A-Za-z0-9._-]+)|\[([0-9A-Fa-f:.]+)\]):([0-9]{1,5})")
_UNITS_US = {"ms": 10**3, "s": 10**6, "m": 60 * 10**6, "h": 3600 * 10**6}
_VALUES: dict[Path, dict[str, Message]] = {
    (): {
        "HashingAlgorithm": configuration_pb2.HashingAlgorithm,
        "BlockDataHashingStructure": configuration_pb2.BlockDataHashingStructure,
        "OrdererAddresses": configuration_pb2.OrdererAddresses,
        "Consortium": configuration_pb2.Consortium,
        "Capabilities": configuration_pb2.Capabilities,
    },
    ORDERER: {
        "ConsensusType": orderer_pb2.ConsensusType,
        "BatchSize": orderer_pb2.BatchSize,
        "BatchTimeout": orderer_pb2.BatchTimeout,
        "ChannelRestrictions": orderer_pb2.ChannelRestrictions,
        "Capabilities": configuration_pb2.Capabilities,
    },
    APPLICATION: {"ACLs": peer_pb2.ACLs, "Capabilities": configuration_pb2.Capabilities},
    (*ORDERER, "*"): {"MSP": msp_config_pb2.MSPConfig, "Endpoints": configuration_pb2.OrdererAddresses},
    (*APPLICATION, "*"): {"MSP": msp_config_pb2.MSPConfig, "AnchorPeers": peer_pb2.AnchorPeers},
}
"""The known groups, and the types of their values."""
_CAPABILITIES = {(): ("V2_0", "V3_0"), ORDERER: ("V2_0",), APPLICATION: ("V2_0", "V2_5")}
"""Each group needs one of these."""
_OLDER_CAPABILITIES = {
    (): ("V1_1", "V1_3", "V1_4_2", "V1_4_3"),
    ORDERER: ("V1_1", "V1_4_2"),
    APPLICATION: ("V1_1", "V1_2", "V1_3", "V1_4_2"),
}


def path_text(path: Path) -> str:
    """Return a path as Fabric writes it."""
    return "/".join(("/Channel", *path))


def require_name(name: str) -> None:
    """Raise `Refused` unless Fabric accepts this name for an element of a configuration."""
    if not _NAME.fullmatch(name):
        raise Refused(f"the name {shown(name)} may have only letters, digits, dots and hyphens")


def host_of(endpoint: str) -> str:
    """Return the host of an orderer's endpoint. Raises `Refused` for one that no peer could connect to."""
    if (found := _ENDPOINT.fullmatch(endpoint)) is None or not 0 < int(found[3]) < 2**16:
        raise Refused(f"the endpoint {shown(endpoint)} must be HOST:PORT, such as orderer.example.com:7050")
    return found[1] or found[2]


@contextmanager
def _at(*path: str) -> Iterator[None]:
    try:
        yield
    except Refused as error:
        raise Refused(f"{path_text(path)}: {error}") from None


class Configuration:
    """The content of one configuration block."""

    def __init__(self, channel: str, config: Message) -> None:
        """Load a `Config`. Raises `Refused`."""
        if not _CHANNEL.fullmatch(channel):
            raise Refused(f"{shown(channel)} cannot be the name of a channel")
        self.channel, self.config = channel, config
        self.values: dict[Path, dict[str, Message]] = {}
        """The values of each group. One that is missing has its default."""
        self.organizations: dict[Path, Msp] = {}
        self._msps: dict[str, Msp] = {}
        self._policies: dict[Path, dict[str, Policy]] = {}
        self._load_group((), config.channel_group)
        self._check_mod_policies((), config.channel_group)
        self._check_channel()
        self._check_acls()
        self.limits = self.values[ORDERER]["BatchSize"]
        self.timeout_us = self._timeout_us()
        self.rights = {name: self.policy((), name) for name in ("Writers", "Readers")}
        self.block_policy = self.policy(ORDERER, "BlockValidation")
        self.needed_count = fewest_organizations(self.block_policy)
        """The number of organizations that could forge a block together."""
        self._block_signers = {part for part in parts_of(self.block_policy) if isinstance(part, Principal)}
        self._check_block_policy()
        orderers = {msp.id for path, msp in self.organizations.items() if path[:1] == ORDERER}
        self.block_signers = sorted(orderers & {part.msp_id for part in self._block_signers})
        """The organizations whose proxies sign blocks."""
        self.identity = lru_cache(CACHED_IDENTITIES)(self._identity)

    @classmethod
    def of(cls, envelope: Envelope) -> "Configuration":
        """Load the envelope of a configuration block. Raises `Refused`."""
        if envelope.header.type != CONFIG:
            raise Refused("the envelope holds no configuration")
        return cls(envelope.header.channel_id, parse_strictly(configtx_pb2.ConfigEnvelope, envelope.data).config)

    def policy(self, group: Path, name: str) -> Policy:
        """Return a policy by its absolute name, or by its name relative to `group`. Raises `Refused`."""
        *steps, last = name.removeprefix("/Channel/").split("/")
        path = tuple(steps) if name.startswith("/Channel/") else (*group, *steps)
        if (found := self._policies.get(path, {}).get(last)) is None:
            raise Refused(f"{path_text(group)} has no policy {shown(name)}")
        return found

    def signer(self, creator: bytes, data: bytes, signature: bytes) -> Identity:
        """Return the identity that has made a signature. Raises `Refused`."""
        identity = self.identity(creator)
        if not is_signed(identity.key, data, signature):
            raise Refused("a signature is missing or invalid", Status.FORBIDDEN)
        return identity

    def signs_blocks(self, identity: Identity) -> bool:
        """Return whether an identity's signature counts for `BlockValidation`."""
        return any(Principal(identity.msp_id, role) in self._block_signers for role in identity.roles)

    def _identity(self, creator: bytes) -> Identity:
        try:
            if not creator or len(creator) > CREATOR_BYTES_MAX:
                raise Refused(f"the signer's identity is missing, or is longer than {CREATOR_BYTES_MAX} bytes")
            named = parse_strictly(identities_pb2.SerializedIdentity, creator)
            if named.mspid not in self._msps:
                raise Refused(f"the channel has no MSP {shown(named.mspid)}")
            return self._msps[named.mspid].identity(named.id_bytes)
        except Refused as error:
            raise Refused(str(error), Status.FORBIDDEN) from None

    # -- loading -----------------------------------------------------------------------------------------------

    def _load_group(self, path: Path, group: Message) -> None:
        """Maps have no fixed order, and the first mistake must be the same in all domains. So all loops are sorted."""
        if (kinds := _VALUES.get(path if len(path) != 2 else (path[0], "*"))) is None:
            raise Refused(f"the group {path_text(path)} is not supported")
        for name in sorted([*group.groups, *group.values, *group.policies]):
            require_name(name)
        for name in sorted(group.groups):
            self._load_group((*path, name), group.groups[name])
        self.values[path] = values = {name: kind() for name, kind in kinds.items()}
        for name in sorted(group.values):
            with _at(*path, name):
                if name not in kinds:
                    raise Refused("this value is not supported")
                values[name] = parse_strictly(kinds[name], group.values[name].value)
                for endpoint in getattr(values[name], "addresses", ()):
                    host_of(endpoint)
        if "MSP" in kinds:
            with _at(*path, "MSP"):
                self.organizations[path] = msp = Msp(values["MSP"])
                if self._msps.setdefault(msp.id, msp).encoded != msp.encoded:
                    raise Refused(f"another group defines {shown(msp.id)} differently; change both in one update")
        below = [self._policies[*path, name] for name in sorted(group.groups)]
        self._policies[path] = {}
        for name in sorted(group.policies):
            with _at(*path, name):
                self._policies[path][name] = load_policy(group.policies[name].policy, below)

    def _check_mod_policies(self, path: Path, group: Message) -> None:
        """An element without its policy could never be changed again."""
        for name in sorted({one.mod_policy for one in (group, *group.values.values(), *group.policies.values())}):
            self.policy(path, name)
        for name in sorted(group.groups):
            self._check_mod_policies((*path, name), group.groups[name])

    def _check_channel(self) -> None:
        for path, names in _CAPABILITIES.items():
            if path not in self.values or not any(map(self._capabilities(path).__contains__, names)):
                raise Refused(f"the group {path_text(path)} must exist, with the capability {' or '.join(names)}")
            if unknown := self._capabilities(path) - {*names, *_OLDER_CAPABILITIES[path]}:
                raise Refused(f"the capability {shown(min(unknown))} of {path_text(path)} is not supported")
        channel, orderer = self.values[()], self.values[ORDERER]
        if channel["HashingAlgorithm"].name != "SHA256" or channel["BlockDataHashingStructure"].width != 2**32 - 1:
            raise Refused("the channel must hash its blocks with SHA256, in Fabric's default structure")
        if orderer["ConsensusType"].type != "etcdraft" or orderer["ConsensusType"].state:
            raise Refused("the consensus type must be etcdraft, in the normal state")
        size = orderer["BatchSize"]
        if not (size.max_message_count and 0 < size.preferred_max_bytes <= size.absolute_max_bytes):
            raise Refused("the limits of BatchSize must be positive, and PreferredMaxBytes at most AbsoluteMaxBytes")
        own = [self.values[path]["Endpoints"].addresses for path in self.organizations if path[:1] == ORDERER]
        shared = channel["OrdererAddresses"].addresses
        if "V3_0" in self._capabilities(()) and (shared or not all(own)):
            raise Refused("with V3_0, each orderer organization needs Endpoints, and OrdererAddresses must be empty")
        if not shared and not any(own):
            raise Refused("no orderer organization has Endpoints, so peers could fetch no blocks")

    def _check_acls(self) -> None:
        """Without its policy, a peer refuses everybody the resource. At the name `/Channel`, it panics."""
        for resource, entry in sorted(self.values[APPLICATION]["ACLs"].acls.items()):
            try:
                if entry.policy_ref:  # Otherwise the peer's default applies.
                    self.policy(APPLICATION, entry.policy_ref)
            except Refused:
                raise Refused(
                    f"{path_text((*APPLICATION, 'ACLs'))}: {shown(resource)} names the policy "
                    f"{shown(entry.policy_ref)}, which does not exist; name one such as /Channel/Application/Readers"
                ) from None

    def _capabilities(self, path: Path) -> set[str]:
        return set(self.values[path]["Capabilities"].capabilities)

    def _timeout_us(self) -> int:
        text = self.values[ORDERER]["BatchTimeout"].timeout
        timeout_us = int(sum(Fraction(number) * _UNITS_US[unit] for number, unit in _DURATION.findall(text[:80])))
        if _DURATION.sub("", text[:80]) or len(text) > 80 or not 0 < timeout_us <= 24 * _UNITS_US["h"]:
            raise Refused(f"BatchTimeout is {shown(text)}; it must be like 2s or 500ms, and at most 24h")
        return timeout_us

    def _check_block_policy(self) -> None:
        msps = {msp.id: msp for path, msp in self.organizations.items() if path[:1] == ORDERER}
        proxies = [(msp.id, {Role.MEMBER, *[Role.ORDERER] * msp.has_role(Role.ORDERER)}) for msp in msps.values()]
        if not is_satisfied(self.block_policy, proxies):
            raise Refused("one signature of each orderer organization would not satisfy BlockValidation")
        named = [self._msps[name] for name in {part.msp_id for part in self._block_signers} & self._msps.keys()]
        keys = [one.public_key() for msp in named for one in msp.authorities.all]
        if any(keys.count(key) > 1 for key in keys):
            raise Refused(
                "two organizations of BlockValidation share the key of an authority, which could sign for both"
            )
