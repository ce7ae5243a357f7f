"""Starts the proxy of the modes pbft and rebft. Call `compiled.activate` before you import this module."""

import contextlib
import dataclasses
import gc
import os
import re
import tempfile
import zlib
from collections.abc import Iterator
from pathlib import Path

from replica_manager.client.paired_client import Access
from replica_manager.config.byzantine_rules import remote_client
from replica_manager.config.key_files import HANDOVERS, MEMBERSHIP
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import SigningFileError, party_directory
from replica_manager.proxy.paired_server import run_paired_proxy
from replica_manager.proxy.voting_server import VotingProxySettings, run_voting_proxy
from replica_manager.proxy_startup.options import Options
from replica_manager.proxy_startup.parts import monitored, open_parts
from replica_manager.proxy_startup.standby import lasting_memory, sockets_of
from replica_manager.system import event_loop

SOURCE, PREFIX = "/etc/spare/proxy-keys", "keys_"
"""`LoadCredential=` of the unit `spare-proxy`. systemd puts the prefix before the name of each file there."""
STANDBY_PREFIX = "standby-"
"""Precedes the names of the standby's files there."""
_SIGNING_KEY = re.compile(r"[0-9a-f]{64}\.key")


def run_voting(config: Config, options: Options, client: str) -> None:
    """Serve until the process is told to stop. Raises `StateDirUnusable`."""
    gc.freeze()  # as in `spare server run`
    gc.set_threshold(7_000, 3, 3)
    with contextlib.ExitStack() as stack:
        keys = stack.enter_context(client_keys(client, key_directory(config)))
        pair = stack.enter_context(_pair(config, options, client, keys))
        monitor, tell = stack.enter_context(monitored(options))
        parts = stack.enter_context(open_parts(config, options, monitor, tell))
        settings = VotingProxySettings(
            config, client, options.deadline_ms, options.requests_max, options.connections_max, options.state_dir, keys
        )
        settings = dataclasses.replace(settings, monitor=monitor, parts=parts.others)
        if pair is None:
            event_loop.run(run_voting_proxy(settings, parts.http, parts.framed, tell))
            return
        if options.gateway is not None and options.gateway.account is not None:  # It will give up root.
            memory = stack.enter_context(lasting_memory(options.state_dir))
            settings = dataclasses.replace(settings, state_dir=memory)
        event_loop.run(run_paired_proxy(settings, pair, parts.http, parts.framed, tell))


@contextlib.contextmanager
def _pair(config: Config, options: Options, client: str, keys: Path) -> Iterator[tuple[Access, Access] | None]:
    """Yield how to reach this cell and its standby, if the proxy has one."""
    if options.standby is None:
        yield None
        return
    other = options.standby.config
    other_client = options.standby.client or remote_client(client)
    with (
        client_keys(other_client, key_directory(other), STANDBY_PREFIX) as other_keys,
        sockets_of(config, is_leaving=options.inside) as own_sockets,
        sockets_of(other, is_leaving=options.inside) as other_sockets,
    ):
        yield Access(config, client, keys, own_sockets), Access(other, other_client, other_keys, other_sockets)


@contextlib.contextmanager
def client_keys(client: str, usual: Path, prefix: str = "") -> Iterator[Path]:
    """Yield a key directory with links to the credentials, or `usual` if the process is not given its keys that way.

    The unit's user cannot read a key directory, so systemd passes the keys as credentials.

    Raises:
        SigningFileError: a credential is missing.
    """
    shared = (MEMBERSHIP, "authority.crt")
    place = os.environ.get("CREDENTIALS_DIRECTORY")
    start = PREFIX + prefix
    given = {path.name.removeprefix(start): path for path in Path(place).glob(f"{start}*")} if place else {}
    if not place or (not given and os.access(usual / MEMBERSHIP, os.R_OK)):
        yield usual
        return
    signing = list(filter(_SIGNING_KEY.fullmatch, given))
    missing = [name for name in (*shared, HANDOVERS, "tls.pem") if name not in given]
    if not signing:
        missing.append("a signing key")
    if missing:
        names = ", ".join((*shared, HANDOVERS))
        hint = f"copy {names} and the files in signing/{client} there from the cell's key directory"
        hint += f", those of the standby with `{prefix}` before their names" if prefix else ""
        raise SigningFileError(f"{SOURCE} lacks {', '.join(missing)}", hint)
    with tempfile.TemporaryDirectory(prefix="proxy-keys-") as temporary:
        directory = Path(temporary)
        own = party_directory(directory, client)
        own.mkdir(parents=True)
        for name in (*shared, "tls.pem", *signing):
            ((directory if name in shared else own) / name).symlink_to(given[name])
        handovers = given[HANDOVERS].read_bytes()
        with contextlib.suppress(zlib.error):  # Only long ones are compressed. Their reader reports any damage.
            handovers = zlib.decompress(handovers, wbits=16 + zlib.MAX_WBITS)
        (directory / HANDOVERS).write_bytes(handovers)
        yield directory
