"""Takes the gateway's place in a temporary instance, and records the service's mail and calls. It sends nothing.

It has the site's signing key, but no API key, and no code that opens a connection.
"""

import json
import mimetypes
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from exec_wrapper.adapters.outside.ledger import HEAD_START_US
from exec_wrapper.adapters.outside.outbox import SHOWN_MAX
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import ANY_HOST
from exec_wrapper.protocol.operator_requests import OUTBOX, OperatorRequest
from images.services.gateway import default_kind, guest_rule, read_signing_key, single_kind_rules
from images.services.schema import Method, OutsideUrl, Sender, ServiceDescription
from replica_manager.config.hints import is_accepted
from replica_manager.services.errors import ServiceError
from replica_manager.services.outside_check import is_own_url, is_rule_host
from replica_manager.services.rehearsal.findings import Contact
from replica_manager.services.rehearsal.messages import split_reply
from replica_manager.services.site import Site

CANNED: Final = m.Answer(200, [("Content-Type", "application/json")], b"{}")
CONTACTS_MAX: Final = 200
_BACKGROUND_CALLS_MAX: Final = 20
"""After one run. An answer may cause the next call without end."""
_ANY_METHOD: Final = "*"
"""In the notice about a host that has no rule. The call has failed before the service could send its request."""
_EFFECT_REMARK: Final = '  # or "lookup" for a login, "deferred" for a webhook'
_MANY_HOSTS: Final = 2
_ANY_HOST_ADVICE: Final = """\
# Only if the service's users choose the hosts, as for feeds, allow any public host instead.
# Read "Call any public host" in docs/serve/mail-calls-jobs.md first.
# [[outside]]
# url = "*"
# methods = ["GET"]
# kind = "lookup"
"""

Order = Callable[[Callable[[int], bytes]], bytes]
"""Executes the payload that its argument makes for an agreed time, and returns the reply."""


@dataclass
class CannedGateway:
    """Without a site, it can only empty the outbox."""

    site: Site | None = None
    answers: Mapping[str, m.Answer] = field(default_factory=dict)
    """By URL prefix. The longest prefix applies, and `CANNED` if there is none."""
    contacts: dict[tuple[str, str], Contact] = field(default_factory=dict)

    def complete(self, reply: bytes, number: int, order: Order) -> bytes:
        """Answer the calls of request `number`, given its first reply. Return the reply that its client would get."""
        return self._complete(m.read_status(reply), reply, number, order)

    def answer_background_calls(self, number: int, order: Order, pass_time: Callable[[float], object]) -> None:
        """Answer the calls of a kept server for which no client waits. `pass_time` takes seconds."""
        for _ in range(_BACKGROUND_CALLS_MAX if self.site and self.site.description.outside else 0):
            pass_time(HEAD_START_US / 1e6)  # No call is listed earlier.
            if not (calls := self._listing(order).calls):
                pass_time(-HEAD_START_US / 1e6)
                return
            for identity, step in calls:
                self._complete(m.Status(m.PARKED, identity, step), b"", number, order)

    def _complete(self, status: m.Status | None, reply: bytes, number: int, order: Order) -> bytes:
        while self._can_sign and status is not None:
            if status.state in (m.ENDED, m.ABANDONED):
                return status.body
            claim = m.Message(m.CLAIM, status.id, status.step, secrets.token_hex(16))
            claimed = m.read_status(self._signed(claim, order)) if status.state == m.PARKED else None
            if claimed is None or claimed.state != m.CLAIMED:
                break
            won = m.unpack(m.Claimed, claimed.body)
            call, claim = won.item, claim._replace(continues=won.continues)
            assert isinstance(call, m.Call)
            self.note_call(call.describe(), number)
            prefix = max((url for url in self.answers if call.url.startswith(url)), key=len, default="")
            reply = self._signed(claim._replace(kind=m.RESUME, answer=m.pack(self.answers.get(prefix, CANNED))), order)
            status = m.read_status(reply)
        return reply

    def empty_outbox(self, number: int, order: Order) -> None:
        """Delete the mail and the deferred calls, and record them as those of request `number`, unless that is 0."""
        for _ in range(m.OUTBOX_ITEMS_MAX // SHOWN_MAX):
            listed = _operate(order, "list")["items"]
            items = [item for item in listed if item["kind"] != "job"]  # Dead jobs are the service's state.
            for item in items if number else ():
                if item["kind"] == m.MAIL:
                    self._note(m.MAIL, item["sender"], self._sender_rule(item["sender"]), number)
                else:
                    self.note_call(f"{item['method']} {item['url']}", number)
            if items:
                _operate(order, "delete", *(item["id"] for item in items))
            if len(listed) < SHOWN_MAX:
                return

    def poll(self, order: Order) -> list[tuple[str, str]]:
        """Let the adapter abandon expired calls. Return each worker that has a job, with that job's token."""
        return [(worker, token) for worker, token in self._listing(order).jobs]

    def _listing(self, order: Order) -> m.Listing:
        status = m.read_status(self._signed(m.Message(m.LIST), order)) if self._can_sign else None
        return m.unpack(m.Listing, status.body) if status is not None and status.state == m.LISTED else m.Listing()

    def job(self, worker: str, token: str, failure: str = "") -> Callable[[int], bytes]:
        """Return what makes the request that runs a job of `poll`, or that reports its failure."""
        return lambda now_us: self._encode(m.work_message(worker, token, failure), now_us)

    def note_call(self, call: str, number: int) -> None:
        """Record a call, given as `METHOD URL`."""
        method, _, url = call.partition(" ")
        rules = single_kind_rules(self.site.description.outside if self.site else ())
        rule = m.find_rule(list(map(guest_rule, rules)), method, url)
        self._note(rule.kind if rule else "call", call, rule.url if rule else "", number)

    def missing_rules(self) -> str:
        """Return the sections of `service.toml` that would allow everything that was not allowed."""
        if self.site is None:
            return ""
        service, missing = self.site.description, [contact for contact in self.contacts.values() if not contact.rule]
        senders = [contact.target for contact in missing if contact.kind == m.MAIL]
        calls = [contact.target for contact in missing if contact.kind != m.MAIL]
        return "\n".join([*_mail_section(service, senders), *_call_rules(service, calls), *_advice(service, calls)])

    def _note(self, kind: str, target: str, rule: str, number: int) -> None:
        if (kind, target) in self.contacts or len(self.contacts) < CONTACTS_MAX:
            self.contacts.setdefault((kind, target), Contact(kind, target, rule, number)).count += 1

    def _sender_rule(self, sender: str) -> str:
        mail = self.site.description.mail if self.site else None
        spellings = (sender.lower(), "@" + sender.lower().rpartition("@")[2])
        return next((allowed for allowed in mail.senders if allowed.lower() in spellings), "") if mail else ""

    @property
    def _can_sign(self) -> bool:
        return self.site is not None and self.site.description.has_rules

    def _signed(self, message: m.Message, order: Order) -> bytes:
        return order(lambda now_us: self._encode(message, now_us))

    def _encode(self, message: m.Message, now_us: int) -> bytes:
        assert self.site is not None
        key = Ed25519PrivateKey.from_private_bytes(read_signing_key(self.site.secrets_directory))
        return m.encode_message(message, now_us, key.sign)


def read_answers(options: Iterable[str]) -> dict[str, m.Answer]:
    """Return the answers for options of the form `URL=FILE`. A file's extension determines the content type.

    Raises:
        ServiceError: an option is malformed, or its file is unreadable or too large.
    """
    answers = {}
    for option in options:
        url, _, name = option.rpartition("=")
        if m.split_url(url) is None:
            raise ServiceError(f"--answer {option} names no URL.", "Write --answer https://HOST/PATH=FILE.")
        try:
            with Path(name).open("rb") as file:
                body = file.read(m.ANSWER_BYTES_MAX + 1)
        except OSError as error:
            raise ServiceError(f"The answer {name} cannot be read: {error.strerror}.") from error
        if len(body) > m.ANSWER_BYTES_MAX:
            raise ServiceError(f"The answer {name} is too large.", f"The limit is {m.ANSWER_BYTES_MAX >> 10} KiB.")
        answers[url] = m.Answer(200, [("Content-Type", mimetypes.guess_type(name)[0] or "application/json")], body)
    return answers


def _operate(order: Order, action: str, *ids: str) -> Any:
    return json.loads(split_reply(order(lambda _: OperatorRequest(OUTBOX, action, ids).encode())).body)


# Text from the service enters a rule only if the schema accepts it, which excludes quotes and line breaks.


def _mail_section(service: ServiceDescription, senders: Iterable[str]) -> Iterator[str]:
    added = [sender for sender in senders if is_accepted(sender, Sender) and not sender.startswith("@")]
    if added and service.mail is not None:
        yield f"# In [mail]:\nsenders = {json.dumps([*service.mail.senders, *added])}\n"
    elif added:
        yield f'[mail]\nsenders = {json.dumps(added)}\n# relay = "HOST:587"\n'


def _call_rules(service: ServiceDescription, calls: Iterable[str]) -> Iterator[str]:
    """Yield one rule for each host and method, with the longest path that covers its calls."""
    paths: dict[tuple[str, str], list[list[str]]] = {}
    for method, _, url in (call.partition(" ") for call in calls):
        if m.split_url(url) and is_rule_host((parts := urlsplit(url)).hostname or ""):
            paths.setdefault((f"{parts.scheme}://{parts.netloc}", method), []).append(parts.path.split("/"))
    for (origin, method), segments in sorted(paths.items()):
        shared = takewhile(lambda column: len(set(column)) == 1, zip(*segments, strict=False))
        url = origin + ("/".join(column[0] for column in shared) or "/")
        url = url if is_accepted(url, OutsideUrl) else f"{origin}/"
        if is_accepted(url, OutsideUrl) and (method == _ANY_METHOD or is_accepted(method, Method)):
            lines = ["[[outside]]", f'url = "{url}"']
            if method != _ANY_METHOD:
                lines.append(f'methods = ["{method}"]')
            if is_own_url(service, url):
                lines.append('kind = "deferred"')
            elif method != _ANY_METHOD:
                kind = default_kind(method)
                lines.append(f'kind = "{kind}"' + (_EFFECT_REMARK if kind == m.EFFECT else ""))
            yield "\n".join([*lines, ""])


def _advice(service: ServiceDescription, calls: Iterable[str]) -> Iterator[str]:
    """Suggest a rule for any host. It is a comment, so that pasting the proposed rules does not add it."""
    urls = [url for call in calls if m.split_url(url := call.partition(" ")[2]) and not is_own_url(service, url)]
    hosts = set(filter(m.is_public_name, (urlsplit(url).netloc for url in urls)))
    if len(hosts) >= _MANY_HOSTS and all(rule.url != ANY_HOST for rule in service.outside):
        yield _ANY_HOST_ADVICE
