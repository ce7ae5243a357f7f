"""A project that is large, or that expands, is converted or refused before it takes much time or memory."""

from pathlib import Path

import pytest

from replica_manager.services.compose.passwords import _embedded
from tests.replica_manager.services.compose.projects import convert, refusal, web

WEB = "services:\n  web:\n    image: shop\n    ports: [8000]\n"
NESTED = "x-0: &a0 x\n" + "".join(f"x-{n}: &a{n} {'[' * 40}*a{n - 1}{']' * 40}\n" for n in range(1, 30))
INCLUDES = {f"{n}.yaml": f"include: [{n + 1}.yaml, {n + 1}.yaml, {n + 1}.yaml]" for n in range(15)} | {"15.yaml": "{}"}
LONG = {".env": "A=" + "x" * 100_000}


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("project", "files", "words"),
    [
        pytest.param(WEB + "include: [0.yaml]", INCLUDES, "more than 2000 files", id="includes"),
        pytest.param(f"x-a: &a {'x' * 50_000}\nx-b: [{'*a,' * 1000}]\n{WEB}", {}, "aliases expand", id="long alias"),
        pytest.param(NESTED + WEB, {}, "more than 50 levels", id="nested aliases"),
        pytest.param(web(labels={f"a{n}": "$A" for n in range(200)}), LONG, "or 16 MiB", id="variables"),
        pytest.param(web(command="$A"), LONG, "command: has more than 32 KiB", id="command"),
        pytest.param(web(environment={"B": "$A$A"}), LONG, "more than 128 KiB", id="variable"),
        pytest.param(web(env_file="a"), {"a": "A=" + "x" * 200_000}, "more than 128 KiB", id="variable in a file"),
        pytest.param(WEB, {".env": "".join(f"A{n}=\n" for n in range(2001))}, "2000 variables", id="env file"),
        pytest.param(web(command=["a"] * 2001), {}, "more than 2000 entries", id="list"),
        pytest.param(web(ports=["1-65535"] * 1000), {}, "more than 65536 ports", id="ports"),
        pytest.param(web(volumes=[f"v{n}:/v/{n}" for n in range(201)]), {}, "more than 200 mounts", id="mounts"),
        pytest.param({f"s{n}": {} for n in range(201)}, {}, "more than 200 services", id="services"),
    ],
)
def test_what_exceeds_a_limit_is_refused_by_name(project, files, words):
    for name, text in files.items():
        Path(name).write_text(text)
    assert words in refusal(project)


@pytest.mark.slow
@pytest.mark.parametrize("piece", ["c0ffee42", "a", "a=", "pw=", "pwdir=/", "://", "curl ", "mysql "])
def test_the_longest_variable_is_kept(piece):
    value = piece * (130_000 // len(piece))
    description = convert(web(environment={"LOGO": value}))[0]
    if file := description.get("secret_environment", {}).get("LOGO"):
        assert Path("sites/shop/secrets", file).read_text() == value + "\n"
    else:
        assert description["environment"]["LOGO"] == value


@pytest.mark.parametrize(
    ("text", "passwords"),
    [
        ("key_file=/a?token=one", ["one"]),
        ("token='a pw=one'", ["a pw=one", "one"]),
        ("a://b:c/ d://e:one@f", ["one"]),
        ("mysql a; mysql -pone; curl b | curl -u c:two", ["one", "two"]),
    ],
)
def test_a_password_is_found_after_text_that_has_none(text, passwords):
    assert [text[start:end] for start, end in _embedded(text)] == passwords


def test_a_service_without_an_image_is_not_called_a_second_application():
    assert "cache: image: is missing" in refusal(web() | {"cache": {"restart": "always"}})
