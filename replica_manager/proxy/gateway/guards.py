"""What the gateway checks and rebuilds before anything leaves. No I/O.

The replicas have voted on each call and mail, but a user may have written parts of it, and a bug in the service is the
same on all replicas. So the gateway applies its own copy of the rules, and takes nothing on trust.
"""

import ipaddress
import re
import unicodedata
from collections.abc import Collection, Iterable, Iterator, Sequence
from email.utils import formatdate, getaddresses
from typing import NamedTuple
from urllib.parse import quote, quote_plus, unquote, unquote_to_bytes, urlsplit

from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import ANY_HOST
from images.services.gateway import guest_rule
from images.services.schema import Outside
from replica_manager.proxy.gateway.mail_form import repaired, with_ascii_domain

MASKED_CHARACTERS_MIN = 8
"""A shorter secret is not masked in answers, because it could occur there by chance."""
ANY_HOST_CALL_BYTES_MAX = 1024 * 1024
"""The URL, the headers and the body of a call that only a rule for any host allows."""
IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address
IpNetwork = ipaddress.IPv4Network | ipaddress.IPv6Network


class Refused(Exception):
    """Raised when a guard refuses a call or a mail, of which nothing was sent. The message contains no secret."""


class Limited(Exception):
    """Raised when a limit allows no further call or mail for now. Nothing was sent."""


# -- addresses -------------------------------------------------------------------------------------------------

_GLOBAL_UNICAST, _NAT64 = ipaddress.ip_network("2000::/3"), ipaddress.ip_network("64:ff9b::/96")
_NOT_PUBLIC = tuple(
    ipaddress.ip_network(text)
    for text in ("192.0.0.0/24", "192.88.99.0/24", "168.63.129.16/32", "2001::/23", "2002::/16", "3fff::/20")
)
"""Protocol assignments, tunnels, examples, and Azure's platform address, which Python may take for global."""
_PRIVATE = tuple(
    ipaddress.ip_network(text)
    for text in ("10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "169.254.0.0/16", "172.16.0.0/12", "192.168.0.0/16")
)


def destination(text: str) -> IpAddress:
    """Return the address at which a packet for an IP address arrives, after NAT64."""
    address = ipaddress.ip_address(text)
    return ipaddress.IPv4Address(address.packed[-4:]) if address in _NAT64 else address


def is_public(text: str) -> bool:
    """Return whether an IP address belongs to the public Internet."""
    address = destination(text)
    is_unicast = address in _GLOBAL_UNICAST if address.version == 6 else not address.is_multicast
    return is_unicast and address.is_global and not any(address in network for network in _NOT_PUBLIC)


def is_elsewhere(text: str, own: Collection[IpNetwork]) -> bool:
    """Return whether an IP address is public, and leads into none of the `own` networks, even through NAT64."""
    address = destination(text)
    if not is_public(text) or any(address in network for network in own):
        return False
    return not any(inner in network for inner in _embedded(address) for network in (*own, *_PRIVATE))


def _embedded(address: IpAddress) -> Iterator[ipaddress.IPv4Address]:
    """Yield what an IPv6 address would stand for if its prefix were a network's own for NAT64.

    Nothing tells such a prefix from any other. But few real addresses have all the zeros that these forms need, and
    a private or own IPv4 address in the right place as well. Source: RFC 6052, section 2.2.
    """
    if address.version == 6 and address.packed[8] == 0:
        octets = address.packed[:8] + address.packed[9:]
        for start in (4, 5, 6, 7, 8, 11):
            is_host_number = start == 11 and any(octets[8:11])
            if octets[start] and not any(octets[start + 4 :]) and not is_host_number:
                yield ipaddress.IPv4Address(octets[start : start + 4])


class RateLimit:
    """A token bucket that holds `per_minute` tokens, and gains as many in a minute."""

    def __init__(self, per_minute: int) -> None:
        """Start full."""
        self._interval_s = 60 / per_minute
        self._full_at_s = float("-inf")

    def reserve(self, now_s: float, wait_s_max: float) -> float | None:
        """Take a token, and return how long to wait for it. Return None and take nothing if that is too long."""
        full_at_s = max(self._full_at_s, now_s) + self._interval_s
        wait_s = max(0.0, round(full_at_s - now_s - 60, 3))
        if wait_s > wait_s_max:
            return None
        self._full_at_s = full_at_s
        return wait_s


# -- HTTP ------------------------------------------------------------------------------------------------------

_HEADER_NAME = re.compile(r"[!#$%&'*+\-.^_`|~0-9A-Za-z]+")
_HEADER_VALUE = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
_OF_ONE_CONNECTION = re.compile(
    r"host|connection|keep-alive|te|trailer|transfer-encoding|upgrade|expect|content-length|proxy-.*|x-spare-.*"
)
_OVERRIDES = re.compile(r"x-(http-method|(http-)?method-override|original-url|rewrite-url|forwarded-host)")
"""With these headers, some servers execute another method, path or host than the rule has allowed."""
_ODD_PATH = re.compile(r"[\x00-\x1f\x7f\ufffd]|%u[0-9a-fA-F]{4}|/ *\.[. ]*([/;?#]|$)")
_DECODINGS_MAX = 4
_FORM = "application/x-www-form-urlencoded"


class Request(NamedTuple):
    """An HTTP request as it leaves. It may contain a secret."""

    method: str
    target: str
    headers: m.Headers
    body: bytes


def find_rule(rules: Sequence[Outside], kind: str, call: m.Call) -> Outside:
    """Return the rule that allows a call of this kind, however the remote side decodes its path. Raises `Refused`."""
    known = [guest_rule(rule) for rule in rules]
    found = m.find_rule(known, call.method, call.url)
    if found is None:
        raise Refused("no rule of the gateway allows it; restart the gateway with the image's description")
    if kind not in (found.kind, m.PROBE):
        raise Refused(f"it is of the kind {kind} in the image, but {found.kind} in the gateway's rule")
    # The call must not evade a more specific rule by encoding its path.
    decoded = [guest_rule(rule) for rule in rules if _same_route(rule, call)]
    if any(found.url == ANY_HOST or len(_plain_path(other.url)) > len(_plain_path(found.url)) for other in decoded):
        raise Refused("its path is another spelling of a path that has its own rule")
    return rules[known.index(found)]


def rule_for_host(rule: Outside, kind: str, call: m.Call) -> Outside:
    """Narrow a rule for any host to this call's host. The result has no secret and no `address`. Raises `Refused`."""
    if kind not in (m.LOOKUP, m.DEFERRED):
        raise Refused(f"a rule for any host allows no {kind}")
    if len(m.pack(call)) > ANY_HOST_CALL_BYTES_MAX:
        raise Refused(f"it exceeds {ANY_HOST_CALL_BYTES_MAX >> 20} MiB; give its host a rule of its own")
    url = urlsplit(call.url)
    origin = f"{url.scheme}://{(url.hostname or '').removesuffix('.')}"
    return Outside(origin, kind=rule.kind, ca_file=rule.ca_file, timeout_s=rule.timeout_s, per_minute=rule.per_minute)


def _same_route(rule: Outside, call: m.Call) -> bool:
    """Return whether `rule` would match the call if both paths were decoded."""
    origins = {(m.split_url(url) or ("", ""))[0] for url in (rule.url, call.url)}
    return len(origins) == 1 and _plain_path(call.url).startswith(_plain_path(rule.url)) and call.method in rule.methods


def _plain_path(url: str) -> str:
    """Return the path as the most lenient server reads it, with a final slash. Raises `Refused` for a dot segment."""
    path = urlsplit(url).path
    for _ in range(_DECODINGS_MAX):
        former, path = path, unicodedata.normalize("NFKC", unquote(path)).replace("\\", "/")
        if _ODD_PATH.search(path):
            break
        if path == former:
            return re.sub(r"(;[^/]*)?/+", "/", path + "/")
    raise Refused("its path has a dot segment, a control character or an ambiguous encoding")


def rebuild_call(call: m.Call, rule: Outside, secret: str | None, key: str) -> Request:
    """Build the request for a call that `rule` allows. `key` identifies its repetitions. Raises `Refused`."""
    url, headers, body = urlsplit(call.url), _end_to_end(call.headers), call.body
    for name, value in headers:
        if not (_HEADER_NAME.fullmatch(name) and _HEADER_VALUE.fullmatch(value)):
            raise Refused("one of its headers contains a line break or another character that is not allowed")
        if _OVERRIDES.fullmatch(_folded(name)):
            raise Refused(f"its header {name} could override the method, host or path that the rule allows")
    query = url.query
    if rule.kind != m.LOOKUP and not _values(headers, "idempotency-key"):  # A restored backup can repeat an effect.
        headers.append(("Idempotency-Key", key))
    if secret is not None:
        headers = _with_header(headers, "Accept-Encoding", "identity")  # `mask` must be able to read the answer.
        if rule.header is not None:
            headers = _with_header(headers, rule.header, (rule.prefix + secret).encode().decode("latin-1"))
        else:
            assert rule.field is not None
            query, body = _with_field(query, headers, body, rule.field, secret)
    if body or call.method not in ("GET", "HEAD"):
        headers.append(("Content-Length", str(len(body))))
    headers = [("Host", urlsplit(rule.url).netloc), *headers, ("Connection", "close")]
    return Request(call.method, (url.path or "/") + (f"?{query}" if query else ""), headers, body)


def probe_request(rule: Outside) -> Request:
    """Return a request that names no resource, and has nothing of the service. Source: RFC 9110, section 9.3.7."""
    return Request("OPTIONS", "*", [("Host", urlsplit(rule.url).netloc), ("Connection", "close")], b"")


def rebuild_answer(answer: m.Answer, secret: str | None) -> m.Answer:
    """Return what the service may see of an answer. One without a body keeps the length that it states, for `HEAD`."""
    headers = [(name, mask(value.encode("latin-1"), secret).decode("latin-1")) for name, value in answer.headers]
    lengths = [(name, value) for name, value in headers if name.lower() == "content-length" and not answer.body]
    return m.Answer(answer.status, [*_end_to_end(headers), *lengths[:1]], mask(answer.body, secret))


def mask(data: bytes, secret: str | None) -> bytes:
    """Overwrite a secret that the remote side has repeated, as error messages and redirects do."""
    if secret is not None and len(secret) >= MASKED_CHARACTERS_MIN:
        for spelling in (secret, quote_plus(secret), quote(secret, safe=""), secret.replace("/", "\\/")):
            data = data.replace(spelling.encode(), b"*" * len(spelling.encode()))
    return data


def _folded(name: str) -> str:
    """Return a header's name as CGI and its successors compare it."""
    return name.lower().replace("_", "-")


def _values(headers: m.Headers, name: str) -> list[str]:
    return [value for its_name, value in headers if _folded(its_name) == name]


def _end_to_end(headers: m.Headers) -> list[tuple[str, str]]:
    return [(name, value.strip(" \t")) for name, value in headers if not _OF_ONE_CONNECTION.fullmatch(_folded(name))]


def _with_header(headers: m.Headers, name: str, value: str) -> list[tuple[str, str]]:
    return [*(header for header in headers if _folded(header[0]) != _folded(name)), (name, value)]


def _with_field(query: str, headers: m.Headers, body: bytes, name: str, value: str) -> tuple[str, bytes]:
    """Set one field of the form, or of the query if there is no form. All other fields keep their bytes."""

    def others(form: bytes) -> list[bytes]:
        pairs = form.split(b"&") if form else []
        return [pair for pair in pairs if unquote_to_bytes(pair.partition(b"=")[0]) != name.encode()]

    field, parameters = f"{quote_plus(name)}={quote_plus(value)}".encode(), others(query.encode())
    types = [text.partition(";")[0].strip().lower() for text in _values(headers, "content-type")]
    if not body:
        return b"&".join([*parameters, field]).decode(), body
    if types != [_FORM] or _values(headers, "content-encoding"):
        raise Refused(f"its rule sets the form field {name}, but its body is not of the type {_FORM}")
    return b"&".join(parameters).decode(), b"&".join([*others(body), field])


# -- mail ------------------------------------------------------------------------------------------------------

_ADDRESS = re.compile(
    r"""([\w!#$%&'*+/=?^`{|}~.\xa1-\ud7ff\ue000-\ufffc\U00010000-\U0010ffff-]+|"[ !#-;=?A-\[\]-~]+")@[\w.-]+""",
    re.ASCII,
)
_ADDRESS_CHARACTERS_MAX = 320
_COMMENT = re.compile(r'\([^()@"\\]*\)')
_AUTHOR = re.compile(rb"^(?:resent-)?(?:from|sender)[ \t]*:(.*(?:\n[ \t].*)*)", re.IGNORECASE | re.MULTILINE)
_AUTHOR_BYTES_MAX = 2048


def is_address(text: str) -> bool:
    """Return whether `text` is one mail address, without anything that could end or extend an SMTP command."""
    return len(text) <= _ADDRESS_CHARACTERS_MAX and _ADDRESS.fullmatch(with_ascii_domain(text)) is not None


def outgoing_mail(mail: m.Mail, senders: Iterable[str], key: str, now_s: float) -> m.Mail:
    """Return the mail as it leaves, if its envelope and its headers name only listed senders. Raises `Refused`.

    Every line ends in CR LF, so that the relay cannot see the end of the message in another place. The header is
    checked after its repair, as the relay will read it.
    """
    data, listed = repaired(mail.data), {sender.lower() for sender in senders}
    head = (b"\r\n" + data).partition(b"\r\n\r\n")[0]
    authors = _authors(head)
    # Release 0.3.0 has queued the mail of `Shop, Inc. <…>` with the sender `Shop`.
    sender = authors[0] if authors and "@" not in mail.sender else with_ascii_domain(mail.sender)
    for address in (sender, *authors):
        if not (is_address(address) and listed & {address.lower(), "@" + address.lower().partition("@")[2]}):
            raise Refused(f"its sender {address[:100]!r} is not in `senders` of [mail]")
    domain = sender.partition("@")[2]
    needed = {"Message-ID": f"<{key}@{domain}>", "Date": formatdate(now_s, usegmt=True), "From": sender}
    missing = [name for name in needed if not re.search(rb"\n%b[ \t]*:" % name.encode(), head, re.IGNORECASE)]
    data = "".join(f"{name}: {needed[name]}\r\n" for name in missing).encode() + data
    return m.Mail(sender if mail.sender else "", mail.recipients, data)


def _authors(head: bytes) -> list[str]:
    """Return the addresses in From, Sender and their Resent- forms, or those headers' whole text if they have none."""
    fields = b",".join(filter(None, (field.strip(b" \t\r\n,") for field in _AUTHOR.findall(head))))
    if len(fields) > _AUTHOR_BYTES_MAX or sum(map(fields.count, b"(:")) > 100:  # The parser recurses at these.
        raise Refused("its From header is too long")
    # The strict parser counts commas, even those in comments.
    text = _COMMENT.sub(lambda found: found[0].replace(",", " "), " ".join(fields.decode(errors="replace").split()))
    named = [address for _, address in getaddresses([text])]
    return [address for address in named if "@" in address] or ([text] if text else [])
