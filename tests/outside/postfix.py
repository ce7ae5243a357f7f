"""Debian's Postfix as a private relay on loopback. It has no SMTP client, uses no DNS, and delivers only to files."""

import os
import socket
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from shutil import chown, copytree

from tests.needs import need
from tests.scratch import scratch_directory
from tests.waiting import until

PACKAGE = Path(sys.prefix, "clients/usr/lib/postfix")
DOMAINS = "home.test, xn--bcher-kva.test, xn--strae-oqa.test, xn--p1b6ci4b4b3a.test"
"""All users of these domains exist, unless their names begin with `gone`."""
_SERVICES = """\
{address} inet n - n - - smtpd
cleanup unix n - n - 0 cleanup
qmgr unix n - n 300 1 qmgr
rewrite unix - - n - - trivial-rewrite
bounce unix - - n - 0 bounce
defer unix - - n - 0 bounce
error unix - - n - - error
proxymap unix - - n - - proxymap
virtual unix - n n - 1 virtual
postlog unix-dgram n - n - 1 postlogd
"""
_SETTINGS = """\
compatibility_level = 3.6
queue_directory = {home}/queue
data_directory = {home}/data
daemon_directory = {home}/lib/sbin
shlib_directory = {home}/lib
meta_directory = {home}
import_environment = MAIL_CONFIG LD_LIBRARY_PATH
maillog_file = {home}/log
maillog_file_prefixes = {home}
mail_owner = mail
setgid_group = news
myhostname = relay.test
inet_interfaces = 127.0.0.1
inet_protocols = ipv4
mynetworks = 127.0.0.1/32
mydestination =
alias_maps =
local_recipient_maps =
default_transport = error
smtpd_relay_restrictions = reject_unauth_destination
smtpd_peername_lookup = no
in_flow_delay = 0
virtual_mailbox_domains = {domains}
virtual_mailbox_base = {home}/mail
virtual_mailbox_maps = regexp:{{ {{!/^gone/ all/}} }}
virtual_uid_maps = static:65534
virtual_gid_maps = static:65534
message_drop_headers =
local_header_rewrite_clients =
"""
"""With the last two, Postfix does not repair what the gateway should have repaired."""
_QUEUES = ("incoming", "active", "deferred")


class Postfix:
    def __init__(self, home: Path) -> None:
        self.home = home
        with socket.create_server(("127.0.0.1", 0)) as unused:
            self.address = f"127.0.0.1:{unused.getsockname()[1]}"

    def take_mail(self) -> dict[str, list[bytes]]:
        """Wait until all mail is delivered, and remove it from the mailboxes. Return it by recipient."""
        queues = [self.home / "queue" / name for name in _QUEUES]
        self.wait_until(lambda: not any(any(queue.iterdir()) for queue in queues))
        found = defaultdict(list)
        for path in self.home.glob("mail/all/new/*"):
            data = path.read_bytes()
            found[data.partition(b"\nDelivered-To: ")[2].partition(b"\n")[0].decode()].append(data)
            path.unlink()
        return dict(found)

    @property
    def log(self) -> str:
        return (self.home / "log").read_text(errors="replace")

    def wait_until(self, is_true: Callable[[], bool]) -> None:
        until(lambda: is_true() or "fatal:" in self.log)
        assert "fatal:" not in self.log, self.log


@contextmanager
def running_postfix(*settings: str) -> Iterator[Postfix]:
    """Run Postfix with these further lines in `main.cf`."""
    need(str(PACKAGE), "root")
    with scratch_directory() as home, tempfile.TemporaryDirectory(prefix="postfix-") as programs:
        postfix = Postfix(home)
        (home / "lib").symlink_to(programs)
        copytree(PACKAGE, programs, dirs_exist_ok=True)  # Its users may not be able to read the checkout.
        for one in ("data", *(f"queue/{one}" for one in (*_QUEUES, "bounce", "defer", "private", "public", "pid"))):
            (home / one).mkdir(parents=True)
            chown(home / one, "mail")
        (home / "mail").mkdir()
        chown(home / "mail", 65534)
        (home / "log").touch()
        (home / "master.cf").write_text(_SERVICES.format(address=postfix.address))
        (home / "main.cf").write_text(_SETTINGS.format(home=home, domains=DOMAINS) + "\n".join([*settings, ""]))
        os.utime(home / "main.cf", (0, 0))  # Postfix waits until a new file has stopped changing.
        environment = {"MAIL_CONFIG": str(home), "LD_LIBRARY_PATH": str(home / "lib")}
        # The master ends its whole process group when it is terminated.
        with subprocess.Popen([home / "lib/sbin/master", "-d"], env=environment, start_new_session=True) as master:
            try:
                postfix.wait_until(lambda: "daemon started" in postfix.log or master.poll() is not None)
                assert master.poll() is None, postfix.log
                yield postfix
            finally:
                master.terminate()
