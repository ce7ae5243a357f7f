"""The loop of rounds resumes only what was interrupted, and never half of a comparison."""

from typing import NamedTuple

import pytest

from benchmarks.harness import rounds

TURNS = list(rounds.alternating(["alone", "cell"], ["reads"], 2))


class Sample(NamedTuple):
    run: str


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs the loop, and returns the measured turns and the run that each sample is from."""

    def run(name, settings=1, commit="abc", interrupted_at=None):
        def measure(*turn):
            if turn == interrupted_at:
                raise KeyboardInterrupt
            measured.append(turn)
            return Sample(name)

        measured = []
        monkeypatch.setattr(rounds, "commit", lambda: commit)
        found = rounds.measure_rounds(TURNS, measure, Sample, tmp_path, settings, print)
        assert [system for _, system, _ in found] == ["alone", "cell", "cell", "alone"]
        return measured, [sample.run for _, _, sample in found]

    with pytest.raises(KeyboardInterrupt):
        run("first", interrupted_at=TURNS[-1])
    return run


def test_a_resumed_loop_warms_up_and_repeats_the_incomplete_comparison(run):
    assert run("second") == (TURNS[:2] + TURNS[4:], ["first", "first", "second", "second"])


def test_a_finished_loop_is_measured_again(run):
    run("second")
    assert run("third") == (TURNS, ["third"] * 4)


@pytest.mark.parametrize("change", [{"settings": 2}, {"commit": "def"}])
def test_other_settings_or_code_start_anew(run, change):
    assert run("second", **change) == (TURNS, ["second"] * 4)


@pytest.mark.parametrize("probe", ["benchmarks.harness.environment.compiled.objection", "platform.python_version"])
def test_another_form_of_the_server_starts_anew(run, monkeypatch, probe):
    monkeypatch.setattr(probe, lambda: "other")
    assert run("second") == (TURNS, ["second"] * 4)


def test_other_processors_start_anew(run, monkeypatch):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: {9999})
    assert run("second") == (TURNS, ["second"] * 4)
