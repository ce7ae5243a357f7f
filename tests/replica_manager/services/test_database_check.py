"""Mistakes in a database's address or scripts are reported at their line, and a right description compiles."""

import pytest

from exec_wrapper.stores.sql_servers import tcp_ports
from images.services.compiler import compile_description, compile_recipe
from replica_manager.services.description_check import check_description, load_description
from tests.replica_manager.services.descriptions import PHP, SECRETS, SERVED, TOP, written

SITE = TOP + PHP + '[postgresql]\ndatabase = "a"\ntrust = true\n'


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (SITE + "port = 543", "only root"),
        (SITE + "port = 6379", "port of Redis"),
        (SITE + 'host = "10.0.0.5"', "is an address"),
        (SITE + 'user = "pg_shop"', "reserved"),
        (SITE + 'init = ["a.sql"]', "there is no file"),
        (SITE + 'init = ["service.toml"]', "not a script"),
        (SITE + '[mariadb]\ndatabase = "mysql"', "reserved"),
        (SITE + '[mariadb]\ndatabase = "a"\ntrust = true', "only to [postgresql]"),
        (SECRETS + SERVED + 'host = "db"', "serve = true"),
    ],
)
def test_a_mistake_in_the_last_line(tmp_path, text, words):
    (finding,) = check_description(written(tmp_path, text))
    assert (finding.line, words in finding.message) == (text.count("\n") + 1, True)


@pytest.mark.parametrize(("key", "count"), [("", 0), ('host = "db"', 1), ('user = "shop"', 1), ("port = 5432", 1)])
def test_postgresql_takes_no_unchecked_login_over_tcp_by_default(tmp_path, key, count):
    findings = check_description(written(tmp_path, SITE.replace("trust = true", key)))
    assert ["has no `password`" in finding.message for finding in findings] == [True] * count


def test_only_a_database_that_asks_for_it_gets_a_port_and_a_name(tmp_path):
    text = SITE.replace('"a"', '"postgres"') + 'host = "db"\n[mariadb]\ndatabase = "a"\n[redis]\nhost = "cache"'
    service = load_description(written(tmp_path, text))
    assert tcp_ports(compile_description(service).processes) == [5432]
    assert any("127.0.0.1 cache\n127.0.0.1 db" in step.run for step in compile_recipe(service, tmp_path).steps)
