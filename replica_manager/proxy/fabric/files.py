"""The files of an orderer organization's proxy: its genesis blocks and its key."""

import os
import stat
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature, encode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509 import Certificate, InvalidVersion, load_pem_x509_certificate
from fabric_protos.common import common_pb2
from fabric_protos.msp import identities_pb2

from images.fabric_orderer.blocks import Header, genesis_header
from images.fabric_orderer.certificates import ECDSA, ORDER, p256_key
from images.fabric_orderer.configuration import ORDERER, Configuration
from images.fabric_orderer.messages import Refused, encode, open_envelope, parse
from replica_manager.protocol.control_errors import ProcessError

NONCE_BYTES = 24


class Genesis(NamedTuple):
    """A channel's first block."""

    envelope: bytes
    configuration: Configuration


def read_genesis(path: Path, f: int, bytes_max: int) -> Genesis:
    """Read a block from `configtxgen`, for a cell that tolerates `f` faults. Raises `ProcessError`."""
    hint = (  # Another run of `configtxgen` would start another chain.
        "name the block with which the peers have joined, or get it with `peer channel fetch 0`; "
        "only for a new channel, write one with `configtxgen -outputBlock`"
    )
    try:
        block = parse(common_pb2.Block, read_file(path))
        if block.header.number:
            raise Refused(f"it is block {block.header.number} of a channel, not block 0")
        envelope = block.data.data[0] if len(block.data.data) == 1 else b""
        header = Header(block.header.number, block.header.previous_hash, block.header.data_hash, 0)
        if header != genesis_header(envelope):
            raise Refused("it is not block 0 of a channel, or is damaged")
        hint = "correct configtx.yaml, and write the block again with `configtxgen -outputBlock`"
        configuration = Configuration.of(open_envelope(envelope))
    except Refused as error:
        raise ProcessError(f"{path} cannot be used: {error}", hint) from error
    if configuration.needed_count <= f:
        message = (
            f"in {path}, {configuration.needed_count} organizations can satisfy BlockValidation, and so forge blocks"
        )
        raise ProcessError(message, f"demand at least {f + 1}, for example with `MAJORITY Writers` of {2 * f + 1}")
    if len(envelope) > bytes_max:
        raise ProcessError(f"{path} is larger than the cell's requests", "raise request_bytes_max in [limits]")
    return Genesis(envelope, configuration)


class Signer:
    """The certificate and the key of an orderer."""

    def __init__(self, certificate: Certificate, key: ec.EllipticCurvePrivateKey) -> None:
        self.certificate, self._key = certificate, key

    @classmethod
    def read(cls, directory: Path) -> Signer:
        """Read a local MSP, as `cryptogen` and Fabric CA write it. Raises `ProcessError`."""
        hint = "name the directory `msp` of one orderer, with its P-256 certificate and its unencrypted key"
        certificates, skipped = _load_all(directory / "signcerts", load_pem_x509_certificate, hint)
        if not certificates:
            raise ProcessError(f"{directory / 'signcerts'} has no certificate{skipped}", hint)
        certificate, *others = set(certificates.values())
        if others:
            message = f"{directory / 'signcerts'} has different certificates: {', '.join(certificates)}"
            raise ProcessError(message, "move all but the current one out of that directory")
        try:
            public = p256_key(certificate)
        except Refused as error:
            raise ProcessError(f"{directory}: {error}", hint) from error
        keys, skipped = _load_all(directory / "keystore", lambda text: load_pem_private_key(text, None), hint)
        for key in keys.values():
            if isinstance(key, ec.EllipticCurvePrivateKey) and key.public_key() == public:
                return cls(certificate, key)
        raise ProcessError(f"{directory / 'keystore'} has no key for the certificate in signcerts{skipped}", hint)

    def creator(self, msp_id: str) -> bytes:
        """Return the serialized identity in an organization."""
        pem = self.certificate.public_bytes(Encoding.PEM)
        return encode(identities_pb2.SerializedIdentity(mspid=msp_id, id_bytes=pem))

    def creator_in(self, configuration: Configuration) -> bytes:
        """Return the serialized identity that may sign a channel's blocks. Raises `Refused`."""
        reason = "it is not from an orderer organization"
        for path, msp in configuration.organizations.items():
            if path[:1] == ORDERER and any(one.subject == self.certificate.issuer for one in msp.authorities.all):
                try:
                    if configuration.signs_blocks(configuration.identity(creator := self.creator(msp.id))):
                        return creator
                    reason = "BlockValidation does not name its role"
                except Refused as error:
                    reason = str(error)
        raise Refused(f"this proxy's certificate cannot sign blocks: {reason}")

    def sign(self, data: bytes) -> bytes:
        """Return a signature with the low `s` that Fabric demands."""
        r, s = decode_dss_signature(self._key.sign(data, ECDSA))
        return encode_dss_signature(r, min(s, ORDER - s))


def signature_header(creator: bytes) -> bytes:
    """Return a new `SignatureHeader`."""
    return encode(common_pb2.SignatureHeader(creator=creator, nonce=os.urandom(NONCE_BYTES)))


def read_file(path: Path) -> bytes:
    """Raises `ProcessError`."""
    try:
        return path.read_bytes()
    except OSError as error:
        raise ProcessError(f"{path} cannot be read: {error.strerror}", "check its name and its permissions") from error


def _load_all[Loaded](directory: Path, load: Callable[[bytes], Loaded], hint: str) -> tuple[dict[str, Loaded], str]:
    """Return a directory's usable files by name, and the end of a message that says why the others are not.

    Fabric CA leaves files of other kinds there, and Kubernetes leaves directories.
    """
    try:
        paths = sorted(directory.iterdir())
    except OSError as error:
        raise ProcessError(f"{directory} cannot be read: {error.strerror}", hint) from error
    found, skipped = {}, ""
    for path in paths:
        try:
            if stat.S_ISREG(path.stat().st_mode):
                found[path.name] = load(path.read_bytes())
        except OSError as error:
            skipped += f"; {path.name} cannot be read: {error.strerror}"
        except TypeError:
            skipped += f"; {path.name} is encrypted"
        except ValueError, InvalidVersion, UnsupportedAlgorithm:
            skipped += f"; {path.name} is damaged, or is not a PEM file of that kind"
    return found, skipped
