"""A rehearsal is never silent for long."""

from replica_manager.services.rehearsal.progress import QUIET_S_MAX, Progress


def test_a_step_is_named_only_after_a_silence() -> None:
    lines, now_s = list[str](), 0.0
    show = lines.append
    progress = Progress(show, show, lambda: now_s)
    for number in range(8):
        now_s += QUIET_S_MAX / 2
        progress.begin("stage") if number == 2 else progress.note(f"step {number}")
    assert lines == ["step 1", "stage", "step 4", "step 6"]


def test_lines_that_a_trial_hides_do_not_end_the_silence() -> None:
    lines, now_s = list[str](), 0.0
    progress = Progress(lambda _: None, lines.append, lambda: now_s)
    for number in range(4):
        now_s += QUIET_S_MAX / 2
        progress.begin(f"stage {number}")
    assert lines == ["stage 1", "stage 3"]
