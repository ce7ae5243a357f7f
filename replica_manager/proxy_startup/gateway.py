"""Prepares the process of `spare proxy --outside`. Only that command imports this module, and the gateway with it."""

import contextlib
import ctypes
import encodings.idna
import encodings.punycode  # noqa: F401 - codecs load late, when the process may no longer be able to read its code
import functools
import os
import pwd
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from prometheus_client import CollectorRegistry

from exec_wrapper.protocol.outside_messages import ANSWER_BYTES_MAX, EFFECT
from images.services.schema import template_names
from replica_manager.admin.local_catalog import local_catalog
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.proxy.gateway.any_host import cell_addresses
from replica_manager.proxy.gateway.http_sender import HEAD_BYTES_MAX
from replica_manager.proxy.gateway.metrics import GatewayMetrics
from replica_manager.proxy.gateway.part import GatewayHooks
from replica_manager.proxy.gateway.sender import NOT_DURABLE, Sender
from replica_manager.proxy.gateway.shell import Gateway
from replica_manager.proxy_startup.options import GatewayOptions, Tell
from replica_manager.services.site import open_gateway

_PR_SET_DUMPABLE, _PR_SET_NO_NEW_PRIVS = 4, 38
_NEEDED_LATER = ("tomllib", "replica_manager.config", "replica_manager.intake")
"""These read a changed cell file or certificate, and import parts of their code lazily."""


@contextlib.contextmanager
def started_gateway(
    config: Config, options: GatewayOptions, registry: CollectorRegistry | None, tell: Tell
) -> Iterator[GatewayHooks]:
    """Read the settings and the secrets, and start the gateway's threads in the current network namespace.

    `registry` gets the gateway's metrics.
    """
    service = options.service
    ctypes.CDLL(None).prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)  # It applies only to threads that start later.
    settings = open_gateway(service if service in template_names() else Path(service), local_catalog(config))
    is_durable = config.cell.durability == "sync"
    if not is_durable and any(rule.kind == EFFECT for rule in settings.outside):
        tell(f"gateway: every effect will be refused: {NOT_DURABLE}")
    if settings.outside and config.limits.request_bytes_max < (needed := ANSWER_BYTES_MAX + 2 * HEAD_BYTES_MAX):
        tell(f"gateway: a large answer will interrupt its request; set request_bytes_max to at least {needed}")
    if settings.mail is not None and settings.mail.relay is None:
        tell("gateway: mail waits in the outbox, because [mail] has no `relay`")
    metrics = GatewayMetrics()
    if registry is not None:
        registry.register(metrics.registry)
    own, unknown = cell_addresses(config) if settings.calls_any_host else (set(), [])
    for host in unknown:
        tell(f'gateway: the cell\'s host {host} cannot be resolved, so url = "*" may reach it; write its address')
    sender = Sender(settings, metrics, is_durable=is_durable, cell=own)
    with sender.running():
        create = functools.partial(Gateway, settings, sender, metrics, has_own_clock=config.service.clock_start_us > 0)
        yield GatewayHooks(create, functools.partial(_confine, options.account, tell))


def _confine(account: pwd.struct_passwd | None, tell: Tell, reread: Sequence[Path]) -> None:
    """Give up root in all threads. Keep other processes of the same user, and core dumps, away from the secrets."""
    if account is not None and account.pw_uid != 0:
        _finish_imports()
        try:
            os.setgroups(os.getgrouplist(account.pw_name, account.pw_gid))
            os.setgid(account.pw_gid)
            os.setuid(account.pw_uid)
        except OSError as error:
            message = f"the gateway cannot become the user {account.pw_name}: {error.strerror}"
            raise ProcessError(message, "start it as an ordinary user, or pass --user root") from error
        tell(f"gateway: running as {account.pw_name}")
        if unreadable := [str(path) for path in reread if not os.access(path, os.R_OK)]:
            tell(f"gateway: restart it after a change to {' or '.join(unreadable)}, which that user cannot read")
    ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0)


def _finish_imports() -> None:
    """Resolve the lazy imports now: Python or SPARE may be installed where only root can read them."""
    for module in [module for name, module in sys.modules.copy().items() if name.startswith(_NEEDED_LATER)]:
        for name in list(vars(module)):
            getattr(module, name)
