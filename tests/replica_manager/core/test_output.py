"""`CoreOutput`."""

from dataclasses import fields

import pytest

from replica_manager.core.output import CoreOutput

EVERYDAY = {"proposals", "large_proposals", "broadcasts", "sends", "frames", "openings", "replies"}


@pytest.mark.parametrize("name", [one.name for one in fields(CoreOutput)])
def test_has_more_covers_every_field_that_the_server_would_otherwise_skip(name):
    output = CoreOutput()
    assert not output.has_more
    setattr(output, name, ["anything"])
    assert output.has_more == (name not in EVERYDAY)
