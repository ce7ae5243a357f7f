"""What operators read when restic fails."""

from pathlib import Path

import pytest

from replica_manager.admin.backups.restic import Restic, ResticFailed

RETRY = "Save(<lock/1>) returned error, retrying after 1s: write 1: no space left on device\n"


@pytest.mark.parametrize(
    ("output", "cause", "step"),
    [
        ("Fatal: wrong password or no key found", "wrong password or no key found", "/password"),
        (f"{RETRY * 9}Fatal: no lock: no space left on device", "no lock: no space left on device", "free space"),
        ("Fatal: no config\nIs there a repository at the following location?\n/vault", "no config", "mounted"),
        ("broken\ngithub.com/restic/restic/internal.Load\n\tload.go:1", "broken", "check the repository"),
    ],
)
def test_a_failure_has_its_cause_once_and_a_next_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, output: str, cause: str, step: str
) -> None:
    (tmp_path / "password").touch()
    (tmp_path / "restic").write_text('#!/bin/sh\necho "$OUTPUT" >&2; exit 1\n')
    (tmp_path / "restic").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("OUTPUT", output)
    with pytest.raises(ResticFailed) as caught:
        Restic("/vault", tmp_path).snapshots([])
    assert (str(caught.value), step in caught.value.hint) == (f"restic snapshots has failed on /vault: {cause}", True)
