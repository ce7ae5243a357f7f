"""A database has the locale of its description, and loads no state with another one."""

import itertools
import subprocess
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest
from click.testing import CliRunner

from exec_wrapper.adapters.http.service import Service
from exec_wrapper.adapters.sql.server import sql_server
from exec_wrapper.adapters.state import make_state
from exec_wrapper.protocol.description import Description
from exec_wrapper.stores.sql_servers import postgresql_server
from exec_wrapper.stores.store import StoreError
from images.services.compiler import compile_description, compile_recipe
from replica_manager.cli.init import init
from replica_manager.config.findings import ConfigError
from replica_manager.services.description_check import load_description
from tests.exec_wrapper.conftest import compiled_shim
from tests.exec_wrapper.database_servers import NEEDS
from tests.needs import need
from tests.postgres import replicas
from tests.scratch import scratch_directory


@pytest.mark.parametrize("template", ["postgresql", "django"])
@pytest.mark.parametrize(("given", "name"), [("POSIX", "C"), ("en_US.utf8", "en_US.UTF-8")])
def test_the_locale_of_a_new_site_reaches_its_image(tmp_path, template, given, name):
    assert CliRunner().invoke(init, [str(tmp_path), "--service", template, "--locale", given]).exit_code == 0
    service = load_description(tmp_path / "service.toml")
    assert f"--lc-collate={name} --lc-ctype={name} " in str(compile_description(service).processes[0].prepare_command)
    assert ("localedef" in str(compile_recipe(service, tmp_path).steps)) == (name != "C")


@pytest.mark.parametrize(
    ("service", "locale", "cause"),
    [
        *(("postgresql", name, "such as en_US.UTF-8") for name in ("", "en_US", "de_DE.ISO-8859-1", "C\n")),
        ("wordpress", "C", "no PostgreSQL database"),
        ("key-value", "C", "no choice of locale"),
    ],
)
def test_an_unsuitable_locale_creates_no_site(tmp_path, service, locale, cause):
    result = CliRunner().invoke(init, [str(tmp_path), "--service", service, "--locale", locale])
    assert cause in str(result.exception)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("kind", "cause"), [("postgresql", "not a supported locale"), ("mariadb", "applies only")])
def test_a_description_with_an_unsuitable_locale_is_refused(tmp_path, kind, cause):
    file = tmp_path / "service.toml"
    file.write_text(f'name = "a"\n[php]\nroot = "/srv"\n[{kind}]\ndatabase = "a"\nlocale = "english"\n')
    with pytest.raises(ConfigError, match=cause):
        load_description(file)


@pytest.mark.long
@pytest.mark.parametrize("is_served", [True, False])
def test_a_state_loads_only_under_its_own_locale(is_served):
    need(*NEEDS["postgresql"])
    with ExitStack() as stack:
        stores = {name: _open_store(stack, name, is_served) for name in ("C", "C.UTF-8")}
        states = {name: list(store.snapshot_records()) for name, store in stores.items()}
        assert [b"the locale" in b"".join(state) for state in states.values()] == [True, False]
        for own, other in itertools.permutations(stores):
            with pytest.raises(StoreError, match=f"the locale {other}, but this image has {own};"):
                stores[own].take_state(iter(states[other]))
            stores[own].take_state(iter(states[own]))
            assert list(stores[own].snapshot_records()) == states[own]
            with psycopg.connect(host=stores[own].socket_directory, dbname="app", user="root") as connection:
                found = connection.execute("SELECT upper('é'), getdatabaseencoding()").fetchone()
            assert found == ("é" if own == "C" else "É", "UTF8")


@pytest.mark.long
def test_returned_rows_are_sorted_in_a_locale_where_i_has_another_capital(monkeypatch):
    need(*NEEDS["postgresql"])

    def turkish_server(*arguments, **places):
        server, store = sql_server(*arguments, **places, locale="tr_TR.UTF-8")
        return replace(server, environment={**server.environment, "LOCPATH": str(locales)}), store

    monkeypatch.setattr(replicas, "sql_server", turkish_server)
    with scratch_directory() as locales:
        subprocess.run(["localedef", "--inputfile=tr_TR", "--charmap=UTF-8", locales / "tr_TR.UTF-8"], check=True)
        with replicas.running_replicas() as running, closing(running.connect()) as db:
            assert db.execute("SELECT lower('I') = 'i'").fetchone() == (False,)
            db.execute("CREATE TABLE t (n int); INSERT INTO t VALUES (2), (1)")
            assert db.execute("UPDATE t SET n = n RETURNING n").fetchall() == [(1,), (2,)]
            running.assert_equal()


def _open_store(stack: ExitStack, locale: str, is_served: bool):
    root: Path = stack.enter_context(scratch_directory())
    (root / "password").write_text("password")
    options = {"directory": f"{root}/db", "socket_directory": f"{root}/sockets", "locale": locale}
    if is_served:
        server, spec = sql_server("app", str(root), None, f"{root}/run", **options)
    else:
        server, spec = postgresql_server("app", **options)
    places = {"state_directory": f"{root}/state", "run_directory": f"{root}/run", "shim_path": compiled_shim()}
    description = Description("site", "", processes=[server], stores=[spec], **places)
    stack.enter_context(closing(Service(description))).start_databases()
    state = stack.enter_context(closing(make_state(description)))
    state.open()
    return state.stores[spec.name]
