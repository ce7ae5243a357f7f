"""The progress reports of a build."""

from pathlib import Path

import pytest

from images.bootstrap import Workshop
from images.layers import LayerStore
from images.progress import BuildProgress, ProgressLog
from replica_manager.cli.image import ProgressLine


class _Clock:
    """A clock that the test moves."""

    now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def _log(step_count: int = 2) -> tuple[ProgressLog, list[BuildProgress], _Clock]:
    reports: list[BuildProgress] = []
    clock = _Clock()
    return ProgressLog("shop", step_count, reports.append, clock), reports, clock


def test_a_step_reports_its_begin_and_its_end_with_the_time_it_took() -> None:
    """Times are counted from the step's and from the build's begin."""
    log, reports, clock = _log()
    with log.step("kernel"):
        clock.now_s += 1.5
    with log.step("disk"):
        clock.now_s += 0.25

    assert [(r.phase, r.step_index, r.title, r.step_elapsed_ms, r.elapsed_ms) for r in reports] == [
        ("started", 1, "kernel", 0, 0),
        ("finished", 1, "kernel", 1500, 1500),
        ("started", 2, "disk", 0, 1500),
        ("finished", 2, "disk", 250, 1750),
    ]


def test_a_long_step_reports_about_once_a_second() -> None:
    """Many lines of output do not become many reports."""
    log, reports, clock = _log()
    with log.step("packages"):
        for number in range(40):
            clock.now_s += 0.1
            log.tick(f"unpacking {number}")

    running = [r for r in reports if r.phase == "running"]
    assert 3 <= len(running) <= 4
    assert running[-1].detail.startswith("unpacking")


def test_a_silent_step_still_reports() -> None:
    """With the last thing that it said."""
    log, reports, clock = _log()
    with log.step("packages"):
        log.tick("unpacking")
        clock.now_s += 2.0
        log.tick()

    assert [r.detail for r in reports if r.phase == "running"] == ["unpacking"]


def test_a_failed_step_has_no_end() -> None:
    """The error tells what happened."""
    log, reports, _ = _log()
    try:
        with log.step("kernel"):
            raise OSError
    except OSError:
        pass

    assert [r.phase for r in reports] == ["started"]


def test_every_report_knows_the_whole() -> None:
    """Enough to draw `[2/7]`."""
    log, reports, _ = _log(step_count=7)
    with log.step("kernel"):
        pass

    assert {(r.image_name, r.step_count) for r in reports} == {("shop", 7)}


def test_a_log_file_gets_a_line_now_and_then_and_every_announcement(capsys: pytest.CaptureFixture[str]) -> None:
    """A step of 40 seconds is neither silent nor 40 lines long."""
    clock = _Clock()
    log = ProgressLog("shop", 1, ProgressLine().show, clock)
    with log.step("packages"):
        for second in range(1, 41):
            clock.now_s += 1
            log.tick(f"second {second}")
        log.announce("installing")
        log.note("")

    details = [line.partition("1/1 packages")[2] for line in capsys.readouterr().err.splitlines()]
    assert details == ["", *(f": second {second}" for second in (10, 20, 30, 40)), ": installing", " done"]


def test_a_warning_in_a_log_file_does_not_look_like_progress(capsys: pytest.CaptureFixture[str]) -> None:
    ProgressLog("shop", 1, ProgressLine().show, _Clock()).announce("the container runs cron", is_warning=True)
    assert capsys.readouterr().err.endswith(": warning: the container runs cron\n")


def test_a_cached_shim_does_not_make_new_packages_look_cached(tmp_path: Path) -> None:
    """Both layers belong to one step."""
    log, reports, _ = _log(step_count=3)
    layers, workshop = LayerStore(tmp_path / "layers", False), Workshop(tmp_path, tmp_path / "log", 0, log)
    for kinds in (["shim"], ["kernel", "shim"], ["kernel", "shim"]):
        with log.step("packages"):
            for kind in kinds:
                layers._get(kind, (), Path.touch, workshop)

    assert [r.detail for r in reports if r.phase == "finished"] == ["", "", "from an earlier build"]
