"""The settings of a core, and how they follow from the configuration."""

import dataclasses

import msgspec
import pytest
from msgspec.structs import replace

from agreement.pbft.membership import OPERATOR
from exec_wrapper.protocol.operator_requests import PREFIX
from replica_manager.byzantine.configured import differences, rules_of, settings_of
from replica_manager.byzantine.settings import Application, Settings
from replica_manager.config.byzantine_rules import REQUEST_BYTES_LIMIT
from replica_manager.config.schema import Config
from replica_manager.intake.forwarding import ADDED_BYTES_MAX
from replica_manager.protocol.control_errors import ControlError
from tests.agreement.pbft.fake_signer import RULES, membership_of

GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
BASE = {
    "cell": {"name": "test", "mode": "pbft", "servers": 4},
    "service": {"listen": "framed"},
    "byzantine": {"clients": ["alice", "bob"]},
}


def config_of(**sections):
    changed = {name: BASE.get(name, {}) | keys for name, keys in sections.items()}
    return msgspec.convert(BASE | changed | {"server": [{"id": one} for one in range(4)]}, Config)


def membership_for(config):
    return membership_of(rules=rules_of(config))


def test_a_core_that_is_given_no_settings_has_the_defaults_of_the_configuration():
    configured = settings_of(config_of(), is_founder=True)
    assert dataclasses.replace(configured, recovery_interval_ms=0) == Settings(
        configured.agreement, is_founder=True, has_reads=True
    )
    assert Application.of(membership_for(config_of())) == Application.of(membership_of()) == Application()


def test_the_reply_cache_has_room_for_the_largest_reply():
    assert settings_of(config_of(), is_founder=True).reply_bytes_max > Application().frame_bytes_max


def test_a_server_does_not_accept_a_lossy_log_unless_it_is_told_to():
    assert not settings_of(config_of(), is_founder=False).accepts_loss


def test_intervals_in_seconds_become_milliseconds():
    settings = settings_of(config_of(recovery={"interval_s": 7, "dissent_interval_s": 9}), is_founder=False)
    assert (settings.recovery_interval_ms, settings.dissent_interval_ms) == (7000, 9000)


@pytest.mark.parametrize(
    ("configured", "is_forwarded", "agreed"),
    [(5000, False, 5000), (5000, True, 5000 + ADDED_BYTES_MAX), (2 * REQUEST_BYTES_LIMIT, False, REQUEST_BYTES_LIMIT)],
)
def test_the_request_limit_leaves_room_for_added_headers_and_fits_into_a_batch(configured, is_forwarded, agreed):
    config = config_of(limits={"request_bytes_max": configured}, http={"forwarded_headers": is_forwarded})
    assert rules_of(config).request_bytes_max == agreed


def test_the_rules_name_the_mode_the_protocol_and_the_determinism():
    config = config_of(cell={"mode": "rebft"}, service={"listen": "http", "determinism": "best-effort"})
    assert (rules_of(config).has_passive_servers, rules_of(config_of()).has_passive_servers) == (True, False)
    assert Application.of(membership_for(config)) == Application(is_http=True, is_best_effort=True)


@pytest.mark.parametrize(
    ("change", "keys"),
    [
        ({"timeouts": {"election_ms": 7777}}, []),
        ({"cell": {"mode": "rebft"}}, ["mode"]),
        ({"cell": {"f": 2}}, ["f"]),
        ({"service": {"listen": "http", "determinism": "best-effort"}}, ["listen", "determinism"]),
        ({"byzantine": {"clients": ["alice"], "checkpoint_slots": 5}}, ["checkpoint_slots", "clients"]),
        ({"byzantine": {"weights": [2, 1, 1, 1]}}, ["weights"]),
    ],
)
def test_a_changed_file_differs_from_the_membership_in_the_keys_that_servers_must_agree_on(change, keys):
    assert differences(config_of(**change), membership_for(config_of())) == keys


@pytest.mark.parametrize("data", [b"\xc1", b"\x91\xa1x"])
def test_damaged_settings_in_a_membership_are_refused(data):
    with pytest.raises(ControlError, match="membership are damaged"):
        Application.of(membership_of(rules=replace(RULES, application=data)))


@pytest.mark.parametrize(
    ("is_http", "client", "payload", "expected"),
    [
        (False, "alice", b"anything", True),
        (False, "alice", PREFIX + b"job", False),
        (True, "alice", GET, True),
        (True, "alice", GET + GET, False),
        (True, OPERATOR, PREFIX + b"job", True),
    ],
)
def test_a_client_may_send_one_request_and_never_one_of_the_operator(is_http, client, payload, expected):
    assert Application(is_http=is_http).is_well_formed(client, payload) == expected
