"""What counts as a difference, and how it is reported."""

import json
from pathlib import Path

import pytest

from tests.regression import recorded
from tests.regression.comparison import TOLERANCES, complaint, differences
from tests.regression.figures import F_VALUES, belongs_to_process_cell, belongs_to_simulated

BEFORE = {"messages.f1.Votes": 2.0, "bytes.f1.peers": 400.0}


def said(measured: dict[str, float]) -> list[str]:
    return [str(difference) for difference in differences(BEFORE, measured)]


def test_an_increase_is_reported_with_its_size() -> None:
    found = differences(BEFORE, {**BEFORE, "messages.f1.Votes": 3.0})
    assert said({**BEFORE, "messages.f1.Votes": 3.0}) == [
        "messages.f1.Votes grew from 2 to 3 (+50.0%): messages between members per request"
    ]
    assert complaint(found).endswith("python -m tests.regression --record, and say why in the commit.")


def test_a_decrease_is_a_difference_too() -> None:
    assert said({**BEFORE, "bytes.f1.peers": 300.0}) == [
        "bytes.f1.peers fell from 400 to 300 (-25.0%): bytes per request"
    ]


def test_a_change_within_the_tolerance_is_no_difference() -> None:
    assert said({"messages.f1.Votes": 2.059, "bytes.f1.peers": 411.0}) == []
    assert said({"messages.f1.Votes": 2.061, "bytes.f1.peers": 413.0}) != []


def test_new_and_missing_figures_are_reported_unless_they_hardly_occur() -> None:
    assert said({**BEFORE, "messages.f1.Nack": 0.009}) == []
    assert said({**BEFORE, "messages.f1.Nack": 0.5}) == [
        "messages.f1.Nack is new: 0.5 messages between members per request"
    ]
    assert said({"bytes.f1.peers": 400.0}) == [
        "messages.f1.Votes is gone, it was 2 messages between members per request"
    ]


def test_a_figure_without_a_family_is_refused() -> None:
    with pytest.raises(KeyError, match="wishes"):
        differences({}, {"wishes.f1": 1.0})


def test_a_record_of_another_python_is_not_compared_with(tmp_path: Path) -> None:
    file = tmp_path / "recorded.json"
    recorded.write(BEFORE, file)
    assert recorded.read(file) == BEFORE
    file.write_text(json.dumps({**json.loads(file.read_text()), "python": "2.7"}))
    with pytest.raises(RuntimeError, match=r"recorded with Python 2\.7"):
        recorded.read(file)


def test_every_recorded_figure_is_measured_by_exactly_one_test() -> None:
    for name in recorded.names():
        owners = [belongs_to_process_cell(name), *(belongs_to_simulated(name, f) for f in F_VALUES)]
        assert sum(owners) == 1, name
        assert name.partition(".")[0] in TOLERANCES
