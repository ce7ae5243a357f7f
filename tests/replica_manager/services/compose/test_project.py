"""Compose projects are read as Compose reads them; see `differential`."""

from pathlib import Path

import pytest

from tests.replica_manager.services.compose.differential import RECORD, digest, generate, ours


@pytest.mark.slow
def test_generated_projects_are_read_as_compose_has_read_them(tmp_path: Path) -> None:
    recorded = RECORD.read_text().split()
    assert len(set(recorded)) > 50
    for seed, expected in enumerate(recorded):
        generate(seed, tmp_path / str(seed))
        assert digest(ours(tmp_path / str(seed))) == expected, f"seed {seed}"


_DOUBLING = "x-0: &a0 [a]\n" + "".join(f"x-{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(40))


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "has no services"),
        ("- a", "must be a mapping"),
        ("web: {image: a}", "move it under `services`"),
        ("services:\n\tweb: {}", "spaces, not tabs"),
        ("services: {a: {image: a, image: b}}", "`image` is repeated"),
        ("services: &a {a: *a}", "no anchor precedes"),
        ("services: {a: {image: !vault a}}", "unknown tag"),
        ("services: {a: {image: '${A'}}", "a: image: has a malformed"),
        ("services: {a: {image: '${A:?}'}}", "a: image: needs the variable A"),
        ("services: {a: {extends: a}}", "a: extends: the services extend each other"),
        ("services: {a: {env_file: b}}", "a: env_file: there is no file"),
        ("services: {a: {environment: [A: b]}}", "a: environment: a value is missing or is not text"),
        ("services: {a: {ports: [70000]}}", "a: ports: a port is not a number"),
        ("services: {a: {volumes: ['C:\\a:/a']}}", "Windows path"),
        ("services: {a: {command: a 'b}}", "open quote"),
        ("include: [compose.yaml]", "includes itself"),
        pytest.param("[" * 100, "more than 50 levels", id="deep"),
        pytest.param(_DOUBLING, "200000 values", id="doubling"),
    ],
)
def test_an_unreadable_file_is_refused_with_its_cause(tmp_path: Path, text: str, cause: str) -> None:
    (tmp_path / "compose.yaml").write_text(text)
    assert cause in ours(tmp_path)
