"""Every mistake in `[mail]` and `[[outside]]` is reported once, with its line."""

from pathlib import Path

import pytest

from replica_manager.services.description_check import check_description
from tests.replica_manager.services.descriptions import NODE, PHP, PROCESS, TOP, written
from tests.replica_manager.services.outside_rules import API_KEY, KEY, MAIL, SITE, rule

LOOKUP = 'kind = "lookup"\n'


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "secrets/gateway").mkdir(parents=True)
    (tmp_path / "secrets/gateway/api_key").write_text(API_KEY + "\n")
    return tmp_path


@pytest.mark.parametrize(
    ("text", "line", "words"),
    [
        (SITE + "[mail]\n", 5, "`senders` is missing (it takes a list of strings)"),
        (SITE + "[mail]\nsenders = []", 6, "no sender is allowed"),
        (SITE + '[mail]\nsenders = ["Shop <a@shop.test>"]', 6, "NAME@DOMAIN or @DOMAIN"),
        (SITE + '[mail]\nsenders = ["*@shop.test"]', 6, "NAME@DOMAIN or @DOMAIN"),
        (MAIL + 'relay = "relay.test"', 7, "HOST:PORT"),
        (MAIL + 'relay = "relay.test:70000"', 7, "port 70000"),
        (MAIL + 'relay = "10.0.0:25"', 7, "neither a host name nor an IP address"),
        (MAIL + 'relay = "relay.test:25"\ntls = "none"', 8, "would not be encrypted"),
        (MAIL + 'relay = "localhost:25"\ntls = "none"\naddress = "192.0.2.1:25"', 8, "would not be encrypted"),
        (MAIL + 'relay = "relay.test:587"\nuser = "a"', 8, "needs `password`"),
        (MAIL + 'relay = "relay.test:587"\nuser = "a"\npassword = "Pa55-word"', 9, "not the secret itself"),
        (SITE + rule("https://*.pay.test/"), 6, "wildcard"),
        (SITE + rule("https://*"), 6, "just * for any public host"),
        (SITE + rule("*"), 6, 'needs kind = "lookup" or kind = "deferred"'),
        (SITE + rule("*", 'kind = "effect"'), 7, "an effect needs a rule with its host"),
        (SITE + rule("*", LOOKUP + KEY), 8, "would send the secret to any host"),
        (SITE + rule("*", LOOKUP + 'field = "key"'), 8, "would send the secret to any host"),
        (SITE + rule("*", LOOKUP + 'address = "10.0.0.1:80"'), 8, "only public addresses"),
        (SITE + rule("*", LOOKUP) + rule("*", 'kind = "deferred"'), 9, "different `methods`"),
        (SITE + PROCESS + 'ready = "127.0.0.1:80"\n' + rule("*", LOOKUP), 10, "listens on port 80"),
        (SITE + rule("https://pay.test/?a=1"), 6, "a query"),
        (SITE + rule("https://pay.test:70000"), 6, "the port"),
        (SITE + rule("https://pay..test"), 6, "not a valid host name"),
        (SITE + rule("https://pay.test/a/../b"), 6, "the path has"),
        (SITE + rule("https://10.1.2.3/"), 6, 'address = "10.1.2.3:443"'),
        (SITE + rule("http://localhost:9000/"), 6, 'address = "localhost:9000"'),
        (SITE + rule("http://pay.test:25/"), 6, "use [mail]"),
        (SITE + rule("https://mail.test:993/"), 6, "is for IMAP"),
        (TOP + NODE + rule("http://pay.test:3000/"), 7, "listens on port 3000"),
        (SITE + rule("http://127.0.0.1:8080/cron"), 6, "an effect on the site's own URL"),
        (TOP + 'url = "https://shop.test"\n' + PHP + rule("http://SHOP.test"), 7, "an effect on the site's own URL"),
        (SITE + rule(more="methods = []"), 7, "no method"),
        (SITE + rule(more='methods = ["post"]'), 7, "`POST`"),
        (SITE + rule(more='kind = "lookups"'), 7, "did you mean `lookup`?"),
        (SITE + rule("https://pay.test") + rule("https://PAY.test:443/"), 8, "line 5 already covers GET and POST"),
        (SITE + rule(more='secret = "api_key"'), 7, "needs `header` or `field`"),
        (SITE + rule(more='field = "key"'), 7, "needs `secret`"),
        (SITE + rule(more=KEY + 'field = "key"'), 9, "either"),
        (SITE + rule(more='prefix = "Bearer "'), 7, "needs `header`"),
        (SITE + rule(more='secret = "api_key"\nheader = "Host"'), 8, "sets Host itself"),
        (SITE + rule("http://pay.test", KEY), 6, "without encryption"),
        (SITE + rule(more='ca_file = "missing.pem"'), 7, "cannot be read"),
        (SITE + rule(more='ca_file = "service.toml"'), 7, "not a certificate"),
        (SITE + PROCESS + 'ready = "127.0.0.1:25"\n[mail]\nsenders = ["@site.test"]', 8, "remove the mail server"),
        (TOP + 'secrets = ["api_key"]\n' + PHP + rule(more=KEY), 8, "also in `secrets`"),
        (SITE + '[[file]]\npath = "/a"\nsource = "secrets/gateway"', 7, "must not enter the image"),
        (SITE + '[[file]]\npath = "/a"\nsource = "secrets/gateway/api_key"', 7, "must not enter the image"),
        (SITE + f'[[file]]\npath = "/a"\ncontent = "KEY={API_KEY}"', 7, "secret `api_key`"),
        (TOP + f'environment = {{ KEY = "{API_KEY}" }}\n' + PHP, 3, "secret `api_key`"),
    ],
)
def test_a_mistake_is_reported_once_with_its_line(directory: Path, text: str, line: int, words: str) -> None:
    (finding,) = check_description(written(directory, text))
    assert (finding.severity, finding.line) == ("error", line)
    assert words in finding.render("service.toml")
    assert API_KEY not in finding.render("service.toml")


@pytest.mark.parametrize(
    ("text", "line", "words"),
    [
        (MAIL + 'relay = "relay.test:465"', 7, 'tls = "implicit"'),
        (MAIL + 'address = "127.0.0.1:25"', 7, "without `relay`"),
        (SITE + rule(more='secret = "other"\nfield = "key"'), 7, "secrets/gateway/other"),
        (SITE + rule(more=KEY + 'prefix = "Bearer"'), 9, '"Bearer "'),
        (TOP + 'url = "https://shop.test"\n' + PHP + rule("https://shop.test", 'kind = "lookup"'), 7, "does not see"),
    ],
)
def test_a_doubtful_setting_gets_a_warning(directory: Path, text: str, line: int, words: str) -> None:
    (finding,) = check_description(written(directory, text))
    assert (finding.severity, finding.line) == ("warning", line)
    assert words in finding.render("service.toml")


def test_a_service_without_rules_keeps_its_mail_server_and_its_state_directories(directory: Path) -> None:
    text = (
        'name = "a"\nstate = ["/outside", "/redis", "/var/lib/spare-redis"]\n'
        + PHP
        + PROCESS
        + 'ready = "127.0.0.1:25"'
    )
    assert [one for one in check_description(written(directory, text)) if one.severity == "error"] == []


def test_rules_may_differ_only_in_their_methods_or_be_nested(directory: Path) -> None:
    text = MAIL + 'relay = "[::1]:25"\ntls = "none"\n' + rule(more='methods = ["GET"]\n' + KEY)
    text += rule(more='methods = ["POST"]\n') + rule("https://pay.test/v1/tokens", 'kind = "lookup"\n')
    text += rule("*", LOOKUP + 'methods = ["GET"]\n') + rule("*", 'kind = "deferred"\nmethods = ["POST"]\n')
    text += rule("http://search.test:9200", KEY + 'address = "10.0.0.5:9200"\n')
    assert check_description(written(directory, text)) == []


@pytest.mark.parametrize("is_link", [False, True])
def test_a_copy_of_a_secret_or_a_link_to_it_is_found_among_the_sources(directory: Path, is_link: bool) -> None:
    (directory / "site").mkdir()
    if is_link:
        (directory / "site/.env").symlink_to("../secrets/gateway/api_key")
    else:
        (directory / "site/.env").write_text(f"KEY={API_KEY}\n")
    (finding,) = check_description(written(directory, SITE + '[[file]]\npath = "/srv/shop"\nsource = "site"'))
    assert (finding.severity, finding.line, "site/.env" in finding.message) == ("error", 7, True)


def test_a_container_may_call_other_hosts_on_its_own_port(directory: Path) -> None:
    text = TOP + '[container]\nimage = "shop"\nport = 80\n' + rule("http://feeds.test/")
    assert [one for one in check_description(written(directory, text)) if one.severity == "error"] == []
