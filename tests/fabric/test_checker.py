"""The checker passes, and finds each planted fault."""

from collections import Counter

import pytest
from cryptography.exceptions import InvalidSignature

from images.fabric_orderer import chain
from replica_manager.proxy.fabric import broadcast, channel, record
from tests.agreement.pbft.removed_rules import edit
from tests.fabric.checker import EVENTS, run_seed
from tests.fabric.ledger import Fork
from tests.tiers import long

pytestmark = pytest.mark.slow


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("count", [5, long(500)])
def test_all_proxies_deliver_one_chain_with_every_accepted_envelope(count: int) -> None:
    seen = Counter(event for seed in range(count) for event in run_seed(seed)["events"])
    assert set(EVENTS) <= set(seen)


def test_a_fork_is_found_if_all_proxies_forget_their_last_block_at_a_restore() -> None:
    with pytest.raises(Fork):
        run_seed(0, forgets=True)


@pytest.mark.parametrize(
    ("owner", "name", "old", "new"),
    [
        (chain.Chain, "require", 'raise Refused(f"the cell has lost', 'Refused(f"the cell has lost'),
        (record.LastBlock, "_write", "replace_file(", "print("),
        (channel.Channel, "_require_envelopes", "if lost:", "if False:"),
        (channel.Channel, "_enter", "if awaited and", "if False and"),
        (channel.Channel, "_may_have_restarted", "self._can_confirm and", "False and"),
        (chain.Chain, "append", "require_transaction(configuration, envelope)", "pass"),
        (chain.Chain, "sign", "configuration.signer(", "max(b'', "),
        (chain.Chain, "_put_block", "is_exempt=True", "is_exempt=False"),
        (chain.Chain, "_wait_us", "0 <= waited_us <", "waited_us <"),
        (broadcast.Broadcasts, "_refusals", "one.stream.is_over or one.stream in ended", "False"),
    ],
)
@pytest.mark.long
def test_a_removed_rule_is_found(monkeypatch, owner, name: str, old: str, new: str) -> None:
    edit(getattr(owner, name), old, new)(monkeypatch)
    with pytest.raises((AssertionError, InvalidSignature)):  # noqa: PT012
        for seed in range(100):
            run_seed(seed)
