"""The two ways in which a service hands over mail: SMTP, and the command line of `sendmail`. No I/O.

Replies have no time, host name or queue id, because a service may store them.

Source: RFC 5321; Linux Standard Base, "sendmail".
"""

import email.utils
import getopt
import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from email.utils import formataddr, getaddresses
from typing import Any, NamedTuple

from exec_wrapper.adapters.outside.stream import Dialogue, Stream
from exec_wrapper.protocol.mail_text import ENCODED_WORD, IN_BRACKETS, QUOTED, quote_names, without_preamble

_LINE_BYTES_MAX = 4096
_ARGUMENTS_BYTES_MAX = 1 << 20
RECIPIENTS_MAX = 1000
_PATH = re.compile(r"(?:MAIL +FROM|RCPT +TO): *(?:<(?:@[^<>:]*:)?([^<>]*)>|([^<> ]+))(?: .*)?", re.IGNORECASE)
_FIELD = re.compile(rb"([!-9;-~]+)[ \t]*:(.*\r\n(?:[ \t].*\r\n)*)")
_ADDRESS = re.compile(r'(?=.{1,254}\Z)("[ !#-;=?-~]*"@)?[^\x00-\x20\x7f<>\ufffd]+')
_CLEARLY_QUOTED = re.compile(r'(?<![^\s,:<])"(?:[^"\\]|\\.)*"(?![^\s,;:<@(])|(?<![:;-])\((?:[^()\\]|\\.)*\)')
"""A quoted name or a comment in parentheses, but not the text between two stray quotes or two smileys."""
_PLAIN_ADDRESS = re.compile(r'[^][@"()\\]+@[^][@"()\\]+')
_IGNORE_DOTS = re.compile(r"-i|-oi([TtYy].*)?|-O(?i: *IgnoreDots *(= *([ty].*)?)?)")
_OPTIONS = "A:B:b:C:F:f:Gh:iL:mN:nO:o:R:r:tUV:vX:"
_EXTENSIONS = "250-localhost\r\n250-8BITMIME\r\n250-SMTPUTF8\r\n250 SIZE %d"
_DEFAULT_SENDER = "root@localhost"
_LOCAL_DOMAINS = ("localhost", "localhost.localdomain", "spare")
"""The last is the host name of a domain."""
_UNREADABLE = "A list of addresses is malformed or too long; put commas between addresses, and quotes around names"
_LISTS_CHARACTERS_MAX = 256 * RECIPIENTS_MAX
_OPENINGS_MAX = 200
"""The comments and groups in one list of addresses. The parser recurses at each, and the stack left to it varies."""
_LENIENT: dict[str, Any] = {"strict": False} if getattr(email.utils, "supports_strict_parsing", False) else {}


class Rejection(NamedTuple):
    """Why a mail was not queued."""

    text: str
    is_temporary: bool


class _UnreadableAddresses(Exception):
    """Raised instead of leaving out a recipient."""


Submit = Callable[[str, Sequence[str], bytes], Rejection | None]
"""Queues a mail, given its sender, its recipients, and the message with CRLF."""


def speak_smtp(stream: Stream, submit: Submit, bytes_max: int) -> Dialogue:
    """Be an SMTP server without TLS and without a password."""
    sender: str | None = None
    recipients: list[str] = []
    reply = "220 localhost ESMTP"
    while True:
        stream.output += reply.encode("ascii", "backslashreplace") + b"\r\n"
        line = (yield from stream.read_until(b"\n", _LINE_BYTES_MAX)) or b""
        command = line.decode(errors="replace").strip()
        verb, path, reply = command.partition(" ")[0].upper(), _PATH.fullmatch(command), "250 OK"
        if verb == "QUIT":
            stream.output += b"221 Bye\r\n"
            return
        if verb in ("EHLO", "HELO", "RSET"):
            sender, recipients = None, []
            reply = _EXTENSIONS % bytes_max if verb == "EHLO" else reply
        elif verb == "MAIL" and path and sender is None:
            sender = path[1] or path[2] or ""
        elif verb == "RCPT" and path and sender is not None:
            reply = _add_recipient(recipients, path[1] or path[2] or "")
        elif verb == "DATA" and sender is not None and recipients:
            stream.output += b"354 End with a line that has only a period\r\n"
            stream.input[:0] = b"\r\n"  # So that the first line is like any other, even if it is the period.
            data = yield from stream.read_until(b"\r\n.\r\n", bytes_max)
            message = b"" if data is None else _with_crlf((data.replace(b"\r\n.", b"\r\n") + b"\r\n")[2:])
            rejection = _too_large(bytes_max) if data is None else submit(sender, recipients, message)
            if rejection is not None:
                reply = f"{451 if rejection.is_temporary else 554} {' '.join(rejection.text.split())}"
            sender, recipients = None, []
        elif verb != "NOOP":
            reply = _smtp_error(verb, is_well_formed=verb == "DATA" or bool(path))


def can_be_address(text: str) -> bool:
    """Return whether `text` fits into an SMTP command. Whether it can be delivered is for the gateway to find out."""
    return _ADDRESS.fullmatch(text) is not None


def is_local(recipient: str, sender: str, is_user: Callable[[str], bool]) -> bool:
    """Return whether a recipient is a user of this machine, to whom cron and other tools send their output.

    A site's own mail to any other name without a domain is a mistake, which must show as a failure in the outbox.
    """
    _, at, domain = recipient.rpartition("@")
    if at:
        return domain.lower() in _LOCAL_DOMAINS
    return is_user(recipient) or (bool(sender) and "@" not in sender) or sender.rpartition("@")[2] in _LOCAL_DOMAINS


def _add_recipient(recipients: list[str], address: str) -> str:
    if not can_be_address(address):
        return "501 The address is malformed"
    if len(recipients) >= RECIPIENTS_MAX:
        return f"452 A mail may have at most {RECIPIENTS_MAX} recipients"
    recipients.append(address)
    return "250 OK"


def _smtp_error(verb: str, is_well_formed: bool) -> str:
    if verb in ("MAIL", "RCPT", "DATA"):
        return "503 The order is MAIL, RCPT, DATA" if is_well_formed else "501 The address is malformed"
    if verb in ("AUTH", "STARTTLS"):
        return "502 Send without a password and without TLS; the gateway adds both"
    return "252 Send the mail to find out" if verb == "VRFY" else "500 Unknown command"


def speak_sendmail(stream: Stream, submit: Submit, bytes_max: int) -> Dialogue:
    """Serve one run of `sendmail_program`."""
    length = yield from stream.read_until(b"\n", 8)
    if not length or not length.isdigit():
        return
    status, text = os.EX_OK, ""
    try:
        options, addresses = _parse_arguments((yield from stream.read_exactly(int(length), _ARGUMENTS_BYTES_MAX)))
    except getopt.GetoptError as error:
        status, text = os.EX_USAGE, str(error)
    else:
        if options.get("-b") == "s":
            with suppress(EOFError):  # The end of the input is as good as QUIT.
                yield from speak_smtp(stream, submit, bytes_max)
        else:
            data = yield from stream.read_until(None, bytes_max)
            try:
                rejection = _too_large(bytes_max) if data is None else submit(*_envelope(options, addresses, data))
            except _UnreadableAddresses:
                rejection = Rejection(_UNREADABLE, is_temporary=False)
            if rejection is not None:
                status, text = os.EX_TEMPFAIL if rejection.is_temporary else os.EX_DATAERR, rejection.text
    stream.output += bytes([0, status]) + text.encode(errors="backslashreplace")


def _parse_arguments(data: bytes | None) -> tuple[dict[str, str], list[str]]:
    if data is None:
        raise getopt.GetoptError("the command line is too long")
    pairs, addresses = getopt.gnu_getopt(data.decode(errors="replace").split("\0")[:-1], _OPTIONS)
    options = {"-f" if name == "-r" else name: value for name, value in pairs}
    if any(_IGNORE_DOTS.fullmatch(name + value) for name, value in pairs):
        options["-i"] = ""
    if options.get("-b", "m") not in ("m", "s"):
        raise getopt.GetoptError(f"option -b{options['-b']} is not supported; `spare outbox` shows the queue")
    return options, addresses


def _envelope(options: dict[str, str], addresses: list[str], data: bytes) -> tuple[str, list[str], bytes]:
    """Return the sender, the recipients and the message. The message gets a `From` field, and loses `Bcc`."""
    data = without_preamble(data)
    message = _with_crlf(data if "-i" in options else re.split(rb"(?m)^\.\r?$", data, maxsplit=1)[0])
    fields, end = [], 0
    while field := _FIELD.match(message, end):
        fields.append((field[1].lower(), field[2].replace(b"\r\n", b"").decode(errors="replace"), field[0]))
        end = field.end()
    authors = [value for name, value, _ in fields if name == b"from"]
    sender = (_addresses([options.get("-f", "")]) or _addresses(authors) or [_DEFAULT_SENDER])[0]
    resent = [value for name, value, _ in fields if name in (b"resent-to", b"resent-cc", b"resent-bcc")]
    listed = resent or [value for name, value, _ in fields if name in (b"to", b"cc", b"bcc")]
    head = [whole for name, _, whole in fields if name != b"bcc"]
    if not any(name == b"from" for name, _, _ in fields) and sender.isascii():
        head.append(b"From: %s\r\n" % formataddr((" ".join(options.get("-F", "").split()), sender)).encode())
    recipients = list(dict.fromkeys(_recipients([*listed, *addresses] if "-t" in options else addresses)))
    sender = "" if options.get("-f") == "<>" else sender
    return sender, recipients, b"".join([*head, b"\r\n", message[end:].removeprefix(b"\r\n")])


def _recipients(values: list[str]) -> list[str]:
    """Parse lists of recipients. Raise `_UnreadableAddresses` if an address outside quotes and comments is left out.

    For example, `a@h B <b@h>` may lack a comma, or quotes.
    """
    found = _addresses(values)
    # An address with a space fails visibly in the outbox, and must not hold back the other recipients.
    known = {word.strip("'") for address in found for word in address.lower().split()}
    for value in values:
        text = _CLEARLY_QUOTED.sub(lambda match: " " if match[0][0] == "(" else '"', ENCODED_WORD.sub('"', value))
        words = (word.strip("'") for word in re.split(r"[\s,;:<>]", text.lower()))
        if not known.issuperset(word for word in words if _PLAIN_ADDRESS.fullmatch(word)):
            raise _UnreadableAddresses
    return found


def _addresses(values: list[str]) -> list[str]:
    if sum(map(len, values)) > _LISTS_CHARACTERS_MAX:
        raise _UnreadableAddresses
    return [address for value in values for address in _parse_list(value)]


def _parse_list(value: str) -> list[str]:
    """Parse one list of addresses. Raise `_UnreadableAddresses` if the result is in doubt.

    The strict parser returns nothing for a list with any flaw. The lenient one may take a name for an address.
    """
    if value.count("(") + value.count(":") > _OPENINGS_MAX:
        raise _UnreadableAddresses
    # The strict parser counts commas, even those in comments. It also omits an address such as `a@[192.0.2.1]`.
    text = QUOTED.sub(lambda match: match[0].replace(",", " ") if match[0][0] == "(" else match[0], quote_names(value))
    text = text.strip(" \t,")
    found = [address for _, address in getaddresses([text], **_LENIENT) if address]
    if not any(address for _, address in getaddresses([text])):
        found = [address for address in found if "@" in address]
        if "@" in text and len(set(found)) != 1:
            raise _UnreadableAddresses
    if sum("@" in address for address in found) < _count_addresses(value):
        raise _UnreadableAddresses
    return found


def _count_addresses(value: str) -> int:
    """Count the addresses that a reader sees. A stray quote or parenthesis hides some of them from a parser."""
    count = 0
    for item in _CLEARLY_QUOTED.sub("x", value).split(","):
        words = IN_BRACKETS.findall(item) or item.split()
        count += sum(word.count("@") == 1 and "@" in word[1:-1] for word in words)
    return count


def _with_crlf(data: bytes) -> bytes:
    """End every line with CRLF. Mail servers disagree on whether a bare CR or LF ends a line, or the message.

    In the header, a bare CR becomes a space. A user may have written it, and it must not begin a field such as `Bcc`.
    """
    end = re.search(rb"(?m)^\r*\n", data)
    head, body = (data[: end.start()], b"\n" + data[end.end() :]) if end else (data, b"")
    fields = [line.rstrip(b"\r").replace(b"\r", b" ") for line in head.split(b"\n")]
    return b"".join(line + b"\r\n" for line in [*filter(None, fields), *body.splitlines()])


def _too_large(bytes_max: int) -> Rejection:
    return Rejection(f"A mail may have at most {bytes_max} bytes", is_temporary=False)
