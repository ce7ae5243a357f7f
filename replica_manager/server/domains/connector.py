"""Connects to the wrapper in a domain."""

import os
from collections.abc import Callable, Sequence

from exec_wrapper.protocol.wire import FromWrapper, WrapperHello
from replica_manager.config.schema import Config
from replica_manager.hypervisor.interface import DomainSpec
from replica_manager.protocol.large_values import NewBuffer
from replica_manager.server.domains.local_domains import ConnectLink, DomainLink
from replica_manager.server.domains.service_watch import ServiceWatch
from replica_manager.server.domains.wrapper_link import LinkSettings, UnixWrapperLink
from replica_manager.server.domains.wrapper_session import WrapperLimits


def wrapper_connector(config: Config, new_buffer: NewBuffer, watch: ServiceWatch | None = None) -> ConnectLink:
    """Return the function that connects to a domain's wrapper, with the configured limits. `watch` gets its notices."""
    limits = config.limits
    settings = LinkSettings(
        WrapperLimits(limits.frame_bytes_max, limits.state_part_bytes_max),
        write_buffer_bytes_max=4 * limits.frame_bytes_max,
        open_timeout_ms=config.timeouts.boot_ms,
        new_buffer=new_buffer,
    )

    async def connect(
        spec: DomainSpec, on_frames: Callable[[Sequence[FromWrapper]], None], on_closed: Callable[[str], None]
    ) -> tuple[DomainLink, WrapperHello]:
        link = UnixWrapperLink(spec.channel_path, settings, on_frames, lambda end: on_closed(str(end)))
        hello = await link.open(os.urandom(16))
        if watch is not None:
            link.ask_for_notices(watch.listener(spec.domain_id))
        return link, hello

    return connect
