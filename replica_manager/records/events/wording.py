"""Turns what members record into sentences for operators: events, steps of a repair, and errors. No I/O.

Members record data and fixed identifiers, which scripts match and which must not change. The wording is applied when
the records are shown, so it may change freely, and it also covers older members. The sentences of events are
in `catalog`.
"""

import os
import re
from collections.abc import Mapping
from string import Formatter
from typing import Any

from replica_manager.protocol.reasons import PROVEN_FAULTY_PREFIX, display_reason
from replica_manager.protocol.status import Renewal
lazy from replica_manager.records.events.catalog import KINDS, OWN_TEXT

_STATES = {"not_serving": "not serving", "learning": "joining", "returning": "catching up after a restart"}
_WORDS: Mapping[str, Mapping[str, str]] = {
    **dict.fromkeys(("state", "was", "standing", "former"), _STATES),
    "acceleration": {"kvm": "KVM", "qemu": "emulation"},
    "case": {
        "reply_dissent": "a replica's reply was outvoted",
        "update_dissent": "a replica's update was outvoted",
        "reply_disputed": "the replicas agreed on the update, but not on the reply",
        "void": "the replicas agreed on no update, so the request was not executed",
    },
}
"""The words for the identifiers that a field may hold."""
_STEPS = {
    "boots": "is booting",
    "waits to boot": "is waiting to boot",
    "is booted": "has booted",
    "waits for agreed state": "is waiting for the vote on a snapshot",
    "takes its state": "is loading the agreed state",
    "starts on a copy of a clean disk": "is starting on a copy of a clean disk",
    "applies missed updates": "is applying the updates that it has missed",
    "waits for its turn": "is waiting for its turn",
}
_OPTIONAL = re.compile(r"\[(.*?)\]")
_SIGNAL = re.compile(r"signal (SIG[A-Z]+)")
_FAILED_CONNECT = re.compile(r"\[Errno (\d{1,3})\] Connect call failed \([^()]*\)")
_ERROR_CODE = re.compile(r"\[(Errno -?\d+|SSL(: \w+)?)\] | \(_ssl\.c:\d+\)")


def event_text(kind: str, data: Mapping[str, Any], recorded: str) -> str:
    """Return the sentence for an event, or its `recorded` text if this release does not know its kind or fields.

    The result may contain anything that a member or client sent, so escape it before it is shown.
    """
    fields = {name: _value_text(name, value) for name, value in data.items() if value not in (None, "None", "", [], {})}
    fields["text"] = recorded.removeprefix("drill: ")

    def optional(part: re.Match[str]) -> str:
        return part[1] if all(name in fields for _, name, _, _ in _FORMATTER.parse(part[1]) if name) else ""

    try:
        sentence = _FORMATTER.vformat(_OPTIONAL.sub(optional, _template(kind, data, recorded)), (), fields)
    except KeyError:
        return without_error_codes(recorded)
    prefix = next((text for field, text in _PREFIXES.items() if field in data), "")
    return prefix + without_error_codes(sentence)


def _template(kind: str, data: Mapping[str, Any], recorded: str) -> str:
    reason = str(data.get("reason"))
    match kind, data:
        case "role_changed", {"role": "active"} if reason.startswith(("offered", "promoted")):
            return "passive replica {domain} was activated"
        case "role_changed", _ if reason.startswith(PROVEN_FAULTY_PREFIX):
            return "{domain} was {reason}"
        case "state_changed", {"state": "serving"}:
            is_restored = data.get("was") == "degraded" and not data.get("is_first")
            return "redundancy is restored" if is_restored else "serving with full redundancy"
        case "passive_set_changed", {"passive": []}:
            return "all servers execute from slot {slot} on"
        case "membership_changed", {"left_server": None}:
            who = "server {joined_server}" if "joined_server" in data else "a server"
            return who + " joined; live servers: {live_servers}; votes needed: {threshold}"
        case "leader_changed", {"leader": "none"}:
            return "there is no leader"
        case "memory_lost", _ if "spare keys refresh" in recorded:  # with pbft and rebft, it names the remedy
            return OWN_TEXT
        case "member_ended", _ if "restart_in_s" not in data:
            return OWN_TEXT
    return KINDS[kind].sentence


def _value_text(name: str, value: object) -> str:
    if isinstance(value, list):
        return ", ".join(map(str, value))
    if isinstance(value, dict):  # by server
        return ", ".join(f"server {server} ({display_reason(str(why))})" for server, why in value.items())
    if name in ("reason", "objection"):
        signal = _SIGNAL.fullmatch(str(value))
        return f"it received {signal[1]}" if signal else display_reason(str(value))
    return _WORDS.get(name, {}).get(str(value), f"{value:g}" if isinstance(value, float) else str(value))


class _CountingFormatter(Formatter):
    def format_field(self, value: str, format_spec: str) -> str:
        return counted(value, format_spec) if format_spec else value


_PREFIXES = {"drill": "drill: ", "planned": "maintenance: ", "replayed": "replayed: "}
_FORMATTER = _CountingFormatter()


def counted(count: int | str, noun: str) -> str:
    """Return a number with its noun: `1 process`, `2 processes`."""
    return f"{count} {noun}" + ("" if str(count) == "1" else "es" if noun.endswith("s") else "s")


def step_text(domain: str, step: str) -> str:
    """Return the sentence for a step of a repair or recovery. `domain` is the new one."""
    if " takes over from " in step:
        return step
    action, comma, parts = step.partition(",")
    return f"{domain} {_STEPS.get(action, action)}{comma}{parts}"


def renewal_text(row: Renewal) -> str:
    """Return the sentence for one server's row in the status of a recovery."""
    return step_text(row.next or f"the new domain of server {row.server}", row.step)


def without_error_codes(text: str) -> str:
    """Return `text` without the codes that Python adds to the errors of the system and of TLS."""
    return _ERROR_CODE.sub("", _FAILED_CONNECT.sub(lambda found: os.strerror(int(found[1])), text))
