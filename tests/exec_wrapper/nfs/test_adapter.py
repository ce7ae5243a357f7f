"""The file service as the wrapper starts it, with the front's signatures."""

from contextlib import closing

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from exec_wrapper.adapter_contract import check_adapter, execute_all
from exec_wrapper.errors import UsageError
from exec_wrapper.main import load_adapter
from exec_wrapper.protocol import checked_requests as checked
from exec_wrapper.protocol.nfs.constants import CHANGING_PROCEDURES, NFS_PROGRAM, Procedure, Status
from exec_wrapper.protocol.nfs.handles import ROOT_HANDLE as TOP
from exec_wrapper.protocol.nfs.payloads import REFUSED, Call, decode_too_old, encode_payload
from exec_wrapper.protocol.nfs.rpc import encode_call
from exec_wrapper.protocol.operator_requests import UNKNOWN_REQUEST
from tests.exec_wrapper.nfs.calls import ADDRESS, LABEL, ROOT, changes, encode, results_of, wide

KEY, OTHER_KEY = (Ed25519PrivateKey.from_private_bytes(bytes([byte]) * 32) for byte in (1, 2))


def request(procedure, *arguments, signers=(KEY.sign,), **stamps):
    call = Call(ADDRESS, encode_call(1, NFS_PROGRAM, 3, procedure, ROOT, encode(arguments)), **stamps)
    return encode_payload(call, is_read=procedure not in CHANGING_PROCEDURES, signers=signers) + LABEL


CREATE = (Procedure.CREATE, TOP, b"f", 0, changes())


@pytest.fixture
def make(tmp_path):
    key, directories = tmp_path / "front_key.pub", {}
    key.write_text(KEY.public_key().public_bytes_raw().hex() + "\n")

    def make_one(*arguments, after=None):
        if after is not None:
            after.close()
        directory = directories.get(after, tmp_path / str(len(directories)))
        adapter = load_adapter("exec_wrapper.nfs", ["--directory", str(directory), "--front-key", str(key), *arguments])
        directories[adapter] = directory
        return adapter

    return make_one


def answers(adapter, requests):
    with closing(adapter):
        return [each.outcome.reply[1:] for each in execute_all(adapter, requests)]


@pytest.mark.slow
def test_it_keeps_the_contract_of_an_adapter(make):
    file = results_of(Procedure.CREATE, answers(make(), [request(*CREATE)])[0])[1][0]
    calls = [
        CREATE,
        (Procedure.WRITE, file, wide(5), 30_000, 0, b"x" * 30_000),
        (Procedure.SETATTR, file, changes(size=9000), 0),
        (Procedure.READ, file, wide(0), 10_000),
        (Procedure.MKDIR, TOP, b"d", changes()),
        (Procedure.SYMLINK, TOP, b"s", changes(), b"f"),
        (Procedure.READDIRPLUS, TOP, wide(0), wide(0), 500, 500),
        (Procedure.RENAME, TOP, b"s", TOP, b"f"),
        (Procedure.FSSTAT, TOP),
        CREATE,
        (Procedure.GETATTR, file),
    ]
    requests = [request(*call) for call in calls]
    statuses = [results_of(call[0], reply)[0] for call, reply in zip(calls, answers(make(), requests), strict=True)]
    assert statuses == [Status.OK] * 10 + [Status.STALE]
    check_adapter(make, requests, lambda adapter: make(after=adapter))


@pytest.mark.parametrize("arguments", [[], ["--revision=2"]])
def test_a_first_stamp_needs_revision_2_and_cannot_follow_the_stamp(make, arguments):
    requests = [request(*CREATE, stamp_us=stamp_us, first_us=2) for stamp_us in (2**60, 2, 1)]
    assert [one == REFUSED for one in answers(make(*arguments), requests)] == [not arguments, not arguments, True]


def marked(keys, *call, **stamps):
    mark = checked.encode_mark([key.public_key().public_bytes_raw() for key in keys], is_read=False)
    return mark + request(*call, signers=(), **stamps).removesuffix(LABEL)


@pytest.mark.parametrize("keys", [[KEY], [KEY, OTHER_KEY], [OTHER_KEY, KEY]])
def test_n1_a_mark_with_the_key_stands_for_a_signature(make, keys):
    """The stamps work as before, and a repetition in the other form gets the stored reply."""
    calls = [(CREATE, 1), (CREATE, 2**60), (CREATE, 2**60), ((Procedure.GETATTR, TOP), 2**60)]
    signed = [request(*call, stamp_us=stamp_us) for call, stamp_us in calls]
    unsigned = [marked(keys, *call, stamp_us=stamp_us) for call, stamp_us in calls]
    with closing(make()) as first, closing(make()) as second:
        expected = [each.outcome for each in execute_all(first, signed)]
        assert [each.outcome for each in execute_all(second, [*unsigned[:2], signed[2], unsigned[3]])] == expected
    assert decode_too_old(expected[0].reply[1:]) is not None


def test_n1_a_mark_with_another_key_is_refused_and_the_service_names_its_own(make):
    with closing(make()) as adapter:
        refusal, answer = (
            each.outcome for each in execute_all(adapter, [marked([OTHER_KEY], *CREATE), checked.KEY_QUESTION])
        )
    assert refusal == (UNKNOWN_REQUEST, b"")
    assert checked.decode_key_reply(answer.reply) == KEY.public_key().public_bytes_raw()


def test_only_the_front_is_served(make):
    assert answers(make(), [request(*CREATE, signers=signers) for signers in ([], [OTHER_KEY.sign])]) == [REFUSED] * 2


@pytest.mark.parametrize(("arguments", "uid"), [([], 65534), (["--no-root-squash"], 0)])
def test_root_is_squashed_by_default(make, arguments, uid):
    assert results_of(Procedure.CREATE, answers(make(*arguments), [request(*CREATE)])[0])[1][1].uid == uid


@pytest.mark.parametrize(
    ("option", "value"),
    [("--export", "files"), ("--quota-bytes", "0"), ("--front-key", "/"), ("--front-key", "/dev/null")],
)
def test_a_bad_argument_is_named(make, option, value):
    with pytest.raises(UsageError, match=option):
        make(option, value)
