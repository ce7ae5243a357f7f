"""Delivers one mail to the relay, on a connection of its own."""

import asyncio
import contextlib
import re
import ssl
from collections.abc import Sequence

import aiosmtplib

from exec_wrapper.adapters.outside import messages as m
from images.services.schema import Mail
from replica_manager.client.gateway.connections import connect, describe_error
from replica_manager.client.gateway.core import Failure
from replica_manager.client.gateway.guards import Refused, is_address, mask
from replica_manager.protocol.addresses import parse_address

DELIVERED = m.Answer(250)
QUIT_S = 1.0
_NAMES_AN_ADDRESS = re.compile(r"localhost|[0-9.]+|.*:.*")
_WRONG_SETTINGS = (530, 534, 535, 538)
"""These replies demand TLS or another password. The mail is not at fault, so it waits for the operator's correction."""


class Relay:
    """The SMTP server that gets all mail."""

    def __init__(self, settings: Mail, password: str | None, tls: ssl.SSLContext, site_host: str) -> None:
        """`settings` must name a relay. The gateway greets it as `site_host`."""
        assert settings.relay is not None
        self._settings, self._password, self._tls = settings, password, tls
        self._host, self._place = parse_address(settings.relay).host, parse_address(settings.address or settings.relay)
        literal = f"[IPv6:{site_host}]" if ":" in site_host else f"[{site_host}]"
        self._own_name = literal if re.fullmatch(r"[0-9.]+|.*:.*", site_host) else site_host

    async def send(self, mail: m.Mail, timeout_s: float) -> m.Answer | Failure:
        """Deliver a mail to all recipients that the relay accepts."""
        settings, smtp, has_begun = self._settings, None, False
        is_named = settings.address is not None or _NAMES_AN_ADDRESS.fullmatch(self._host) is not None
        try:
            async with asyncio.timeout(timeout_s):
                smtp = aiosmtplib.SMTP(
                    sock=await connect(self._place, timeout_s, must_be_public=not is_named),
                    hostname=self._host,
                    local_hostname=self._own_name,
                    use_tls=settings.tls == "implicit",
                    start_tls=settings.tls == "starttls",
                    tls_context=self._tls,
                    timeout=None,
                )
                await smtp.connect()
                if settings.user is not None:
                    await smtp.login(settings.user, self._password or "")
                has_begun = True
                result = await self._transfer(smtp, mail)
            with contextlib.suppress(OSError, aiosmtplib.SMTPException):
                await smtp.quit(timeout=QUIT_S)
        except Refused as refusal:  # The mail is not at fault.
            return Failure(str(refusal))
        except aiosmtplib.SMTPAuthenticationError as error:  # Its text may quote the encoded password.
            return Failure(f"{self._host} refuses `user` and `password` of [mail] with {error.code}")
        except aiosmtplib.SMTPResponseException as error:
            return Failure(self._quote(error))
        except OSError as error:
            return Failure(f"{self._host}: {describe_error(error)}", may_be_sent=has_begun)
        except aiosmtplib.SMTPException as error:  # For example, the relay does not offer STARTTLS.
            return Failure(f"{self._host}: {error.message.rstrip('.')}")
        finally:
            if smtp is not None:
                smtp.close()
        return result

    async def _transfer(self, smtp: aiosmtplib.SMTP, mail: m.Mail) -> m.Answer | Failure:
        if smtp.is_ehlo_or_helo_needed:
            await smtp.ehlo()
        is_international = (
            smtp.supports_extension("smtputf8") and not "".join([mail.sender, *mail.recipients]).isascii()
        )
        encoding, options = ("utf-8", ["SMTPUTF8"]) if is_international else ("ascii", [])
        if not mail.data.isascii() and smtp.supports_extension("8bitmime"):
            options.append("BODY=8BITMIME")
        if not (is_international or mail.sender.isascii()):
            return Failure(f"{self._host} accepts only senders in ASCII", is_permanent=True)
        refused: dict[str, Failure] = {}
        try:
            await smtp.mail(mail.sender, options=options, encoding=encoding)
            for recipient in mail.recipients:
                if not (is_address(recipient) and (is_international or recipient.isascii())):
                    refused[recipient] = Failure(f"{recipient[:100]!r} is not a valid recipient", is_permanent=True)
                    continue
                try:
                    await smtp.rcpt(recipient, encoding=encoding)
                except aiosmtplib.SMTPRecipientRefused as error:
                    refused[recipient] = self._refusal(error, f" for {recipient}")
            if set(mail.recipients) - refused.keys():
                await smtp.data(mail.data)
        except (aiosmtplib.SMTPSenderRefused, aiosmtplib.SMTPDataError) as error:
            return self._refusal(error)
        return _partly(list(refused.values()), list(refused)) if refused else DELIVERED

    def _refusal(self, error: aiosmtplib.SMTPResponseException, subject: str = "") -> Failure:
        return Failure(self._quote(error, subject), error.code >= 500 and error.code not in _WRONG_SETTINGS)

    def _quote(self, error: aiosmtplib.SMTPResponseException, subject: str = "") -> str:
        text = mask(error.message.encode("ascii", "replace"), self._password).decode()
        return f"{self._host} answers{subject}: {error.code} {' '.join(text.split())}"[: m.TEXT_CHARACTERS_MAX]


def _partly(failures: Sequence[Failure], recipients: Sequence[str]) -> Failure:
    """The mail is tried again for those who lack it, unless all of them were refused for good."""
    return min(failures, key=lambda failure: failure.is_permanent)._replace(recipients=recipients)
