"""The example `mediawiki` in a cell."""

from pathlib import Path

import pytest

from benchmarks.sites.client import send_to
from benchmarks.sites.flows import FLOWS, run_flow
from images.catalog import Catalog
from tests.vm.examples import running_example
from tests.vm.site_cell import require_undisturbed

pytestmark = [pytest.mark.vm, pytest.mark.long]


def test_a_user_publishes_an_article_and_confirms_an_address(directory: Path, catalog: Catalog) -> None:
    with running_example("mediawiki", directory, catalog) as wiki:
        run_flow("mediawiki", send_to(wiki.cell.client_addresses[0]), wiki.password, upload_bytes=100_000)
        client = wiki.client()
        FLOWS["mediawiki"](client).log_in(wiki.password)
        client.submit(
            client.get("/index.php?title=Special:ChangeEmail"), "wpNewEmail", {"wpNewEmail": "a@example.test"}
        )
        mail = wiki.mail("ConfirmEmail")
        assert (mail.sender, mail.recipients) == ("wiki@example.org", ["a@example.test"])
        client.get(wiki.link(mail, r"/\S+ConfirmEmail/\w+")).expect("has now been confirmed")
        require_undisturbed(wiki.cell)
