"""Derives the timeouts that must outlast the adapter's, and checks their order.

    the adapter ends a request          T = request_timeout_s
    a server reports `not_serving`      unanswered_ms = 2 T
    the proxy gives up                  3 T
    a domain is stopped                 execution_limit_ms = 4 T

A request may wait for one that times out and for the restart after it, and is repeated if a timer has disturbed it.
"""

from typing import Final

from msgspec.structs import replace

from replica_manager.config.findings import Report
from replica_manager.config.schema import Config

PROXY_DEADLINE_S: Final = 30.0
"""The shortest default, which also applies to a service without a timeout."""
_TIMEOUT: Final = ("service", "request_timeout_s")
_LIMIT: Final = ("timeouts", "execution_limit_ms")
_UNANSWERED: Final = ("timeouts", "unanswered_ms")


def with_service_timeouts(config: Config, image_timeout_s: int, command_timeout_s: int, report: Report) -> Config:
    """Return `config` with the timeouts that its file omits. The image's values are 0 if they are unknown."""
    timeout_s = config.service.request_timeout_s or image_timeout_s
    if not timeout_s:
        return config
    if timeout_s < image_timeout_s:
        message = f"{timeout_s} is less than the image's request_timeout_s = {image_timeout_s}"
        report.error(_TIMEOUT, message, f"write {image_timeout_s}, or remove this key")
    timeout_ms, times = 1000 * timeout_s, config.timeouts
    limit_ms = max(4 * timeout_ms, 1000 * command_timeout_s + 2 * timeout_ms)
    if not report.is_given(_LIMIT):
        times = replace(times, execution_limit_ms=max(times.execution_limit_ms, limit_ms))
    elif times.execution_limit_ms < limit_ms:
        complain = report.error if times.execution_limit_ms <= timeout_ms else report.warning
        message = f"a domain may be stopped before its adapter has ended a request (request_timeout_s = {timeout_s})"
        complain(_LIMIT, message, f"write at least {limit_ms}, or remove this key")
    if not report.is_given(_UNANSWERED):
        times = replace(times, unanswered_ms=max(times.unanswered_ms, 2 * timeout_ms))
    elif times.unanswered_ms <= timeout_ms:
        message = f"a request that ends within request_timeout_s = {timeout_s} can raise the alarm not_serving"
        report.warning(_UNANSWERED, message, "remove this key, unless that is intended")
    return replace(config, service=replace(config.service, request_timeout_s=timeout_s), timeouts=times)


def proxy_deadline_s(config: Config) -> float:
    """Return the default of `spare proxy --deadline-s`."""
    return max(PROXY_DEADLINE_S, 3.0 * config.service.request_timeout_s)
