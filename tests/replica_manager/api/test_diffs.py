"""Side-by-side diffs show every kind of difference, within limits."""

from hypothesis import given
from hypothesis import strategies as st

from replica_manager.admin.disputes.collection import Difference, Dispute, DisputeSummary, Result
from replica_manager.admin.disputes.differences import Excerpt
from replica_manager.api.diffs import ROWS_MAX, compare_lines, with_diffs
from replica_manager.api.models import Line

TEXTS = st.text("ab\n", max_size=40)


def test_a_change_is_marked_within_its_line_and_distant_lines_are_left_out() -> None:
    rows = compare_lines("x\n" * 9 + "price: 10.5 EUR\nend", "x\n" * 9 + "price: 19.5 EUR\nend")
    assert [row.kind for row in rows] == ["gap", "same", "same", "changed", "same"]
    assert rows[0].note == "7 equal lines"
    assert rows[3].right == Line(number=10, before="price: ", changed="19.5", after=" EUR")


@given(TEXTS, TEXTS)
def test_rows_quote_the_texts_and_show_a_change_exactly_if_there_is_one(left: str, right: str) -> None:
    rows = compare_lines(left, right)
    assert any(row.kind == "changed" for row in rows) == (left != right)
    for text, line in [pair for row in rows for pair in ((left, row.left), (right, row.right))]:
        if line and line.number:
            assert line.before + line.changed + line.after == text.split("\n")[line.number - 1]


def test_a_huge_lie_gives_a_small_diff_that_says_so() -> None:
    rows = compare_lines("a\n" * 8000, "b" * 50_000 + "\nb" * 8000)
    assert len(rows) == ROWS_MAX + 1
    assert rows[-1].note == "later lines are not compared"
    assert len(rows[0].model_dump_json()) < 2000


def test_a_difference_in_the_update_alone_is_shown() -> None:
    results = (
        Result("aa", ("s0.g1", "s0.g2"), "agreed", "ok", 2, 9, False),
        Result("bb", ("s1.g1",), "outvoted", "ok", 2, 9, False),
    )
    sides = (Excerpt("bid=", value, "", True, False) for value in ("10", "99"))
    difference = Difference("update", 4, False, results[0].domains, results[1].domains, *sides)
    summary = DisputeSummary(7, 0, "stable", "POST /bid", ("s1.g1",))
    (diff,) = with_diffs(Dispute(summary, "", 0, False, results, (difference,), ())).diffs
    assert (diff.part, diff.result) == ("update at byte 4", 1)
    assert diff.rows[0].right == Line(number=None, before="…bid=", changed="99", after="")
