"""A password in a hand-edited file is refused, and no finding repeats it."""

import pytest

from replica_manager.services.description_check import check_description
from tests.replica_manager.config.examples import HOSTS, errors_of, findings_of
from tests.replica_manager.services.descriptions import PHP, TOP


@pytest.mark.parametrize("credentials", ["bob:Hunter2", "bob@example.org:Hunter2", "bob:Hunter2/x", "bob:Hunter2@x"])
@pytest.mark.parametrize("form", ['"{}"', "{}", '["{}"]'])
def test_a_repository_with_a_password_is_refused(tmp_path, credentials, form):
    url = f"rest:https://{credentials}@example.org/site"
    findings = findings_of(tmp_path, f"{HOSTS}\n[backup]\nrepository = {form.format(url)}\n")
    assert any(finding.severity == "error" for finding in findings)
    assert "Hunter2" not in str(findings)


@pytest.mark.parametrize("url", ["rest:https://h:8000/a@b", "rest:https://[::1]:8000/a@b", "sftp://bob@h:22//a@b"])
def test_an_at_sign_in_a_path_is_no_password(tmp_path, url):
    assert not errors_of(tmp_path, f'{HOSTS}\n[backup]\nrepository = "{url}"\n')


@pytest.mark.parametrize("table", ['[secret_environment]\nA = "8812731!"', "[environment]\nA = 8812731"])
def test_the_value_of_a_variable_is_not_repeated(tmp_path, table):
    (path := tmp_path / "service.toml").write_text(f"{TOP}{PHP}{table}\n")
    (finding,) = check_description(path)
    assert finding.path.endswith("environment.A")
    assert "8812731" not in finding.render("")
