"""lighttpd as the web tier."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from rubis_adapter.auction.addresses import CACHE_CONTROL, SERVLETS, STATIC
from rubis_adapter.auction.agreed_context import LANE_HEADER
from rubis_adapter.tiers.tier_process import find_program
from rubis_adapter.tiers.web_server import WebServer

PACKAGE: Final = "lighttpd"

_CONFIGURATION: Final = """\
server.modules = ("mod_redirect", "mod_setenv", "mod_proxy")
server.bind = "{socket}"
server.socket-perms = "0600"
server.document-root = "{root}"
server.upload-dirs = ("{run_dir}")
server.tag = ""
# The request gate rejects unusual paths. A query must reach the application unchanged.
server.http-parseopts = ("url-normalize" => "disable")
server.max-request-field-size = 65535
# A reply must not depend on a file's modification time or inode.
static-file.etags = "disable"
server.range-requests = "disable"
# After half an hour of suspension, lighttpd would see a clock jump and restart at the next request.
server.feature-flags = ("server.clock-jump-restart" => 0)
# The maximum of these 16-bit settings (18 hours). The adapter reconnects when a limit is reached.
server.max-keep-alive-requests = 65535
server.max-keep-alive-idle = 65535
server.max-read-idle = 65535
server.max-write-idle = 65535
index-file.names = ("index.html")
mimetype.assign = (
  ".html" => "text/html; charset=utf-8",
  ".css" => "text/css; charset=utf-8",
  ".jpg" => "image/jpeg",
  "" => "application/octet-stream",
)
url.redirect = ("^/(rubis_servlets)?(\\?|$)" => "{static}")
url.redirect-code = 302
$HTTP["url"] =~ "^{servlets}" {{
  proxy.server = ("" => (("host" => "{application_socket}")))
{lanes}}} else $HTTP["url"] =~ "^{static}" {{
  setenv.add-response-header = ("Cache-Control" => "{cache_control}")
}}
"""
_LANE: Final = """\
  $REQUEST_HEADER["{header}"] == "{lane}" {{ proxy.server = ("" => (("host" => "{socket}"))) }}
"""


class Lighttpd(WebServer):
    """`lighttpd` in one process."""

    _configuration_name = "lighttpd.conf"

    def _configuration(self, root: Path) -> str:
        further_lanes = enumerate(self._lane_sockets[1:], 1)
        return _CONFIGURATION.format(
            lanes="".join(_LANE.format(header=LANE_HEADER, lane=lane, socket=socket) for lane, socket in further_lanes),
            run_dir=self._run_dir,
            root=root,
            socket=self.socket,
            application_socket=self._application_socket,
            static=STATIC,
            servlets=re.escape(SERVLETS),
            cache_control=CACHE_CONTROL,
        )

    def _command(self, configuration: Path) -> Sequence[str]:
        return (find_program("lighttpd", PACKAGE), "-D", "-f", str(configuration))
