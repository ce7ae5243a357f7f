"""Events and errors are shown as sentences, without Python values or internal names."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import replica_manager
from replica_manager.admin.trusted import recovery_text
from replica_manager.core.voting.disputes import CASES
from replica_manager.protocol.reasons import OFFERED, display_reason
from replica_manager.protocol.status import Recovery, Renewal
from replica_manager.records.events.catalog import CATALOG, EVENT_KINDS, KINDS
from replica_manager.records.events.wording import counted, event_text, without_error_codes

RAW = re.compile(r"[][{}]|\b(None|True|False|Errno)\b|(?<!\w)'|[a-z]_[a-z]|\b1 \w+s\b|  |[:;,] ?$")
SENTENCES = {name: kind.sentence for name, kind in KINDS.items()}
RECORDED = "the recorded text"
SAMPLES: dict[str, Any] = {
    **dict.fromkeys(("silent", "domains"), ["s0", "s1"]),  # noqa: RUF024
    **dict.fromkeys(("servers", "live_servers", "passive"), [0, 2]),  # noqa: RUF024
    **dict.fromkeys(("given_up", "left_out", "images"), {"1": "the cell stopped"}),  # noqa: RUF024
    **dict.fromkeys(("reason", "detail"), "[Errno 111] Connect call failed ('127.0.0.1', 7000)"),
    **dict.fromkeys(("state", "was"), "not_serving"),
    **dict.fromkeys(("count", "updates", "votes", "times", "kept_requests", "connections", "bytes"), 1),
    "case": "reply_dissent",
}
"""Values as members record them, for the fields that are no plain number or name."""


def _fields(template: str) -> set[str]:
    return set(re.findall(r"\{(\w+)", template)) - {"text"}


def _required_fields(template: str) -> set[str]:
    return _fields(re.sub(r"\[.*?\]", "", template))


def test_a_kind_has_one_topic_and_an_alarm_one_severity() -> None:
    assert sum(map(len, CATALOG.values())) == len(KINDS)
    alarms = {(alarm.name or name, alarm.severity) for name, kind in KINDS.items() for alarm in kind.alarms}
    assert len(alarms) == len(dict(alarms))


@pytest.mark.parametrize("absent", [None, "None", "", []])
def test_no_sentence_shows_a_python_value_or_an_internal_name(absent: object) -> None:
    for kind, template in SENTENCES.items():
        full = {name: SAMPLES.get(name, 7) for name in _fields(template)}
        sparse = {name: value if name in _required_fields(template) else absent for name, value in full.items()}
        for data in (full, sparse):
            text = event_text(kind, data, RECORDED)
            assert not RAW.search(text.replace("trusted_proxies", "a key of the cell file")), (kind, text)
            assert (text == RECORDED) == (template == "{text}"), (kind, text)


def _recorded_fields() -> Iterator[tuple[str, set[str]]]:
    """Yield the kind and the fields of each call in the product that spells out both."""
    for path in Path(replica_manager.__file__).parent.rglob("*.py"):
        for call in ast.walk(ast.parse(path.read_text())):
            match call:
                case ast.Call(args=[ast.Constant(value=str(kind))], keywords=[_, *_] as keywords):
                    names = [keyword.arg for keyword in keywords]
                case ast.Call(args=[ast.Constant(value=str(kind)), ast.Dict(keys=keys)]):
                    names = [key.value if isinstance(key, ast.Constant) else None for key in keys]  # type: ignore[misc]
                case _:
                    continue
            if kind in EVENT_KINDS and None not in names:
                yield kind, set(map(str, names))


@pytest.mark.slow
def test_sentences_use_the_fields_that_members_record() -> None:
    recorded = list(_recorded_fields())
    assert len({kind for kind, _ in recorded}) > len(EVENT_KINDS) / 2
    assert [(kind, names) for kind, names in recorded if _required_fields(SENTENCES[kind]) - names] == []
    assert [kind for kind, names in recorded if SENTENCES[kind] == "{text}" and "text" not in names] == []


@pytest.mark.parametrize(
    ("kind", "data", "text"),
    [
        ("witness_used", {"silent": ["s1"]}, "witnesses vote in place of s1"),
        ("witness_stopping", {"reason": "signal SIGTERM"}, "witness stopping: it received SIGTERM"),
        ("peer_unreachable", {"member": "s1", "detail": SAMPLES["detail"]}, "cannot reach s1: Connection refused"),
        ("peer_refused", {"member": "None", "address": "a:1", "detail": "why"}, "a link at a:1 was refused: why"),
        ("server_suspected", {"suspect": 0}, "server 0 is silent"),
        ("domain_gone", {"domain": "s0.g1", "reason": "{x} [y]", "drill": "d"}, "drill: s0.g1 stopped: {x} [y]"),
        ("of_a_newer_release", {"a": 1}, RECORDED),
        ("domain_gone", {}, RECORDED),
    ],
)
def test_examples(kind: str, data: dict[str, Any], text: str) -> None:
    assert event_text(kind, data, RECORDED) == text


@pytest.mark.parametrize("case", CASES)
def test_every_case_of_a_dispute_is_explained(case: str) -> None:
    assert case not in event_text("request_disputed", {"sequence": 8, "case": case}, RECORDED)


def test_a_dispute_names_the_outvoted_domain() -> None:
    data = {"sequence": 8, "case": "update_dissent", "request": "POST /orders", "dissenters": ["s1.g1"]}
    assert event_text("request_disputed", data, RECORDED) == (
        "results differ for request 8, POST /orders: a replica's update was outvoted; s1.g1 dissented (spare explain 8)"
    )


def test_a_recovery_names_each_domain_once() -> None:
    servers = [
        Renewal(0, "s0.g4", "s0.g3 takes over from s0.g2"),
        Renewal(1, "s1.g4", "takes its state, 2 of 9 parts"),
        Renewal(2, None, "waits to boot"),
    ]
    assert recovery_text(Recovery(1, "lightweight", "switching", None, servers, [], {})) == (
        "switching over: s0.g3 takes over from s0.g2; s1.g4 is loading the agreed state, 2 of 9 parts; "
        "the new domain of server 2 is waiting to boot"
    )


def test_counts_agree_with_their_nouns() -> None:
    assert [counted(1, "process"), counted(2, "process"), counted(0, "part")] == ["1 process", "2 processes", "0 parts"]


def test_errors_lose_their_codes() -> None:
    assert without_error_codes("x: [Errno 28] No space left on device") == "x: No space left on device"
    assert without_error_codes("[SSL: BAD_RECORD] bad record (_ssl.c:992)") == "bad record"


def test_the_reason_for_an_activation_also_fits_votes_that_differ() -> None:
    """The cell records the same reason after a lie as after a timeout."""
    assert display_reason(OFFERED.format(number=1)) == "activated in round 1 because a request lacked equal votes"
