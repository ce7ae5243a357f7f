"""A missing key file is an error, and no reason for a new key."""

import shutil

import pytest
from click.testing import CliRunner

from agreement.identifiers import MemberId
from replica_manager.admin.pki import keys, operators, proxies
from replica_manager.admin.pki.cell_keys import ensure_keys
from replica_manager.admin.pki.errors import KeysError
from replica_manager.admin.pki.signing_keys import ensure_membership
from replica_manager.cli.root import spare
from replica_manager.config.key_files import MADE, REVOKED, key_limits, limit_keys, revoked_keys
from replica_manager.config.loader import load
from replica_manager.config.paths import SERVED_MARK, CellPaths
from replica_manager.config.signing_files import SigningFileError
from tests.replica_manager.admin.byzantine.fake_servers import TEXT
from tests.replica_manager.config.examples import HOSTS, SMALLEST


def cell(directory, text):
    (directory / "spare.toml").write_text(text)
    return load(directory / "spare.toml")


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    "lost",
    [
        "authority.crt",
        "authority.key",
        "authority.*",
        "operator-authority.pem",
        "operator-authority.*",
        "server-0.key",
        "witness-0.key",
    ],
)
def test_a_lost_file_is_not_replaced(tmp_path, lost):
    config, directory = cell(tmp_path, HOSTS), tmp_path / "keys"
    ensure_keys(config, directory)
    for path in list(directory.glob(lost)):
        path.unlink()
    before = contents(directory)
    with pytest.raises(KeysError, match=r"is missing|No such file|has only an operator's"):
        ensure_keys(config, directory)
    assert contents(directory) == before


@pytest.mark.parametrize("lost", ["*", "server-1.*"])
def test_a_cell_that_has_served_misses_keys_that_have_left_no_trace(tmp_path, lost):
    config = cell(tmp_path, SMALLEST)
    paths = CellPaths.of(config)
    ensure_keys(config, paths.keys)
    (paths.state_dir / SERVED_MARK).touch()
    paths.log_directory.mkdir()
    paths.member_event_file(MemberId.server(1)).touch()
    for path in list(paths.keys.glob(lost)):
        path.unlink()
    with pytest.raises(KeysError, match="is missing, although"):
        ensure_keys(config, paths.keys)

    shutil.rmtree(paths.keys)
    keys.init(paths.keys, config.cell.name)
    assert "server-1" in ensure_keys(config, paths.keys, always=True)


@pytest.mark.parametrize("lost", ["membership.json", "handovers"])
def test_a_lost_membership_or_its_handovers_are_not_begun_anew(tmp_path, lost):
    config, directory = cell(tmp_path, TEXT), tmp_path / "keys"
    ensure_keys(config, directory)
    ensure_membership(config, directory)
    (directory / lost).unlink()
    before = contents(directory)
    with pytest.raises(SigningFileError, match=lost):
        ensure_membership(config, directory)
    assert contents(directory) == before


def test_an_interrupted_creation_is_completed(tmp_path):
    def interrupt(certificate, key):
        with pytest.raises(KeyboardInterrupt), keys.creating(tmp_path / certificate, [key]):  # noqa: PT012
            keys.write_private(tmp_path / key, keys.key_bytes(keys.new_key()))
            raise KeyboardInterrupt

    interrupt("authority.crt", "authority.key")
    assert keys.init(tmp_path, "shop")
    interrupt("operator-authority.pem", "operator-authority.key")
    assert operators.init_operators(tmp_path, "shop", "admin")
    assert list(tmp_path.glob(".*")) == [tmp_path / MADE]


def proxy(directory, name):
    return proxies.ensure_proxy_key(directory, name, "web"), lambda: proxies.revoke_proxy_key(directory, name, "web")


def operator(directory, name):
    file = operators.add_operator(directory, name, "alice", "viewer")
    return file, lambda: operators.revoke_operator(directory, name, "alice", in_use=directory / "none")


def follower(directory, name):
    file = operators.ensure_follower(directory, name, "b")
    return file, lambda: operators.revoke_operator(directory, name, file.stem, in_use=directory / "none")


@pytest.mark.parametrize("is_from_earlier_release", [False, True])
@pytest.mark.parametrize("issue", [proxy, operator, follower])
def test_a_lost_key_gets_a_successor_only_after_its_revocation(tmp_path, issue, is_from_earlier_release):
    config, directory = cell(tmp_path, HOSTS), tmp_path / "keys"
    ensure_keys(config, directory)
    file, revoke = issue(directory, config.cell.name)
    former = keys.key_id_of(keys.load_certificate(file))
    if is_from_earlier_release:
        shutil.rmtree(directory / MADE)
        ensure_keys(config, directory)
    shutil.rmtree(file.parent)
    with pytest.raises(
        KeysError, match=f"{file.name} is missing, although its key is still valid.* revoke {file.stem}"
    ):
        issue(directory, config.cell.name)
    revoke()
    issue(directory, config.cell.name)
    assert revoked_keys(directory) == {former} != {keys.key_id_of(keys.load_certificate(file))}


@pytest.mark.parametrize("issue", [proxy, operator])
def test_a_list_names_a_lost_key_until_it_is_revoked(tmp_path, issue):
    config, directory = cell(tmp_path, HOSTS), tmp_path / "keys"
    ensure_keys(config, directory)
    file, revoke = issue(directory, config.cell.name)
    file.unlink()
    words = ["keys", issue.__name__, "list", "-c", str(config.path)]
    assert f"{file.stem} is not listed" in CliRunner().invoke(spare, words).stderr
    revoke()
    result = CliRunner().invoke(spare, words)
    assert (result.exit_code, "not listed" in result.stderr) == (0, False)


def test_deleted_revocations_stay_in_force_and_are_made_again(tmp_path):
    config, directory = cell(tmp_path, HOSTS), tmp_path / "keys"
    ensure_keys(config, directory)
    operators.revoke(directory, config.cell.name, "ab" * 16, "mallory")
    for start_s in (5, 7):
        limit_keys(directory, {"server-0": start_s})
    shutil.rmtree(directory / REVOKED)
    assert (revoked_keys(directory), key_limits(directory)) == ({"ab" * 16}, {"server-0": 7})
    assert len(list((directory / MADE / REVOKED).iterdir())) == 2
    ensure_keys(config, directory)
    assert {path.name for path in (directory / REVOKED).iterdir()} == {f"{'ab' * 16}.pem", "server-0.before-7"}


def test_the_lost_key_of_a_one_machine_cells_proxy_can_be_revoked(tmp_path):
    config, directory = cell(tmp_path, SMALLEST), tmp_path / "keys"
    ensure_keys(config, directory)
    file, revoke = proxy(directory, config.cell.name)
    file.unlink()
    revoke()
    assert (proxy(directory, config.cell.name)[0].exists(), len(revoked_keys(directory))) == (True, 1)
