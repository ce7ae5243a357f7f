"""What a proxy and the cell refuse, and with which status."""

import asyncio

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from fabric_protos.common import common_pb2, configtx_pb2, configuration_pb2, policies_pb2
from fabric_protos.msp import msp_config_pb2
from fabric_protos.orderer import configuration_pb2 as orderer_pb2
from fabric_protos.peer import configuration_pb2 as peer_pb2

from benchmarks.fabric.channels import (
    CHANNEL,
    batch_size,
    channel_config,
    genesis_block,
    implicit,
    organization_group,
    out_of,
    seek,
)
from benchmarks.fabric.organizations import issue, revocation_list
from images.fabric_orderer import requests
from images.fabric_orderer.configuration import Configuration
from images.fabric_orderer.identities import Role
from images.fabric_orderer.messages import Refused, encode, open_envelope
from images.fabric_orderer.policies import Principal, Threshold, is_satisfied
from images.fabric_orderer.updates import check_config_envelope, config_payload, updated
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.proxy.fabric.files import Signer, read_genesis
from replica_manager.proxy.fabric.record import LastBlock
from tests.fabric.ledger import difference, edited, element, setting, signed_update
from tests.fabric.world import ADMINS, ORDERERS, ORG1, ORG2, organization, simulate

CONFIG = channel_config(ORDERERS, [ORG1, ORG2])
ORG3, MIDDLE = organization("Org3"), issue(ORG1.authority, "middle", is_authority=True)
MSP, VALIDATION = "Application/Org1/values:MSP", "Orderer/policies:BlockValidation"
LIMITS = setting("Orderer/values:BatchSize", batch_size(3))


def apply(update, *signers) -> Configuration:
    return updated(Configuration(CHANNEL, CONFIG), open_envelope(signed_update(update, *signers or ADMINS)))


def msp(**changes):
    return setting(MSP, ORG1.msp(**changes))


def root(**options) -> dict:
    return {"root_certs": [ORG1.authority.pem, issue("Org1", "new", **{"is_authority": True} | options).pem]}


def with_signature(envelope: bytes, sign) -> bytes:
    payload = common_pb2.Envelope.FromString(envelope).payload
    return common_pb2.Envelope(payload=payload, signature=sign(payload)).SerializeToString()


GOOD = ORG1.client.envelope(CHANNEL, b"good")
ENVELOPES = {
    "not a message": (b"\xff\xff", 400),
    "empty": (b"", 400),
    "no header": (common_pb2.Envelope(payload=b"\x12\x01x", signature=b"x").SerializeToString(), 400),
    "unknown channel": (ORG1.client.envelope("two", b""), 400),
    "oversized": (ORG1.client.envelope(CHANNEL, bytes(1 << 20)), 400),
    "configuration": (ORG1.admin.envelope(CHANNEL, b"", "CONFIG"), 400),
    "orderer transaction": (ORG1.admin.envelope(CHANNEL, b"", "ORDERER_TRANSACTION"), 400),
    "damaged update": (ORG1.admin.envelope(CHANNEL, b"\xff", "CONFIG_UPDATE"), 400),
    "expired": (ORG1.member("client", days=(0, 1)).envelope(CHANNEL, b""), 400),
    "unsigned": (with_signature(GOOD, lambda _: b""), 403),
    "another key": (with_signature(GOOD, ORG1.admin.sign), 403),
    "high s": (with_signature(GOOD, lambda data: ORG1.client.sign(data, is_high=True)), 403),
    "no writer": (ORG1.peer.envelope(CHANNEL, b""), 403),
    "unknown MSP": (ORG3.client.envelope(CHANNEL, b""), 403),
    "self-signed": (issue("Org1", "ca.Org1", ["client"]).envelope(CHANNEL, b""), 403),
    "an authority": (ORG1.member("client", is_authority=True).envelope(CHANNEL, b""), 403),
    "two roles": (issue(ORG1.authority, "both", ["client", "peer"]).envelope(CHANNEL, b""), 403),
    "another curve": (ORG1.member("client", curve=ec.SECP224R1).envelope(CHANNEL, b""), 403),
    "older than its authority": (ORG1.member("client", days=(-1, 99)).envelope(CHANNEL, b""), 403),
}


@pytest.mark.parametrize("name", ENVELOPES)
def test_a_bad_envelope_gets_fabrics_status_and_ends_its_stream(name: str) -> None:
    async def scenario(world) -> None:
        responses = await world.proxies[0].broadcast(GOOD + b"\x78\x01", ENVELOPES[name][0], GOOD)
        assert [one.status for one in responses] == [200, ENVELOPES[name][1]]
        await world.settle()
        assert world.ledger.envelopes == [GOOD]

    simulate(scenario)


def test_deliver_follows_its_request() -> None:
    async def scenario(world) -> None:
        async def ask(*request, reader=ORG2.peer, **options) -> list[int]:
            responses = await world.proxies[1].deliver(seek(reader, *request, **options))
            return [one.status or one.block.header.number for one in responses]

        await world.proxies[0].broadcast(*[GOOD] * 25)
        await world.settle()
        assert await ask("oldest", "newest") == [0, 1, 2, 3, 200]
        assert (await ask("newest", "newest"), await ask(2, "oldest")) == ([3, 200], [2, 200])
        assert await ask(3, 9, behavior="FAIL_IF_NOT_READY") == [3, 404]
        assert (await ask(5, 9), await ask(2, 1), await ask(0, 0, "two")) == ([404], [400], [404])
        assert await ask(0, 0, reader=ORG3.peer) == await ask(0, 0, reader=ORG1.member("peer", days=(0, 1))) == [403]
        late = ORG1.peer.envelope(CHANNEL, open_envelope(seek(ORG1.peer, 0, 0)).data, "DELIVER_SEEK_INFO", age_s=1000)
        assert [one.status for one in await world.proxies[1].deliver(late)] == [400]
        bare = await world.proxies[1].deliver(seek(ORG1.peer, 0, 1, content_type="HEADER_WITH_SIG"))
        assert [one.block.HasField("data") for one in bare[:2]] == [True, False]

        waiting = [asyncio.create_task(one) for one in (ask("next_commit", "next_commit", reader=ORG1.peer), ask(4, 9))]
        await asyncio.sleep(1)
        revocation = ORG2.msp(revocation_list=[revocation_list(ORG2.authority, ORG2.peer)])
        update = difference(CONFIG, edited(CONFIG, setting("Application/Org2/values:MSP", revocation)))
        assert (await world.proxies[2].broadcast(signed_update(update, ORG2.admin)))[0].status == 200
        assert [await one for one in waiting] == [[4, 200], [403]]

    simulate(scenario)


def test_a_full_store_signs_and_delivers_what_it_has_accepted() -> None:
    async def scenario(world) -> None:
        await world.proxies[0].broadcast(GOOD)
        world.set_quota(1)
        (response,) = await world.proxies[0].broadcast(GOOD)
        assert (response.status, "spare service quota" in response.info) == (503, True)
        await world.settle()
        assert world.ledger.envelopes == [GOOD]

    simulate(scenario)


def test_one_organization_cannot_seal_a_block_nor_take_the_place_of_another() -> None:
    async def scenario(world) -> None:
        await world.settle()
        world.restart(1)
        for task in (*world.proxies[1].tasks, *world.proxies[2].tasks):
            task.cancel()
        await world.proxies[0].broadcast(GOOD)
        await asyncio.sleep(1)
        channel = world.proxies[0].channel
        header = requests.header_of((await channel.call(requests.BLOCK, [1, 0]))[0])
        for signer in (ORDERERS[0].member("orderer"), ORDERERS[1].client, ORG1.orderer):
            own = signer.signature_header().SerializeToString()
            await channel.call(requests.SIGN, [own, 1, signer.sign(header.signed_bytes(own))])
        assert (await world.fetch(), len(world.ledger.blocks)) == (200, 1)
        world.restart(1)
        await asyncio.sleep(1)
        assert (await world.fetch(), world.ledger.envelopes) == (200, [GOOD])

    simulate(scenario)


def renewed(days: tuple[int, int]):
    return msp(root_certs=[issue("Org1", "ca.Org1", is_authority=True, days=days, key=ORG1.authority.key).pem])


def acls(*policies: str):
    resources = {f"qscc/Call{number}": peer_pb2.APIResource(policy_ref=name) for number, name in enumerate(policies)}
    return setting("Application/values:ACLs", peer_pb2.ACLs(acls=resources))


CROSS_SIGNED = issue(ORDERERS[0].authority, "cross", is_authority=True, key=ORDERERS[1].authority.key)
ACCEPTED = {
    "ACLs": acls("Readers", "Org1/Admins", "/Channel/Orderer/Admins", ""),
    "renewed root": renewed((0, 7300)),
    "limits": LIMITS,
    "timeout": setting("Orderer/values:BatchTimeout", orderer_pb2.BatchTimeout(timeout="1m1.5s")),
    "endpoints": setting("Orderer/Orderer1/values:Endpoints", configuration_pb2.OrdererAddresses(addresses=["a:1"])),
    "new member": setting("Application/Org3", organization_group(ORG3)),
    "new orderer": setting("Orderer/Org3", organization_group(ORG3, is_orderer=True)),
    "removed member": lambda group: element(group, "Application").groups.pop("Org2"),
    "second root": msp(**root()),
    "revocation": msp(revocation_list=[revocation_list(ORG1.authority, ORG1.client)]),
    "stricter blocks": setting(VALIDATION, implicit("ALL", "Writers")),
}
_DNS = x509.NameConstraints([x509.DNSName("example.com")], None)
REFUSED = {
    "Capabilities is not supported": setting(
        "values:Capabilities", configuration_pb2.Capabilities(capabilities={"V2_0": configuration_pb2.Capability()})
    ),
    "must be etcdraft": setting("Orderer/values:ConsensusType", orderer_pb2.ConsensusType(type="BFT")),
    "in the normal state": setting("Orderer/values:ConsensusType", orderer_pb2.ConsensusType(type="etcdraft", state=1)),
    "with SHA256": setting("values:HashingAlgorithm", configuration_pb2.HashingAlgorithm(name="SHA3_256")),
    "value is not supported": setting("Orderer/values:KafkaBrokers", batch_size()),
    "Consortiums is not supported": setting("Consortiums", configtx_pb2.ConfigGroup()),
    "only letters": setting("Application/Org_3", organization_group(ORG3)),
    "unknown fields": setting("Orderer/values:BatchTimeout", batch_size()),
    "at most AbsoluteMaxBytes": setting("Orderer/values:BatchSize", batch_size(1, 3, 2)),
    "like 2s": setting("Orderer/values:BatchTimeout", orderer_pb2.BatchTimeout(timeout="2")),
    "needs Endpoints": lambda group: element(group, "Orderer/Orderer1").values.pop("Endpoints"),
    "Application must exist": lambda group: group.groups.pop("Application"),
    "no policy 'Admins'": lambda group: element(group, "Application/Org2").policies.pop("Admins"),
    "no policy '/Channel'": lambda group: setattr(element(group, MSP), "mod_policy", "/Channel"),
    "begins later than before": renewed((20, 7300)),
    "another id": msp(name="Org9"),
    "differently": setting("Application/Org3", organization_group(type(ORG1)("Org1"))),
    "X.509": setting(MSP, msp_config_pb2.MSPConfig(type=1)),
    "needs administrators": msp(fabric_node_ous=None),
    "not from an authority": msp(admins=[ORG2.admin.pem]),
    "neither a client": msp(admins=[ORG1.peer.pem]),
    "one well-formed PEM": msp(root_certs=[ORG1.authority.pem * 2]),
    "CA attribute": msp(**root(is_authority=False)),
    "named NIST curve": msp(**root(curve=ec.SECP256K1)),
    "extension 2.5.29.30": msp(**root(extensions=[_DNS])),
    "not self-signed": msp(root_certs=[MIDDLE.pem]),
    "two authorities": msp(root_certs=[ORG1.authority.pem] * 2),
    "is revoked": msp(intermediate_certs=[MIDDLE.pem], revocation_list=[revocation_list(ORG1.authority, MIDDLE)]),
    "no effect": msp(revocation_list=[revocation_list(ORG2.authority, ORG1.client)]),
    "list is malformed": msp(revocation_list=[b"x"]),
    "only signature policies": setting(VALIDATION, policies_pb2.Policy(type=2)),
    "would need 1 organizations": setting(
        VALIDATION, out_of(2, "Orderer1.orderer", "Orderer1.member", "Orderer2.orderer", "Orderer3.orderer")
    ),
    "but must need 2": setting("Orderer/Orderer1/policies:Writers", out_of(0)),
    "would not satisfy": setting(VALIDATION, implicit("MAJORITY", "Admins")),
    "share the key": setting("Orderer/Orderer1/values:MSP", ORDERERS[0].msp(root_certs=[ORDERERS[1].authority.pem])),
    "could sign for both": setting(
        "Orderer/Orderer1/values:MSP", ORDERERS[0].msp(intermediate_certs=[CROSS_SIGNED.pem])
    ),
    "ACLs: 'qscc/Call1' names the policy '/Channel', which": acls("Readers", "/Channel"),
    "names the policy 'Reader', which does not exist": acls("Reader"),
}


@pytest.mark.parametrize("name", ACCEPTED)
def test_a_supported_update_gives_the_wanted_configuration(name: str) -> None:
    update = difference(CONFIG, edited(CONFIG, ACCEPTED[name]))
    assert apply(update).config == configtx_pb2.Config(sequence=1, channel_group=update.write_set)


@pytest.mark.parametrize("reason", REFUSED)
def test_an_update_that_a_peer_might_not_load_is_refused(reason: str) -> None:
    with pytest.raises(Refused, match=reason):
        apply(difference(CONFIG, edited(CONFIG, REFUSED[reason])))


def test_an_update_needs_the_right_versions_and_the_former_policy() -> None:
    def refusal(change, *signers, edit=LIMITS) -> str:
        change(update := difference(CONFIG, edited(CONFIG, edit)))
        with pytest.raises(Refused) as caught:
            apply(update, *signers)
        return str(caught.value)

    def version(name: str, path: str, number: int):
        return lambda update: setattr(element(getattr(update, name), path), "version", number)

    def keep(_update) -> None:
        pass

    assert "read another version" in refusal(version("read_set", "Application", 1))
    assert "must get version 1" in refusal(version("write_set", "Orderer/values:BatchSize", 2))
    assert "without raising" in refusal(version("write_set", "Application", 0), edit=ACCEPTED["new member"])
    assert "changes nothing" in refusal(keep, edit=keep)
    assert "do not satisfy" in refusal(keep, ORDERERS[0].admin, ORDERERS[0].admin, ORDERERS[1].orderer, ORG1.admin)
    assert "signature 3" in refusal(keep, ORDERERS[0].admin, ORDERERS[1].admin, ORG3.admin)
    seizing = setting("Application/Org1/policies:Admins", out_of(1, "Org2.admin"))
    assert "do not satisfy" in refusal(keep, ORG2.admin, edit=seizing)


def test_the_cell_repeats_the_update_of_a_proxy() -> None:
    former, update = Configuration(CHANNEL, CONFIG), difference(CONFIG, edited(CONFIG, LIMITS))
    request = open_envelope(signed_update(update, *ADMINS))

    def check(result: Configuration, signer=ORDERERS[0].orderer, nonce: bytes = b"nonce") -> None:
        header = common_pb2.SignatureHeader(creator=signer.signature_header().creator, nonce=nonce)
        payload = encode(config_payload(result, request, encode(header), 0))
        check_config_envelope(
            former, open_envelope(encode(common_pb2.Envelope(payload=payload, signature=signer.sign(payload))))
        )

    check(right := apply(update))
    for wrong in (
        [apply(difference(CONFIG, edited(CONFIG, ACCEPTED["timeout"])))],
        [right, ORG1.admin],
        [right, ORDERERS[0].orderer, b""],
    ):
        with pytest.raises(Refused):
            check(*wrong)


def test_each_rule_takes_the_first_signer_that_fits() -> None:
    member, admin = Principal("A", Role.MEMBER), Principal("A", Role.ADMIN)
    signers = [("A", {Role.MEMBER}), ("A", {Role.MEMBER, Role.ADMIN})]
    assert is_satisfied(Threshold(2, (member, admin)), signers)
    assert not is_satisfied(Threshold(2, (member, admin)), signers[::-1])
    assert is_satisfied(Threshold(2, (member, admin), is_implicit=True), signers[1:])


def test_a_proxy_refuses_files_that_it_cannot_use(tmp_path) -> None:
    def genesis(content: bytes, f: int = 1):
        (tmp_path / "block").write_bytes(content)
        return read_genesis(tmp_path / "block", f, 1 << 20)

    right = genesis(content := encode(genesis_block(CONFIG)))
    weak = encode(genesis_block(edited(CONFIG, setting(VALIDATION, implicit("ANY", "Writers")))))
    for arguments, reason in [([weak], "1 organizations"), ([content, 2], "2 organizations"), ([b""], "not block 0")]:
        with pytest.raises(ProcessError, match=reason):
            genesis(*arguments)
    last = LastBlock(tmp_path, right)
    with pytest.raises(ProcessError, match="another proxy"):
        LastBlock(tmp_path, right)
    last.close()
    last.path.write_text("7 12")
    with pytest.raises(ProcessError, match="damaged"):
        LastBlock(tmp_path, right)
    own = ORDERERS[0].write(tmp_path, ORDERERS[0].client) / "msp"
    with pytest.raises(Refused, match="does not name its role"):
        Signer.read(own).creator_in(right.configuration)
    (own / "keystore/priv_sk").write_bytes(ORG1.client.key_pem)
    with pytest.raises(ProcessError, match="no key for"):
        Signer.read(own)
